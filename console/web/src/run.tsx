// One run of a workflow: what it waits for, and its timeline.
import { useState } from "preact/hooks";
import { get, part, post } from "./api";
import { between, number, shortId, span } from "./format";
import { Act, Ago, At, Card, Copy, Fact, Json, Trouble, useAsked } from "./parts";
import { RunState } from "./runs";
import { Sentence } from "./sentence";
import { act, soon } from "./state";

const AGAIN_MS = 2000;
const ROWS = 200;

interface Row {
  number: number;
  at: string;
  kind: string;
  name: string;
  state: string;
  ended: string | null;
  task: string | null;
  arguments: string | null;
  value: string | null;
  error: string | null;
}

interface Run {
  id: string;
  workflow: string;
  state: string;
  summary: string[];
  key: string | null;
  arguments: unknown;
  started: string;
  parent: string | null;
  restarts: number;
  result: unknown;
  trace: string | null;
  needs_result: boolean;
  is_cancelling: boolean;
  is_up_to_parent: boolean;
  is_over: boolean;
  values: Record<string, unknown>;
  timeline: Row[];
}

export function RunPage({ id }: { id: string }) {
  const path = `v1/runs/${part(id)}`;
  const [before, setBefore] = useState(0);
  const asked = useAsked(() => get<Run>(path, { before, limit: ROWS }), `${id} ${before}`, AGAIN_MS);
  const run = asked.value;
  if (!run) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const isHalted = !run.is_over && (run.state === "failed" || run.state === "stopped");
  const ofParent = run.is_up_to_parent && "Its parent has got this failure, and decides.";
  const cancel = (force: boolean) =>
    soon(`Run ${run.key ?? shortId(id)} will be cancelled`, async () => {
      await post(`${path}/cancel`, { force });
      asked.again();
      return "The run was cancelled";
    });
  const first = run.timeline[0]?.number ?? 1;
  return (
    <article class="task workflow-run">
      <header class="head">
        <RunState state={run.state} />
        <h1>{run.workflow}</h1>
        <div class="acts">
          {isHalted && !run.needs_result && (
            <Act kind="main" not={ofParent} onClick={() => void act(`${path}/retry`, "The run is retried").then(asked.again)}>
              Retry
            </Act>
          )}
          {!run.is_over && !run.is_cancelling && (
            <Act kind="danger" not={ofParent} onClick={() => cancel(false)} hint="It then undoes the steps that have an undo.">
              Cancel
            </Act>
          )}
          {run.is_cancelling && (
            <Act kind="danger" not={ofParent} onClick={() => cancel(true)} hint="It undoes no more steps.">
              End now
            </Act>
          )}
        </div>
      </header>
      <Trouble text={asked.error} />
      <div class="told">
        {run.summary.map((line) => (
          <p key={line}>
            <Sentence text={line} />
          </p>
        ))}
      </div>
      <dl class="facts">
        <Fact name="ID">
          <span class="mono">{shortId(id)}</span> <Copy text={id} />
        </Fact>
        {run.key && <Fact name="Key">{run.key}</Fact>}
        <Fact name="Started">
          <Ago at={run.started} />
        </Fact>
        {run.parent && (
          <Fact name="Parent">
            <RunLink id={run.parent} />
          </Fact>
        )}
        {run.restarts > 0 && <Fact name="Restarts">{number(run.restarts)}</Fact>}
      </dl>
      <Card title="Timeline">
        {first > 1 && (
          <button type="button" class="more" onClick={() => setBefore(first)}>
            Show earlier rows
          </button>
        )}
        <table class="rows">
          <tbody>
            {run.timeline.map((row) => (
              <Line key={row.number} row={row} />
            ))}
          </tbody>
        </table>
        {before > 0 && (
          <button type="button" class="more" onClick={() => setBefore(0)}>
            Show the newest rows
          </button>
        )}
      </Card>
      {run.trace && (
        <Card title="Traceback">
          <pre class="json">{run.trace}</pre>
        </Card>
      )}
      {run.state === "succeeded" && <Json title="Result" value={run.result} />}
      {Object.keys(run.values).length > 0 && <Json title="Published values" value={run.values} />}
      <Json title="Arguments" value={run.arguments} />
    </article>
  );
}

export function RunLink({ id }: { id: string }) {
  return (
    <a class="mono link" href={`#/run/${id}`} title={id}>
      {shortId(id)}
    </a>
  );
}

function Line({ row }: { row: Row }) {
  const detail = row.error ?? [row.arguments, row.value].filter(Boolean).join(" → ");
  const took = between(row.at, row.ended);
  return (
    <tr>
      <td class="soft">
        <At at={row.at} />
      </td>
      <td>
        {row.kind !== "run" && <span class="soft">{row.kind} </span>}
        {row.task ? (
          <a class="link" href={`#/${row.kind === "child" ? "run" : "task"}/${row.task}`}>
            {row.name}
          </a>
        ) : (
          row.name
        )}
      </td>
      <td>{row.state && <RunState state={row.state} />}</td>
      <td class={`wide ${row.error ? "error" : "mono soft"}`} title={detail}>
        {detail}
      </td>
      <td class="right soft">{row.state === "waiting" && row.ended ? <Ago at={row.ended} /> : took !== null && row.state !== "left" && span(Math.max(0, took))}</td>
    </tr>
  );
}
