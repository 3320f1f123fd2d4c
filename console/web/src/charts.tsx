// The last hour, day and week: the screen "Charts", and its part of the overview.
import { useState } from "preact/hooks";
import { get } from "./api";
import { Chart, stepText } from "./chart";
import { counted, number, span, tasks, time } from "./format";
import { Card, Missing, Trouble, useAsked } from "./parts";
import { go, picture, place } from "./state";
import { type Column, Table } from "./table";
import type { Gathered } from "./types";

interface Figures {
  executed: number | null;
  failed: number | null;
  dead: number | null;
  wait_ms_mean: number | null;
  wait_ms_max: number | null;
  run_ms_mean: number | null;
}
type Step = Figures & { at: string; per_second: number | null; lacks: string[] };
type Row = Figures & { queue: string; handler: string | null };
interface Answer extends Gathered {
  step_ms: number;
  steps: Step[];
  total: Figures;
  queues: Row[];
  handlers: Row[];
  handlers_more: number;
  executed_after_doubt: number;
  since: Record<string, string | null>;
}
type Wanted = { period?: string; queue?: string; handler?: string };

const PERIODS = [
  { period: "hour", name: "Hour", length: "hour", step: "min", againMs: 5000 },
  { period: "day", name: "Day", length: "24 hours", step: "10 min", againMs: 15_000 },
  { period: "week", name: "Week", length: "7 days", step: "hour", againMs: 30_000 },
] as const;
const OTHERS = "*";

const rate = (value: number) => (value >= 100 ? number(Math.round(value)) : String(Number(value.toPrecision(2))));

interface Measure {
  name: string;
  kind: "rate" | "failed" | "time";
  value: (step: Step) => number | null;
  scale: (top: number, step: string) => string;
  say: (of: Figures | Step) => string;
}

const RATE: Measure = {
  name: "Tasks per second",
  kind: "rate",
  value: (step) => step.per_second,
  scale: (top) => `${rate(top)}/s`,
  say: (of) => `${number(of.executed ?? 0)} executed${"per_second" in of ? `, ${rate(of.per_second ?? 0)} per second` : ""}`,
};
const FAILURES: Measure = {
  name: "Failures",
  kind: "failed",
  value: (step) => step.failed,
  scale: (top, step) => `${number(top)} per ${step}`,
  say: (of) => counted(of.failed ?? 0, "failed attempt") + (of.dead ? `, ${number(of.dead)} final` : ""),
};
const WAIT: Measure = {
  name: "Mean waiting time",
  kind: "time",
  value: (step) => step.wait_ms_mean,
  scale: span,
  say: (of) => (of.wait_ms_mean === null ? "none measured" : `mean ${span(of.wait_ms_mean)}, longest ${span(of.wait_ms_max ?? 0)}`),
};
const RUN: Measure = {
  name: "Mean run time",
  kind: "time",
  value: (step) => step.run_ms_mean,
  scale: span,
  say: (of) => (of.run_ms_mean === null ? "none measured" : `mean ${span(of.run_ms_mean)}`),
};

export function chartsOf(wanted: Wanted): string {
  const query = new URLSearchParams(Object.entries(wanted).filter(([, value]) => value)).toString();
  return query ? `charts?${query}` : "charts";
}

function useCharts(wanted: Wanted, limit?: number) {
  const chosen = PERIODS.find((one) => one.period === wanted.period) ?? PERIODS[0];
  const asked = useAsked(() => get<Answer>("v1/charts", { ...wanted, limit }), chartsOf(wanted), chosen.againMs);
  const [at, choose] = useState<number | null>(null);
  const answer = asked.value;
  const draw = (measure: Measure) => {
    if (!answer) return <div class="chart">{!asked.error && <div class="loading" />}</div>;
    const step = at === null ? undefined : answer.steps[at];
    const lacks = step?.lacks.length ? ` (may lack tasks of ${step.lacks.join(", ")})` : "";
    const said = step
      ? `${stepText(Date.parse(step.at), answer.step_ms)}: ${step.executed === null ? "no data" : measure.say(step) + lacks}`
      : `Last ${chosen.length}: ${measure.say(answer.total)}`;
    const bars = answer.steps.map((one) => ({
      atMs: Date.parse(one.at),
      value: measure.value(one),
      isGap: one.executed === null,
      isPartial: one.lacks.length > 0,
    }));
    const scale = (top: number) => measure.scale(top, chosen.step);
    return <Chart {...{ bars, scale, choose, said }} at={step ? at : null} name={measure.name} kind={measure.kind} stepMs={answer.step_ms} />;
  };
  const troubles = (
    <>
      <Trouble text={asked.error && `The charts cannot be read: ${asked.error}`} />
      <Missing of={answer} what="Tasks in the charts" />
    </>
  );
  return { answer, draw, troubles };
}

function Periods({ period, choose }: { period: string; choose: (period: string) => void }) {
  return (
    <div class="tabs acts">
      {PERIODS.map((one) => (
        <button type="button" key={one.period} aria-pressed={one.period === (period || "hour")} onClick={() => choose(one.period)}>
          {one.name}
        </button>
      ))}
    </div>
  );
}

