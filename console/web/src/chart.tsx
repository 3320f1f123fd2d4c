// One quiet area chart, drawn as SVG: a chart library would be larger than the rest of the page.
import { useState } from "preact/hooks";
import { number, time } from "./format";
import type { Point } from "./types";

const WIDTH = 1000;
const HEIGHT = 120;
const SPAN_MS_MIN = 60_000;
const SPAN_MS_MAX = 600_000;

function ceiling(highest: number): number {
  const power = 10 ** Math.floor(Math.log10(Math.max(highest, 1)));
  return ([1, 2, 5, 10].find((step) => step * power >= highest) ?? 10) * power;
}

export function Chart({ points }: { points: Point[] }) {
  const [at, setAt] = useState<number | null>(null);
  const end = points.at(-1)?.[0] ?? Date.now();
  const span = Math.min(SPAN_MS_MAX, Math.max(SPAN_MS_MIN, end - (points[0]?.[0] ?? end)));
  const shown = points.filter((point) => point[0] >= end - span);
  const top = ceiling(Math.max(...shown.map((point) => point[1]), 1));
  const x = (ms: number) => ((ms - (end - span)) / span) * WIDTH;
  const y = (value: number) => HEIGHT - (value / top) * (HEIGHT - 6);
  const line = shown.map((point) => `${x(point[0]).toFixed(1)},${y(point[1]).toFixed(1)}`);
  const pointed = at === null ? undefined : shown.reduce<Point | undefined>(
    (best, one) => (!best || Math.abs(x(one[0]) - at) < Math.abs(x(best[0]) - at) ? one : best),
    undefined,
  );
  const move = (event: PointerEvent) => {
    const box = (event.currentTarget as SVGElement).getBoundingClientRect();
    setAt(((event.clientX - box.left) / box.width) * WIDTH);
  };
  return (
    <figure class="chart">
      <span class="top">{number(top)}</span>
      <svg
        viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
        preserveAspectRatio="none"
        onPointerMove={move}
        onPointerLeave={() => setAt(null)}
        role="img"
        aria-label="Tasks executed per second in the last minutes"
      >
        <path class="grid" d={`M0 ${y(top)}H${WIDTH}M0 ${y(top / 2)}H${WIDTH}`} />
        {line.length > 1 && (
          <>
            <path class="area" d={`M${line.join("L")}L${x(end)},${HEIGHT}L${line[0]?.split(",")[0]},${HEIGHT}Z`} />
            <path class="line" d={`M${line.join("L")}`} />
          </>
        )}
        {pointed && <path class="pointer" d={`M${x(pointed[0])} 0V${HEIGHT}`} />}
      </svg>
      <figcaption>
        <span>{Math.round(span / 60_000)} min ago</span>
        <span>{pointed ? `${time(pointed[0])}: ${number(Math.round(pointed[1]))} per second` : ""}</span>
        <span>now</span>
      </figcaption>
    </figure>
  );
}
