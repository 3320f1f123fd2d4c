import { useState } from "preact/hooks";
import { get, part } from "./api";
import { chartsOf } from "./charts";
import { megabytes, number, span, tasks } from "./format";
import { Act, filled, Trouble, useAsked } from "./parts";
import { write } from "./query";
import { act, picture, search } from "./state";
import { type Column, Table } from "./table";
import type { Handler, Limits, Queue } from "./types";

const AGAIN_MS = 5000;
const COLUMNS: Column<Queue>[] = [
  { name: "Queue", by: (one) => one.queue },
  { name: "Waiting", kind: "right", by: (one) => one.waiting },
  { name: "Delayed", kind: "right", by: (one) => one.delayed },
  { name: "Running", kind: "right", by: (one) => one.running },
  { name: "Oldest", kind: "right", hint: "How long the oldest task has been waiting", by: (one) => one.oldest_ms_ago },
  { name: "Limits", hint: "For the whole cluster" },
];

export function Queues() {
  const seen = picture.value;
  if (!seen) return <div class="loading" />;
  return (
    <>
      <section>
        <h1>Queues</h1>
        <Table columns={COLUMNS} rows={inUse(seen.queues)} hasActs>
          {(one) => <Row key={one.queue} queue={one} />}
        </Table>
      </section>
      <Handlers />
    </>
  );
}

/** Leaves out `default` where no handler uses it. */
export function inUse(queues: Queue[]): Queue[] {
  return queues.filter((one) => one.handlers.length || one.paused || one.waiting || one.delayed || one.running);
}

export function QueueName({ queue }: { queue: Queue }) {
  return (
    <>
      <a href={`#/${search(write({ queue: queue.queue }))}`}>{queue.queue}</a>
      {queue.paused && <span class="tag doubt">paused</span>}
    </>
  );
}

/** A number of tasks, as a link to their list. */
export function Count({ queue, state }: { queue: Queue; state: "waiting" | "delayed" | "running" }) {
  const count = queue[state];
  const more = picture.value?.queues_more && state !== "running" ? "+" : "";
  if (!count) return <>{count === 0 ? `0${more}` : "–"}</>;
  return (
    <a class="link" href={`#/${search(write({ state, queue: queue.queue }))}`}>
      {number(count) + more}
    </a>
  );
}

export function PauseOrResume({ queue }: { queue: Queue }) {
  const path = `v1/queues/${part(queue.queue)}`;
  return queue.paused ? (
    <Act onClick={() => act(`${path}/resume`, `Queue ${queue.queue} is resumed`)}>Resume</Act>
  ) : (
    <Act
      hint="No more tasks of this queue start. Running tasks continue."
      onClick={() => act(`${path}/pause`, `Queue ${queue.queue} is paused`)}
    >
      Pause
    </Act>
  );
}

function Row({ queue }: { queue: Queue }) {
  const [isOpen, setOpen] = useState(false);
  const { limits } = queue;
  return (
    <>
      <tr>
        <td>
          <QueueName queue={queue} />
        </td>
        <td class="right" data-name="waiting">
          <Count queue={queue} state="waiting" />
        </td>
        <td class="right" data-name="delayed">
          <Count queue={queue} state="delayed" />
        </td>
        <td class="right" data-name="running">
          <Count queue={queue} state="running" />
        </td>
        <td class="right soft" data-name="oldest">
          {queue.oldest_ms_ago !== null && span(queue.oldest_ms_ago)}
        </td>
        <td data-name="limits">{inWords(limits)}</td>
        <td class="right acts">
          <a class="act" href={`#/${chartsOf({ queue: queue.queue })}`}>
            Charts
          </a>
          <Act onClick={() => setOpen(!isOpen)}>
            Edit limits…
          </Act>
          <PauseOrResume queue={queue} />
        </td>
      </tr>
      {isOpen && (
        <tr>
          <td colSpan={COLUMNS.length + 1}>
            <Edit queue={queue.queue} limits={limits} close={() => setOpen(false)} />
          </td>
        </tr>
      )}
    </>
  );
}

