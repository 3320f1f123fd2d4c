// An act on all tasks that a search finds. The console's server looks for them, acts when it is told to, and goes on if
// the page is closed.
import { useState } from "preact/hooks";
import { get, post } from "./api";
import { FOR_GOOD, ReasonInput } from "./close";
import { number, tasks } from "./format";
import { Act, At, Card, Id, Missing, Shape, Trouble, useAsked, wordFor } from "./parts";
import { params, parse } from "./query";
import { act, go, picture, reason, search, tell } from "./state";
import type { Job, Many, State } from "./types";

const AGAIN_MS = 1000;
const HINT = "Shows the matching tasks first. Nothing changes until you confirm.";
const RATES = [0, 1, 10, 100, 1000];
const TYPED_FROM = 1000; // for more tasks than these, a person types how many they are
const SAID: Record<Many, { button: string; will: string; did: [string, string] }> = {
  retry: { button: "Retry", will: "run again", did: ["was retried", "were retried"] },
  cancel: { button: "Cancel", will: "be cancelled", did: ["was cancelled", "were cancelled"] },
  close: { button: "Close", will: "be closed", did: ["was closed", "were closed"] },
};

interface Answer {
  job: Job;
  states: Partial<Record<State, number>>;
}

async function look(act: Many, line: string, title: string): Promise<void> {
  try {
    const { job } = await post<Answer>("v1/bulk", { act, line, title, find: params(parse(line)) });
    go(`bulk/${job.id}`);
  } catch (error) {
    tell(reason(error), "failed");
  }
}

export function RetryAll({ line, title }: { line: string; title: string }) {
  return (
    <Act onClick={() => look("retry", line, title)} hint={HINT}>
      Retry all…
    </Act>
  );
}

export function CloseAll({ line, title }: { line: string; title: string }) {
  return (
    <Act onClick={() => look("close", line, title)} hint={HINT}>
      Close all…
    </Act>
  );
}

/** What can be done to all tasks that this search finds, not only to those on the page. */
export function ForAll({ line }: { line: string }) {
  const { state } = params(parse(line));
  const acts: Many[] = state === "dead" ? ["retry", "close"] : state === "waiting" || state === "delayed" ? ["cancel"] : [];
  if (!picture.value?.tasks[state as State]) return null;
  return (
    <>
      {acts.map((can) => (
        <Act key={can} onClick={() => look(can, line, "")} hint={HINT}>
          {SAID[can].button} all that match…
        </Act>
      ))}
    </>
  );
}

