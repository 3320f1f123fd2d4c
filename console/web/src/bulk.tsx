// An act on all tasks that a search finds. The console's server looks for them, acts when it is told to, and goes on if
// the page is closed.
import { useState } from "preact/hooks";
import { get, post } from "./api";
import { FOR_GOOD, ReasonInput } from "./close";
import { number, tasks } from "./format";
import { Act, At, Card, Id, Missing, Shape, Trouble, useAsked, wordFor } from "./parts";
import { params, parse, write } from "./query";
import { act, go, picture, reason, search, tell } from "./state";
import type { Job, Many, State, Verdict } from "./types";

const AGAIN_MS = 1000;
const HINT = "Shows the matching tasks first. Nothing changes until you confirm.";
const RATES = [0, 1, 10, 100, 1000];
const TYPED_FROM = 1000; // for more tasks than these, a person types how many they are
const SAID: Record<Many | Verdict, { button: string; will: string; did: [string, string] }> = {
  resolve: { button: "Resolve", will: "be resolved", did: ["was resolved", "were resolved"] },
  executed: { button: "Resolve", will: "count as executed", did: ["counts as executed", "count as executed"] },
  not_executed: { button: "Resolve", will: "run again", did: ["was allowed to run again", "were allowed to run again"] },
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

export function ResolveAll({ cause, kind }: { cause: string; kind?: "main" }) {
  return (
    <Act kind={kind} onClick={() => look("resolve", write({ state: "suspect", cause }), "")} hint={HINT}>
      Resolve all…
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
  const said = SAID[job.verdict || job.act];
  const path = `v1/bulk/${job.id}`;
  const change = async (to: "start" | "stop", done: string, body = {}) => {
    if (await act(`${path}/${to}`, done, body)) asked.again();
  };
  const left = job.matches - job.handled;
  const isOpen = job.state === "ready" || job.state === "stopped";
  const isMeant = left <= TYPED_FROM || typed.replace(/\D/g, "") === String(left);
  const unmeant = !isMeant && `To confirm, type the number of tasks: ${number(left)}.`;
  const needsVerdict = job.act === "resolve" && job.state === "ready" && left > 0;
  const resolve = (verdict: Verdict) =>
    change("start", `${tasks(left)} will ${SAID[verdict].will}`, { rate, reason: why.trim(), verdict });
  const list = job.act === "resolve" ? `suspects?cause=${params(parse(job.line)).cause}` : search(job.line);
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
              {needsVerdict && <ReasonInput value={why} set={setWhy} hint="How do you know?" />}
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
              {!needsVerdict && (
                <Act kind="main" not={unmeant} onClick={() => change("start", `${tasks(left)} will ${said.will}`, { rate, reason: why.trim() })}>
                  {said.button} {tasks(left)}
                </Act>
              )}
            </>
          )}
          {(job.state === "running" || job.state === "looking") && (
            <Act onClick={() => change("stop", "Stopped")}>Stop</Act>
          )}
        </div>
      </header>
      <p class="soft">
        <a class="link" href={`#/${list}`}>{job.title || job.line}</a> · {job.by}, <At at={new Date(job.made_ms).toISOString()} />
      </p>
      {job.act === "close" && isOpen && <p>{FOR_GOOD}</p>}
      <Trouble text={asked.error || job.trouble} />
      <Missing of={{ unreachable: job.missing }} what="Matching tasks" />
      {job.more && <Trouble text="More tasks match than one bulk action can take. Repeat it afterwards." />}
      {needsVerdict && <Verdicts count={left} not={(!why.trim() && "Say how you know first.") || unmeant} resolve={resolve} />}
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

function Verdicts({ count, not, resolve }: { count: number; not: string | false; resolve: (verdict: Verdict) => void }) {
  return (
    <Card title="Did they take effect? You cannot undo your answer.">
      <div class="verdicts">
        <Act not={not} onClick={() => resolve("executed")}>
          <Shape of="executed" />
          <b>They took effect</b>
          <span>{tasks(count)} will count as executed, and never run again</span>
        </Act>
        <Act not={not} onClick={() => resolve("not_executed")}>
          <Shape of="again" />
          <b>They did not</b>
          <span>{tasks(count)} will run again</span>
        </Act>
      </div>
    </Card>
  );
}

function heading(job: Job): string {
  const said = SAID[job.verdict || job.act];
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
      title={job.matches <= job.first.length ? "These tasks" : job.first.length > 1 ? `The first ${job.first.length}` : "For example"}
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