function inWords(limits: Limits) {
  const said = [
    limits.rate && `rate ${limits.rate}`,
    limits.concurrency && `concurrency ${number(limits.concurrency)}`,
    limits.weight !== 1 && `weight ${limits.weight}`,
    limits.reserved > 0 && `${limits.reserved} reserved`,
  ].filter(Boolean);
  const by = limits.set_by === "the application" ? "set in code" : limits.set_by && `set by ${limits.set_by}`;
  if (!said.length) return <span class="soft">none{limits.set_by !== "the application" && by && ` · ${by}`}</span>;
  return (
    <>
      {said.join(", ")} {by && <span class="soft">· {by}</span>}
    </>
  );
}

function Edit({ queue, limits, close }: { queue: string; limits: Limits; close: () => void }) {
  const path = `v1/queues/${part(queue)}/limits`;
  const save = async (event: SubmitEvent) => {
    const given = filled(event);
    const body = {
      rate: given.rate || "none",
      concurrency: Number(given.concurrency) || "none",
      weight: Number(given.weight),
      reserved: Number(given.reserved),
    };
    if (await act(path, `The limits of ${queue} are saved`, body)) close();
  };
  return (
    <form class="limits" onSubmit={save}>
      <label>
        Rate, such as 10/s or 5/30s
        <input name="rate" type="text" defaultValue={limits.rate ?? ""} placeholder="no limit" />
      </label>
      <label>
        Concurrency
        <input name="concurrency" type="number" min="1" defaultValue={limits.concurrency ?? ""} placeholder="no limit" />
      </label>
      <label title="A queue of weight 2 gets twice the time of one with weight 1">
        Weight
        <input name="weight" type="number" min="1" defaultValue={limits.weight} />
      </label>
      <label title="Worker slots of each node that long tasks of other queues may not use">
        Reserved slots
        <input name="reserved" type="number" min="0" defaultValue={limits.reserved} />
      </label>
      <button type="submit" class="act main">
        Save
      </button>
      <Act
        onClick={async () => {
          if (await act(path, "The limits in the code apply again", { as_declared: true })) close();
        }}
      >
        Reset to code
      </Act>
    </form>
  );
}

const DOUBT: Record<Handler["on_doubt"], string> = {
  hold: "a person decides",
  check: "its check decides",
  rerun: "runs again",
  skip: "counts as executed",
};

const HANDLER_COLUMNS: Column<Handler>[] = [
  { name: "Handler", by: (one) => one.name },
  { name: "Queue", by: (one) => one.queue },
  { name: "If in doubt", by: (one) => DOUBT[one.on_doubt] },
  { name: "Retries", kind: "right", by: (one) => one.retries },
  { name: "Time limit", kind: "right", by: (one) => one.ttr_ms || Number.MAX_SAFE_INTEGER },
  { name: "Average duration", kind: "right", by: (one) => (one.measured.tasks ? one.measured.mean_ms : null) },
  { name: "Memory per task", kind: "right", by: (one) => one.measured.memory_bytes },
  { name: "Treated as", hint: "A handler is long if its tasks take over 100 ms on average", by: (one) => one.measured.length },
];

function Handlers() {
  const asked = useAsked(() => get<{ handlers: Handler[] }>("v1/handlers"), "handlers", AGAIN_MS);
  return (
    <section>
      <h1>Handlers</h1>
      <Trouble text={asked.error} />
      <Table columns={HANDLER_COLUMNS} rows={asked.value?.handlers ?? []}>
        {(one) => (
          <tr key={one.name}>
            <td>
              <a href={`#/${search(write({ handler: one.name }))}`}>{one.name}</a>
              {one.rule && <div class="soft rule">{one.rule}</div>}
            </td>
            <td class="soft">{one.queue}</td>
            <td data-name="if in doubt:">{DOUBT[one.on_doubt]}</td>
            <td class="right" data-name="retries">
              {one.retries}
            </td>
            <td class="right" data-name="time limit">
              {one.ttr_ms ? span(one.ttr_ms) : "no limit"}
            </td>
            <td class="right" data-name="average" title={`Of ${tasks(one.measured.tasks)} on one node`}>
              {one.measured.tasks ? span(one.measured.mean_ms) : <span class="faint">–</span>}
            </td>
            <td class="right" data-name="memory" title="The most that was measured on one node">
              {one.measured.memory_bytes == null ? (
                <span class="faint">–</span>
              ) : (
                megabytes(one.measured.memory_bytes)
              )}
            </td>
            <td class="soft" data-name="treated as" title={one.measured.why}>
              {one.measured.length || <span class="faint">–</span>}
            </td>
          </tr>
        )}
      </Table>
    </section>
  );
}
