import { useState } from "preact/hooks";
import { get, part } from "./api";
import { megabytes, number, span } from "./format";
import { Act, filled, Table, Trouble, useAsked } from "./parts";
import { write } from "./query";
import { act, picture, search } from "./state";
import type { Handler, Limits, Queue } from "./types";

const AGAIN_MS = 5000;

export function Queues() {
  const seen = picture.value;
  if (!seen) return <div class="loading" />;
  return (
    <>
      <section>
        <h1>Queues</h1>
        <Table columns={{ Queue: "", Waiting: "right", Running: "right", "Limits of the whole cluster": "" }} hasActs>
          {inUse(seen.queues).map((one) => (
            <Row key={one.queue} queue={one} />
          ))}
        </Table>
      </section>
      <Handlers />
    </>
  );
}

/** Leaves out `default` where no handler uses it. */
export function inUse(queues: Queue[]): Queue[] {
  return queues.filter((one) => one.handlers.length || one.paused || one.waiting || one.running);
}

export function PauseOrGoOn({ queue }: { queue: Queue }) {
  const path = `v1/queues/${part(queue.queue)}`;
  return queue.paused ? (
    <Act onClick={() => act(`${path}/resume`, `Queue ${queue.queue} goes on`)}>Let it go on</Act>
  ) : (
    <Act
      kind="quiet"
      hint="Nothing more of it starts; what runs goes on"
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
          <a href={`#/${search(write({ queue: queue.queue }))}`}>{queue.queue}</a>
        </td>
        <td class="right" data-name="waiting">
          {number(queue.waiting)}
        </td>
        <td class="right" data-name="running">
          {number(queue.running)}
        </td>
        <td data-name="limits">
          {inWords(limits)} {limits.set_by && <span class="soft">· by {limits.set_by}</span>}
        </td>
        <td class="right acts">
          <Act kind="quiet" onClick={() => setOpen(!isOpen)}>
            Limits…
          </Act>
          <PauseOrGoOn queue={queue} />
        </td>
      </tr>
      {isOpen && (
        <tr>
          <td colSpan={5}>
            <Edit queue={queue.queue} limits={limits} close={() => setOpen(false)} />
          </td>
        </tr>
      )}
    </>
  );
}

function inWords(limits: Limits) {
  const said = [
    limits.rate && `${limits.rate} start`,
    limits.concurrency && `${number(limits.concurrency)} at once`,
    limits.weight !== 1 && `weight ${limits.weight}`,
    limits.reserved > 0 && `${limits.reserved} reserved`,
  ].filter(Boolean);
  return said.length ? said.join(", ") : <span class="soft">none</span>;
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
    if (await act(path, `The limits of ${queue} are changed`, body)) close();
  };
  return (
    <form class="limits" onSubmit={save}>
      <label>
        Starts, such as 10/s or 5/30s
        <input name="rate" type="text" value={limits.rate ?? ""} placeholder="no limit" />
      </label>
      <label>
        At once
        <input name="concurrency" type="number" min="1" value={limits.concurrency ?? ""} placeholder="no limit" />
      </label>
      <label title="A queue of weight 2 gets twice the time of one with weight 1">
        Weight
        <input name="weight" type="number" min="1" value={limits.weight} />
      </label>
      <label title="Places that are kept free for this queue">
        Reserved
        <input name="reserved" type="number" min="0" value={limits.reserved} />
      </label>
      <button type="submit" class="act main">
        Save
      </button>
      <Act
        kind="quiet"
        onClick={async () => {
          if (await act(path, "The application's limits hold again", { as_declared: true })) close();
        }}
      >
        As in code
      </Act>
    </form>
  );
}

const DOUBT: Record<Handler["on_doubt"], string> = {
  hold: "asks a person",
  check: "asks its check",
  rerun: "runs again",
  skip: "counts as executed",
};

function Handlers() {
  const asked = useAsked(() => get<{ handlers: Handler[] }>("v1/handlers"), "handlers", AGAIN_MS);
  return (
    <section>
      <h1>Handlers</h1>
      <Trouble text={asked.error} />
      <Table
        columns={{
          Handler: "",
          Queue: "",
          "If a task is in doubt": "",
          Retries: "right",
          "May run for": "right",
          "Runs for, on average": "right",
          "Memory of a task": "right",
          "Its tasks are": "",
        }}
      >
        {asked.value?.handlers.map((one) => (
          <tr key={one.name}>
            <td>
              <a href={`#/${search(write({ handler: one.name }))}`}>{one.name}</a>
            </td>
            <td class="soft">{one.queue}</td>
            <td data-name="in doubt">{DOUBT[one.on_doubt]}</td>
            <td class="right" data-name="retries">
              {one.retries}
            </td>
            <td class="right" data-name="at most">
              {span(one.ttr_ms)}
            </td>
            <td class="right" data-name="on average" title={`${number(one.measured.tasks)} tasks of one node`}>
              {one.measured.tasks ? span(one.measured.mean_ms) : <span class="faint">–</span>}
            </td>
            <td class="right" data-name="memory" title="the most that was measured on one node">
              {one.measured.memory_bytes == null ? (
                <span class="faint">–</span>
              ) : (
                megabytes(one.measured.memory_bytes)
              )}
            </td>
            <td class="soft" title={one.measured.why}>
              {one.measured.length || "not known yet"}
            </td>
          </tr>
        ))}
      </Table>
    </section>
  );
}