export function Bulk({ id }: { id: string }) {
  const [rate, setRate] = useState(0);
  const [typed, type] = useState("");
  const [why, setWhy] = useState("");
  const asked = useAsked(() => get<Answer>(`v1/bulk/${id}`), id, AGAIN_MS);
  if (!asked.value) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const { job, states } = asked.value;
  const said = SAID[job.act];
  const path = `v1/bulk/${job.id}`;
  const change = async (to: "start" | "stop", done: string, body = {}) => {
    if (await act(`${path}/${to}`, done, body)) asked.again();
  };
  const left = job.matches - job.handled;
  const isOpen = job.state === "ready" || job.state === "stopped";
  const isMeant = left <= TYPED_FROM || typed.replace(/\D/g, "") === String(left);
  return (
    <article class="bulk">
      <header class="head">
        <h1>{heading(job)}</h1>
        <div class="acts">
          {isOpen && left > 0 && (
            <>
              <label class="soft">
                <span class="unseen">Rate</span>
                <select value={rate} onChange={(event) => setRate(Number(event.currentTarget.value))}>
                  {RATES.map((each) => (
                    <option key={each} value={each}>
                      {each ? `${number(each)} per second` : "all at once"}
                    </option>
                  ))}
                </select>
              </label>
              {job.act === "close" && <ReasonInput value={why} set={setWhy} />}
              {left > TYPED_FROM && (
                <input
                  aria-label="How many tasks?"
                  placeholder={`Type ${number(left)}`}
                  inputMode="numeric"
                  autocomplete="off"
                  value={typed}
                  onInput={(event) => type(event.currentTarget.value)}
                />
              )}
              <Act
                kind="main"
                not={!isMeant && `To confirm, type the number of tasks: ${number(left)}.`}
                onClick={() => change("start", `${tasks(left)} will ${said.will}`, { rate, reason: why.trim() })}
              >
                {said.button} {tasks(left)}
              </Act>
            </>
          )}
          {(job.state === "running" || job.state === "looking") && (
            <Act onClick={() => change("stop", "Stopped")}>Stop</Act>
          )}
        </div>
      </header>
      <p class="soft">
        <a class="link" href={`#/${search(job.line)}`}>{job.title || job.line}</a> · {job.by}, <At at={new Date(job.made_ms).toISOString()} />
      </p>
      {job.act === "close" && isOpen && <p>{FOR_GOOD}</p>}
      <Trouble text={asked.error || job.trouble} />
      <Missing of={{ unreachable: job.missing }} what="Matching tasks" />
      {job.more && <Trouble text="More tasks match than one bulk action can take. Repeat it afterwards." />}
      {job.state === "running" && (
        <div class="progress">
          <progress value={job.handled} max={job.matches} aria-label="Progress" />
          <span>
            {number(job.handled)} of {number(job.matches)}{" "}
            <span class="soft">· This continues if you close the page.</span>
          </span>
        </div>
      )}
      {Object.keys(states).length > 0 && <Became states={states} of={job.handled} />}
      <Refused job={job} />
      {job.first.length > 0 && <First job={job} />}
    </article>
  );
}

function heading(job: Job): string {
  const said = SAID[job.act];
  switch (job.state) {
    case "looking":
      return `Searching: ${tasks(job.matches)} so far`;
    case "ready":
      return job.matches ? `${tasks(job.matches)} would ${said.will}` : "No task matches any more";
    case "running":
      return `${tasks(job.matches)} will ${said.will}`;
    case "stopped":
      return `Stopped: ${tasks(job.matches - job.handled)} left`;
    default:
      return job.handled ? `${tasks(job.done)} ${said.did[job.done === 1 ? 0 : 1]}` : "Nothing was done";
  }
}

/** What became of the tasks since. Of very many, only the first are followed. */
function Became({ states, of }: { states: Answer["states"]; of: number }) {
  const followed = Object.values(states).reduce((sum, count) => sum + count, 0);
  return (
    <ul class="became">
      <li class="soft">{followed < of ? `Current state of the first ${number(followed)}:` : "Current state:"}</li>
      {Object.entries(states).map(([state, count]) => (
        <li key={state}>
          <Shape of={state} /> {number(count)} {wordFor(state as State, count)}
        </li>
      ))}
    </ul>
  );
}

function Refused({ job }: { job: Job }) {
  const reasons = Object.entries(job.refused);
  if (!reasons.length) return null;
  return (
    <Card title={`${tasks(job.handled - job.done)} refused`}>
      <table>
        <tbody>
          {reasons.map(([why, count]) => (
            <tr key={why}>
              <td>{why}</td>
              <td class="right">{number(count)}</td>
              <td class="right">
                for example <Id id={job.examples[why] ?? ""} />
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Card>
  );
}

function First({ job }: { job: Job }) {
  const handlers = Object.entries(job.handlers).map(([name, count]) => `${number(count)} × ${name || "unknown handler"}`);
  return (
    <Card
      title={job.matches > job.first.length ? `The first ${job.first.length}` : "These tasks"}
      side={<span class="soft">{handlers.join(" · ")}</span>}
    >
      <table class="rows">
        <tbody>
          {job.first.map((row) => (
            <tr key={row.id} id={`row-${row.id}`} onClick={() => go(`task/${row.id}`)}>
              <td>
                <Id id={row.id} />
              </td>
              <td>{row.handler}</td>
              <td class="wide error">{row.error}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </Card>
  );
}

