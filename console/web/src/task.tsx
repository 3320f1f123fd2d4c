import { useState } from "preact/hooks";
import { get, part, post, Refusal } from "./api";
import { between, fullTime, number, span, time } from "./format";
import { TaskLogs } from "./logs";
import { NoteOn, useNotes } from "./notes";
import { Act, At, Card, Copy, Empty, Fact, Json, StateOf, Trouble, useAsked, useKeys } from "./parts";
import { act, go, reason, search, soon, tell } from "./state";
import { write } from "./query";
import type { Attempt, LeftOut, Task } from "./types";

const AGAIN_MS = 2000;
const VALUE_BYTES = 65_536;
const ENDINGS: Record<Attempt["ending"], string> = {
  done: "done",
  retry: "failed, to be retried",
  dead: "failed, gave up",
  doubt: "in doubt",
  released: "had not started",
  lapsed: "done, told late",
};

const wholeTask = (id: string) => get<Task>(`v1/tasks/${part(id)}/why`);
const finished = (task: Task) => task.attempts.find((one) => one.ending === "done" || one.ending === "lapsed");

/** Asks for a task without its long values. They may have 16 MiB, and pages ask often, and for many tasks. */
export async function getTask(id: string): Promise<Task> {
  try {
    return await get<Task>(`v1/tasks/${part(id)}/why`, { value_bytes: VALUE_BYTES });
  } catch (error) {
    // During an upgrade, an old node does not know the parameter.
    if (error instanceof Refusal && error.message.startsWith("value_bytes:")) return wholeTask(id);
    throw error;
  }
}

export function TaskPage({ id }: { id: string }) {
  const asked = useAsked(() => getTask(id), id, AGAIN_MS);
  const task = asked.value;
  const notes = useNotes();
  const after = (done: Promise<boolean>) => void done.then((isDone) => isDone && asked.again());
  const retry = () => after(act(`v1/tasks/${id}/retry`, "It runs again"));
  const cancel = () =>
    soon("The task will be cancelled", async () => {
      await post(`v1/tasks/${id}/cancel`);
      asked.again();
      return "The task is cancelled: it will never start";
    });
  const stop = () =>
    soon("The task will be stopped", async () => {
      await post(`v1/tasks/${id}/cancel`, { running: true });
      asked.again();
      return "The task is stopped, and will not run again";
    });
  const isRunning = task?.state === "running";
  const cannotRetry = !task || ["dead", "cancelled"].includes(task.state) ? null : `It is ${task.state}, not ended.`;
  const cannotCancel = !task || ["waiting", "delayed"].includes(task.state) ? null : `It is ${task.state}: too late to cancel.`;
  useKeys({
    r: () => task && !cannotRetry && retry(),
    c: () => task && !cannotCancel && cancel(),
  });
  if (!task) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const last = task.attempts.at(-1);
  const result = finished(task);
  return (
    <article class="task">
      <header class="head">
        <StateOf state={task.state} />
        <h1>{task.handler ?? "A task whose message is gone"}</h1>
        <div class="acts">
          {task.state === "suspect" && (
            <Act kind="main" onClick={() => go(`suspects?id=${task.id}`)}>
              Decide
            </Act>
          )}
          <Act
            kind="quiet"
            onClick={() => go(`submit?like=${task.id}`)}
            not={task.body === null && !task.body_left_out ? "Its message is gone." : null}
            hint="A new task with the same body, which you can change"
          >
            Submit again…
          </Act>
          <Act onClick={retry} not={cannotRetry} k="r">
            Retry
          </Act>
          {isRunning ? (
            <Act kind="danger" onClick={stop} hint="It ends as if its time to run were over">
              Stop
            </Act>
          ) : (
            <Act onClick={cancel} not={cannotCancel} k="c">
              Cancel
            </Act>
          )}
        </div>
      </header>
      <dl class="facts">
        <Fact name="id">
          <span class="mono">{task.id}</span> <Copy text={task.id} />
        </Fact>
        {task.key && <Fact name="key">{task.key}</Fact>}
        {task.queue && (
          <Fact name="queue">
            <a href={`#/${search(write({ queue: task.queue }))}`}>{task.queue}</a>
          </Fact>
        )}
        {task.submitted && (
          <Fact name="submitted">
            <At at={task.submitted} />
          </Fact>
        )}
        {task.due && (
          <Fact name="due">
            <At at={task.due} />
          </Fact>
        )}
        {task.ttr_ms ? <Fact name="may run for">{span(task.ttr_ms)}</Fact> : null}
      </dl>
      {task.progress && <Progress {...task.progress} />}
      <Trouble text={asked.error} />
      {task.unreachable.length > 0 && (
        <Trouble text={`${task.unreachable.join(", ")} did not answer: what happened there is missing here.`} />
      )}
      {last?.error && (
        <section class="card failure">
          <header>
            <h2>{last.error}</h2>
            <span class="acts">
              {last.cause && (
                <a class="act quiet" href={`#/${search(write({ cause: last.cause }))}`}>
                  All that failed so
                </a>
              )}
              <Copy text={last.trace ?? last.error} />
            </span>
          </header>
          <NoteOn cause={last.cause} notes={notes} />
          {last.trace && <pre>{last.trace}</pre>}
        </section>
      )}
      <div class="columns story-and-values">
        <Card title="What happened">
          <Story sentences={task.story} />
        </Card>
        <div>
          <Body task={task} />
          {result && (
            <Value
              title="Result"
              value={result.result}
              leftOut={result.result_left_out}
              load={async () => finished(await wholeTask(id))?.result}
              key={`result of ${id}`}
            />
          )}
        </div>
      </div>
      <TaskLogs id={task.id} key={task.id} />
      <Attempts attempts={task.attempts} />
    </article>
  );
}

