// The chain or group of a task, as a picture. Boxes stand in rows from the first task down, so it also fits a phone.
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { get, part, Refusal } from "./api";
import { number, shortId } from "./format";
import { Card, Shape, Trouble, useAsked, wordFor } from "./parts";
import type { ShownState } from "./types";

interface Box {
  ids: string[];
  count: number;
  handlers: string[];
  states: Record<string, number>;
  examples: Record<string, string>;
}

interface Line {
  source: number;
  target: number;
  kind: "after" | "submitted";
}

interface Graph {
  boxes: Box[];
  lines: Line[];
  gaps: string[];
  reading: boolean;
}

const AGAIN_MS = 3000;
const ENDED_AGAIN_MS = 20_000;
const OLD_NODE = "The node that answered is of an older release, which cannot show linked tasks.";

async function getGraph(id: string): Promise<Graph> {
  try {
    return await get<Graph>(`v1/tasks/${part(id)}/graph`);
  } catch (error) {
    const lacksRoute = error instanceof Refusal && error.status === 404 && !error.message.startsWith("no task");
    if (lacksRoute) return { boxes: [], lines: [], gaps: [OLD_NODE], reading: false };
    throw error;
  }
}

/** `state`: that of the task. When it changes, the picture is asked for at once. */
export function TaskGraph({ id, state }: { id: string; state: string }) {
  const [hasEnded, setEnded] = useState(false);
  const asked = useAsked(() => getGraph(id), id, hasEnded ? ENDED_AGAIN_MS : AGAIN_MS);
  useLayoutEffect(() => {
    const states = asked.value?.boxes.flatMap((box) => Object.keys(box.states)) ?? [];
    // A task from the outbox may reach the log a moment after its parent has ended, so wait for one more answer.
    const isCalm = asked.value?.reading === false && states.every((one) => one === "executed" || one === "cancelled");
    if (!isCalm) return setEnded(false);
    const timer = window.setTimeout(() => setEnded(true), AGAIN_MS / 2);
    return () => clearTimeout(timer);
  }, [asked.value]);
  const known = useRef(state);
  useLayoutEffect(() => {
    if (known.current !== state) asked.again();
    known.current = state;
  }, [state]);
  const graph = asked.value;
  if (!graph) return <Trouble text={asked.error && `Linked tasks are unknown: ${asked.error}`} />;
  const isAlone = graph.boxes.length < 2;
  const alone = graph.gaps.length ? "None found, but the search was incomplete." : "None: it is in no chain or group, and it has submitted none.";
  const legend = (
    <span class="legend soft" aria-hidden="true">
      {graph.lines.some((line) => line.kind === "after") && <span class="after">then</span>}
      {graph.lines.some((line) => line.kind === "submitted") && <span class="submitted">submitted</span>}
    </span>
  );
  return (
    <Card title="Linked tasks" kind="graph" side={isAlone ? <span class="soft">{alone}</span> : legend}>
      {!isAlone && <Picture graph={graph} />}
      {graph.gaps.length > 0 && (
        <ul class="gaps">
          {graph.gaps.map((gap) => (
            <li key={gap}>{gap}</li>
          ))}
        </ul>
      )}
      <Trouble text={asked.error} />
    </Card>
  );
}

/** Returns the boxes of each row. A box stands below all its sources, and near them. */
function rowsOf({ boxes, lines }: Graph): number[][] {
  const sources = boxes.map((_, at) => lines.filter((line) => line.target === at).map((line) => line.source));
  const depths = new Map<number, number>();
  const depthOf = (at: number): number => {
    if (!depths.has(at)) {
      depths.set(at, -1); // two groups may each come after the other
      depths.set(at, Math.max(-1, ...(sources[at] ?? []).map(depthOf)) + 1);
    }
    return depths.get(at) ?? 0;
  };
  const rows: number[][] = [];
  boxes.forEach((_, at) => (rows[depthOf(at)] ??= []).push(at));
  const across = new Map<number, number>();
  const pull = (at: number) => (sources[at] ?? []).reduce((sum, one, _, all) => sum + (across.get(one) ?? 0) / all.length, 0);
  const name = (at: number) => `${boxes[at]?.handlers} ${boxes[at]?.ids[0]}`;
  for (const row of rows.filter(Boolean)) {
    row.sort((one, other) => pull(one) - pull(other) || name(one).localeCompare(name(other), "en", { numeric: true }));
    row.forEach((at, place) => across.set(at, place - row.length / 2));
  }
  return rows.filter(Boolean);
}

const ARROW = 5;
const BEND = 22;

