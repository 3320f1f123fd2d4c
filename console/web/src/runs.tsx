// The runs of workflows: the newest ones, or those that a search finds.
import { useState } from "preact/hooks";
import { get } from "./api";
import { shortId } from "./format";
import { Ago, Empty, filled, Shape, Trouble, useAsked } from "./parts";
import { go, place } from "./state";
import { type Column, Table } from "./table";

const AGAIN_MS = 3000;
const SLOW_MS = 500; // the log sorts all runs for the list, so a slow one is not refreshed by itself
const ROWS = 50;
const PAGES_MAX = 25; // of one search, before a person asks for more
const STATES = ["open", "running", "stopped", "failed", "succeeded", "cancelled"];
const LIKE_TASKS: Record<string, string> = {
  pending: "waiting",
  stopped: "suspect",
  failed: "dead",
  succeeded: "executed",
  received: "executed",
  over: "executed",
  submitted: "executed",
  "timed out": "delayed",
  "in doubt": "suspect",
  "result lost": "suspect",
  "dead letter": "dead",
  skipped: "cancelled",
  left: "cancelled",
  "not received": "waiting",
  unfinished: "waiting",
};

interface Listed {
  id: string;
  workflow: string;
  state: string;
  key: string | null;
  arguments: string;
  started: string;
  error: string | null;
}

const COLUMNS: Column<Listed>[] = [
  { name: "State", by: (one) => one.state },
  { name: "Run", by: (one) => one.key },
  { name: "Workflow", by: (one) => one.workflow },
  { name: "Arguments" },
  { name: "Started", kind: "right", by: (one) => Date.parse(one.started) },
];

/** The state of a run or of a row in its timeline, with the shape that a task has in such a state. */
export function RunState({ state }: { state: string }) {
  const like = LIKE_TASKS[state] ?? state;
  return (
    <span class={`state ${like}`}>
      <Shape of={like} />
      {state}
    </span>
  );
}

/** A page may be empty although more follow, because a node searches only so many runs at once. */
async function find(text: string, state: string, times: number) {
  const runs: Listed[] = [];
  let next: string | null = "";
  for (let pages = 0; next !== null && runs.length < times * ROWS && pages < times * PAGES_MAX; pages++) {
    const page: { runs: Listed[]; next: string | null } = await get("v1/runs", { text, state, after: next, limit: ROWS });
    runs.push(...page.runs);
    next = page.next;
  }
  return { runs, hasMore: next !== null };
}

export function Runs() {
  const text = place.value.query.get("q") ?? "";
  const state = place.value.query.get("state") ?? "";
  const [times, setTimes] = useState(1);
  const [isSlow, setSlow] = useState(false);
  const ask = async () => {
    const began = performance.now();
    const found = await find(text, state, times);
    if (performance.now() - began > SLOW_MS) setSlow(true);
    return found;
  };
  const asked = useAsked(ask, `${text} ${state} ${times}`, text || state || isSlow ? 0 : AGAIN_MS);
  const look = (event: SubmitEvent) => {
    setTimes(1);
    go(`workflows?${new URLSearchParams(Object.entries(filled(event)).filter(([, value]) => value))}`);
    asked.again();
  };
  const found = asked.value;
  return (
    <section class="workflow-runs">
      <header class="head">
        <h1>Workflows</h1>
        <form onSubmit={look} key={`${text} ${state}`}>
          <input name="q" defaultValue={text} aria-label="Key or argument" placeholder="Key, or order_id:7" autocomplete="off" />
          <select name="state" aria-label="State" onChange={(event) => event.currentTarget.form?.requestSubmit()}>
            {["", ...STATES].map((one) => (
              <option key={one} value={one} selected={one === state}>
                {one || "all states"}
              </option>
            ))}
          </select>
          <button type="submit" class="act">
            Find
          </button>
        </form>
      </header>
      <Trouble text={asked.error} />
      {found && !found.runs.length && (
        <Empty>
          {text || state ? "No run was found." : <>There are no runs. Write a workflow with <code>@app.workflow</code>, and submit it.</>}
        </Empty>
      )}
      {found && found.runs.length > 0 && (
        <Table columns={COLUMNS} rows={found.runs} hasMore={found.hasMore}>
          {(one) => (
            <tr key={one.id} onClick={() => go(`run/${one.id}`)}>
              <td>
                <RunState state={one.state} />
              </td>
              <td>
                <a class="mono link" href={`#/run/${one.id}`}>
                  {one.key ?? shortId(one.id)}
                </a>
              </td>
              <td>{one.workflow}</td>
              <td class={`wide ${one.error ? "error" : "mono soft"}`} title={one.arguments}>
                {one.error ?? one.arguments}
              </td>
              <td class="right soft">
                <Ago at={one.started} />
              </td>
            </tr>
          )}
        </Table>
      )}
      {found?.hasMore && (
        <button type="button" class="more" onClick={() => setTimes(times + 1)}>
          Look further
        </button>
      )}
    </section>
  );
}