/** The two charts of the overview. `now` says how fast the cluster is at this moment. */
export function Pace({ now }: { now: string }) {
  const period = place.value.query.get("period") ?? "";
  const { draw, troubles } = useCharts({ period }, 0);
  const title = (
    <>
      {RATE.name} <span class="soft">{now}</span>
    </>
  );
  return (
    <>
      {troubles}
      <div class="columns pace">
        <Card title={title} side={<Periods period={period} choose={(next) => go(`?period=${next}`, true)} />}>
          {draw(RATE)}
        </Card>
        <Card title={FAILURES.name} side={<a href={`#/${chartsOf({ period })}`}>All charts</a>}>
          {draw(FAILURES)}
        </Card>
      </div>
    </>
  );
}

export function Charts() {
  const { query } = place.value;
  const wanted = { period: query.get("period") ?? "", queue: query.get("queue") ?? "", handler: query.get("handler") ?? "" };
  const { answer, draw, troubles } = useCharts(wanted);
  const queues = picture.value?.queues ?? [];
  const handlers = queues.filter((one) => !wanted.queue || one.queue === wanted.queue).flatMap((one) => one.handlers);
  const show = (change: Wanted) => go(chartsOf({ ...wanted, ...change }));
  return (
    <>
      <header class="head filters">
        <h1>Charts</h1>
        <Choice of="queue" chosen={wanted.queue} names={queues.map((one) => one.queue)} choose={(queue) => show({ queue, handler: "" })} />
        <Choice of="handler" chosen={wanted.handler} names={handlers} choose={(handler) => show({ handler })} />
        <Periods period={wanted.period} choose={(period) => show({ period })} />
      </header>
      {troubles}
      <div class="four">
        {[RATE, FAILURES, WAIT, RUN].map((measure) => (
          <Card key={measure.name} title={measure.name}>
            {draw(measure)}
          </Card>
        ))}
      </div>
      {answer && (
        <>
          <p class="soft">{remarks(answer)}</p>
          {!wanted.queue && !wanted.handler && <Sums of="queue" rows={answer.queues} wanted={wanted} />}
          <Sums of="handler" rows={answer.handlers} wanted={wanted} />
          {answer.handlers_more > 0 && <p class="soft">Not listed: {counted(answer.handlers_more, "handler")} with fewer tasks.</p>}
        </>
      )}
    </>
  );
}

function remarks(answer: Answer): string {
  const firstMs = Date.parse(answer.steps[0]?.at ?? "");
  const late = new Map<string, string[]>();
  for (const [node, since] of Object.entries(answer.since)) {
    if (since && Date.parse(since) > firstMs) late.set(time(since, 5), [...(late.get(time(since, 5)) ?? []), node]);
  }
  return [
    "An attempt counts when it ends. A final failure makes a dead letter. Waiting time runs until a task's first start.",
    ...[...late].map(([since, nodes]) => `The data of ${nodes.join(", ")} begins at ${since}.`),
    answer.steps.some((step) => step.executed && step.lacks.length) && "Pale bars may lack the tasks of a node.",
    answer.executed_after_doubt > 0 && `Not included: ${tasks(answer.executed_after_doubt)} in the whole cluster that counted as executed after a doubt.`,
  ]
    .filter(Boolean)
    .join(" ");
}

function Choice({ of, chosen, names, choose }: { of: string; chosen: string; names: string[]; choose: (name: string) => void }) {
  return (
    <select aria-label={`Choose a ${of}`} value={chosen} onChange={(event) => choose(event.currentTarget.value)}>
      <option value="">All {of}s</option>
      {[...new Set([...names, chosen])].filter(Boolean).sort().map((name) => (
        <option key={name} value={name}>
          {name}
        </option>
      ))}
    </select>
  );
}

const CELLS: [string, keyof Figures, (value: number) => string][] = [
  ["Executed", "executed", number],
  ["Failed attempts", "failed", number],
  ["Mean wait", "wait_ms_mean", span],
  ["Longest wait", "wait_ms_max", span],
  ["Mean run time", "run_ms_mean", span],
];
const FIGURES = CELLS.map(([name, field]): Column<Row> => ({ name, kind: "right", by: (row) => row[field] }));
const COLUMNS: Record<"queue" | "handler", Column<Row>[]> = {
  queue: [{ name: "Queue", by: (row) => row.queue }, ...FIGURES],
  handler: [{ name: "Handler", by: (row) => row.handler }, ...FIGURES],
};

function Sums({ of, rows, wanted }: { of: "queue" | "handler"; rows: Row[]; wanted: Wanted }) {
  if (!rows.length) return null;
  return (
    <section class="sums">
      <Table columns={COLUMNS[of]} rows={rows}>
        {(row) => (
          <tr key={`${row.queue} ${row.handler}`}>
            <td>
              {row[of] === OTHERS ? `other ${of}s` : <a href={`#/${chartsOf({ ...wanted, [of]: row[of] })}`}>{row[of] || "unknown"}</a>}
              {of === "handler" && row.queue !== OTHERS && <span class="tag">{row.queue}</span>}
            </td>
            {CELLS.map(([name, field, text]) => (
              <td key={field} class="right" data-name={name.toLowerCase()}>
                {row[field] === null ? <span class="soft">–</span> : text(row[field])}
              </td>
            ))}
          </tr>
        )}
      </Table>
    </section>
  );
}