/** Returns the outline of each line. A line that skips rows goes around their boxes, on the nearer side. */
function outlines(area: HTMLElement, lines: Line[]): string[] {
  const all = [...area.querySelectorAll<HTMLElement>("[data-box]")];
  const boxAt = new Map(all.map((box) => [Number(box.dataset.box), box]));
  const middle = (box: HTMLElement) => box.offsetLeft + box.offsetWidth / 2;
  return lines.map((line) => {
    const [from, to] = [boxAt.get(line.source), boxAt.get(line.target)];
    if (!from || !to) return "";
    const isDouble = lines.some((one) => one !== line && one.source === line.source && one.target === line.target);
    const shift = isDouble ? (line.kind === "after" ? 8 : -8) : 0;
    const [x1, y1, x2, y2] = [middle(from) + shift, from.offsetTop + from.offsetHeight, middle(to) + shift, to.offsetTop - 1];
    const between = all.filter((box) => box.offsetTop > y1 && box.offsetTop < y2);
    let way = `C${x1} ${y1 + BEND} ${x2} ${y2 - BEND - ARROW} ${x2} ${y2 - ARROW}`;
    if (between.length) {
      const left = Math.min(...between.map((box) => box.offsetLeft)) - 12;
      const right = Math.max(...between.map((box) => box.offsetLeft + box.offsetWidth)) + 12;
      const x = x1 + x2 <= left + right ? left : right;
      const top = Math.min(...between.map((box) => box.offsetTop));
      const bottom = Math.max(...between.map((box) => box.offsetTop + box.offsetHeight));
      way = `C${x1} ${y1 + BEND} ${x} ${top - BEND * 1.5} ${x} ${top}V${bottom}C${x} ${bottom + BEND * 1.5} ${x2} ${y2 - BEND - ARROW} ${x2} ${y2 - ARROW}`;
    }
    return `M${x1} ${y1}${way}`;
  });
}

function Picture({ graph }: { graph: Graph }) {
  const frame = useRef<HTMLDivElement>(null);
  const area = useRef<HTMLDivElement>(null);
  const [paths, setPaths] = useState<string[]>([]);
  const [lit, light] = useState(-1);
  useLayoutEffect(() => {
    const element = area.current;
    if (!element) return;
    const draw = () => setPaths(outlines(element, graph.lines));
    const observer = new ResizeObserver(draw);
    observer.observe(element);
    draw();
    return () => observer.disconnect();
  }, [graph]);
  useLayoutEffect(() => {
    const own = area.current?.querySelector<HTMLElement>(".own");
    if (!own || !frame.current) return;
    frame.current.scrollLeft = own.offsetLeft - (frame.current.clientWidth - own.offsetWidth) / 2;
    frame.current.scrollTop = own.offsetTop - (frame.current.clientHeight - own.offsetHeight) / 2;
  }, []);
  return (
    <div class="frame-of-graph" ref={frame}>
      <div class="area" ref={area}>
        <svg class="wires" aria-hidden="true">
          <marker id="arrow" viewBox="0 0 6 6" refX="1" refY="3" markerUnits="userSpaceOnUse" markerWidth="7" markerHeight="7" orient="auto">
            <path d="M0 0 6 3 0 6z" />
          </marker>
          {graph.lines.map((line, at) => (
            <path key={at} class={`wire ${line.kind} ${line.source === lit || line.target === lit ? "lit" : ""}`} d={paths[at]} marker-end="url(#arrow)" />
          ))}
        </svg>
        {rowsOf(graph).map((row, depth) => (
          <ul class="rank" key={depth} aria-label={`Step ${depth + 1}`}>
            {row.map((at) => (
              <li
                key={graph.boxes[at]?.ids[0]}
                data-box={at}
                class={at ? "box" : "box own"}
                onMouseEnter={() => light(at)}
                onMouseLeave={() => light(-1)}
                onFocusIn={() => light(at)}
                onFocusOut={() => light(-1)}
              >
                <Content graph={graph} at={at} />
              </li>
            ))}
          </ul>
        ))}
      </div>
    </div>
  );
}

const nameOf = (box: Box) => box.handlers.join(", ") || "Unknown handler";
const shortly = (box: Box) => (box.count > 1 ? `${number(box.count)} tasks of ${nameOf(box)}` : `${nameOf(box)} ${shortId(box.ids[0] ?? "")}`);

function Content({ graph, at }: { graph: Graph; at: number }) {
  const box = graph.boxes[at];
  if (!box) return null;
  const [id = ""] = box.ids;
  // The lines, for people who cannot see them.
  const said = graph.lines
    .filter((line) => line.target === at)
    .map((line) => ` ${line.kind === "after" ? "Comes after" : "Submitted by"} ${shortly(graph.boxes[line.source] ?? box)}.`);
  // A narrow box may break the name after a dot or an underscore.
  const name = <b>{nameOf(box).split(/(?<=[._])/).flatMap((piece) => [piece, <wbr />])}</b>;
  const states = Object.entries(box.states).map(([state, count]) => (
    <span class={`state ${state}`} key={state}>
      <Shape of={state} />
      {box.count > 1 ? (
        <a class="link" href={`#/task/${box.examples[state]}`} title="Opens one of these tasks">
          {number(count)} {wordFor(state as ShownState, count)}
        </a>
      ) : (
        wordFor(state as ShownState, count)
      )}
    </span>
  ));
  if (box.count > 1) {
    return (
      <div class="group">
        {name}
        <span class="soft">{number(box.count)} tasks</span>
        <span class="counts">{states}</span>
        <span class="said">{said}</span>
      </div>
    );
  }
  return (
    <a href={`#/task/${id}`} aria-current={at ? undefined : "page"}>
      {name}
      <span class="counts">
        {states}
        <span class="soft mono" title={id}>
          {at ? shortId(id) : "this task"}
        </span>
      </span>
      <span class="said">{said}</span>
    </a>
  );
}
