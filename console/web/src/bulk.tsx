// An act on all tasks that a search finds. The console's server looks for them, acts when it is told to, and goes on if
// the page is closed.
import { useState } from "preact/hooks";
import { get, post } from "./api";
import { number, tasks } from "./format";
import { Act, At, Card, Id, Shape, Trouble, useAsked, WORDS } from "./parts";
import { params, parse } from "./query";
import { act, go, picture, reason, search, tell } from "./state";
import type { Job, Many, State } from "./types";

const AGAIN_MS = 1000;
const HINT = "First it shows which tasks these are";
const RATES = [0, 1, 10, 100, 1000];
const TYPED_FROM = 1000; // for more tasks than these, a person types how many they are
const SAID: Record<Many, { button: string; will: string; did: [string, string] }> = {
  retry: { button: "Retry", will: "run again", did: ["was retried", "were retried"] },
  cancel: { button: "Cancel", will: "be cancelled", did: ["was cancelled", "were cancelled"] },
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

/** What can be done to all tasks that this search finds, not only to those on the page. */
export function ForAll({ line }: { line: string }) {
  const { state } = params(parse(line));
  const can: Many | null = state === "dead" ? "retry" : state === "waiting" || state === "delayed" ? "cancel" : null;
  if (!can || !picture.value?.tasks[state as State]) return null;
  return (
    <Act kind="quiet" onClick={() => look(can, line, "")} hint={HINT}>
      {SAID[can].button} all that match…
    </Act>
  );
}

export function Bulk({ id }: { id: string }) {
  const [rate, setRate] = useState(0);
  const [typed, type] = useState("");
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
                <span class="unseen">How quickly</span>
                <select value={rate} onChange={(event) => setRate(Number(event.currentTarget.value))}>
                  {RATES.map((each) => (
                    <option key={each} value={each}>
                      {each ? `${number(each)} a second` : "all at once"}
                    </option>
                  ))}
                </select>
              </label>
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
                not={!isMeant && `These are very many tasks. Type their number first: ${number(left)}.`}
                onClick={() => change("start", `${tasks(left)} will ${said.will}`, { rate })}
              >
                {said.button} {tasks(left)}
              </Act>
            </>
          )}
          {(job.state === "running" || job.state === "looking") && (
            <Act onClick={() => change("stop", "It is stopped")}>Stop</Act>
          )}
        </div>
      </header>
      <p class="soft">
        <a href={`#/${search(job.line)}`}>{job.title || job.line}</a> · {job.by}, <At at={new Date(job.made_ms).toISOString()} />
      </p>
      <Trouble text={asked.error || job.trouble} />
      {job.missing.length > 0 && (
        <Trouble text={`${job.missing.join(", ")} did not answer: there may be more of these tasks.`} />
      )}
      {job.more && <Trouble text="There are more than these. Do the same again afterwards." />}
      {job.state === "running" && (
        <div class="progress">
          <progress value={job.handled} max={job.matches} aria-label="Progress" />
          <span>
            {number(job.handled)} of {number(job.matches)}{" "}
            <span class="soft">· You may close this page: the console goes on.</span>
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
      return `Looking for the tasks: ${number(job.matches)} so far`;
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
      <li class="soft">{followed < of ? `Of the first ${number(followed)} now` : "Now"}</li>
      {Object.entries(states).map(([state, count]) => (
        <li key={state}>
          <Shape of={state} /> {number(count)} {WORDS[state as State]}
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
                <a href={`#/task/${job.examples[why]}`}>one of them</a>
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Card>
  );
}

function First({ job }: { job: Job }) {
  const handlers = Object.entries(job.handlers).map(([name, count]) => `${name || "unknown"} ${number(count)}`);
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
                <a href={`#/task/${row.id}`} onClick={(event) => event.stopPropagation()}>
                  <Id id={row.id} />
                </a>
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