export function Body({ task }: { task: Task }) {
  const load = async () => (await wholeTask(task.id)).body;
  return <Value title="Body" value={task.body} leftOut={task.body_left_out} load={load} key={task.id} />;
}

interface ValueProps {
  title: string;
  value: unknown;
  leftOut: LeftOut | undefined;
  load: () => Promise<unknown>;
}

/** A body or result. Of a long one it shows the start, until a person asks for all of it. */
function Value({ title, value, leftOut, load }: ValueProps) {
  const [loaded, setLoaded] = useState<unknown>(null);
  const known = value ?? loaded ?? null;
  if (known !== null) return <Json title={title} value={known} />;
  if (!leftOut) return null;
  return (
    <Card title={title}>
      <pre class="json">{leftOut.start}</pre>
      <button type="button" class="more" onClick={() => load().then(setLoaded, (error) => tell(reason(error), "failed"))}>
        Load all {number(leftOut.bytes)} bytes
      </button>
    </Card>
  );
}

function Progress({ done, total, note }: { done: number; total: number; note: string }) {
  return (
    <div class="progress">
      {total > 0 && <progress value={done} max={total} aria-label="Progress" />}
      <span>
        {number(done)}
        {total > 0 && ` of ${number(total)}`} {note && <span class="soft">· {note}</span>}
      </span>
    </div>
  );
}

const MOMENT = /(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d\.\d{3}) UTC/g;

/** The sentences of `oncekeeper why`. Their times are shortened, and stand whole in the title. */
export function Story({ sentences }: { sentences: string[] }) {
  return (
    <ol class="story">
      {sentences.map((sentence, index) => {
        const pieces: preact.ComponentChildren[] = [];
        let at = 0;
        for (const match of sentence.matchAll(MOMENT)) {
          const moment = `${match[1]}T${match[2]}Z`;
          pieces.push(sentence.slice(at, match.index), <time title={fullTime(moment)}>{time(moment, 12)}</time>);
          at = match.index + match[0].length;
        }
        return (
          <li key={index}>
            {pieces}
            {sentence.slice(at)}
          </li>
        );
      })}
    </ol>
  );
}

function Attempts({ attempts }: { attempts: Attempt[] }) {
  if (!attempts.length) return <Empty>No attempt is recorded yet.</Empty>;
  return (
    <Card title="Attempts">
      <table class="attempts">
        <thead>
          <tr>
            <th>No.</th>
            <th>Ended</th>
            <th class="wide">Error</th>
            <th>Node</th>
            <th class="right">Fence</th>
            <th class="right">Waited</th>
            <th class="right">Ran</th>
            <th class="right">At</th>
          </tr>
        </thead>
        <tbody>
          {attempts.map((one) => (
            <tr key={one.fence}>
              <td>{one.attempt}</td>
              <td class={one.ending === "dead" || one.ending === "retry" ? "bad" : one.ending === "doubt" ? "doubt" : ""}>
                {ENDINGS[one.ending]}
              </td>
              <td class="wide">
                {one.trace ? (
                  <details>
                    <summary>{one.error}</summary>
                    <pre>{one.trace}</pre>
                  </details>
                ) : (
                  one.error
                )}
              </td>
              <td>{one.node}</td>
              <td class="right">{one.fence}</td>
              <td class="right">{length(one.claimed, one.started)}</td>
              <td class="right">{length(one.started, one.ended)}</td>
              <td class="right">
                <At at={one.ended} />
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Card>
  );
}

function length(from: string | null, to: string | null): string {
  const ms = between(from, to);
  return ms === null ? "–" : span(ms);
}
