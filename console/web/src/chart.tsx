// One bar chart, drawn as SVG: a chart library would be larger than the rest of the page.
import { time } from "./format";
import { clock } from "./state";

const HEIGHT = 100;
const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;
const ROUND_TIMES_MS = [10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 21_600, 43_200].map((s) => s * 1000);

export interface Bar {
  atMs: number;
  value: number | null; // null: there is nothing to draw
  isGap: boolean; // no node has data of this time
  isPartial: boolean;
}

interface ChartProps {
  name: string;
  kind: "rate" | "failed" | "time";
  bars: Bar[];
  stepMs: number;
  scale: (top: number) => string;
  /** The bar that the pointer or the keyboard has chosen. Several charts share it. */
  at: number | null;
  choose: (at: number | null) => void;
  said: string;
}

function ceiling(highest: number, kind: ChartProps["kind"]): number {
  if (kind === "time" && highest > 5000) {
    return ROUND_TIMES_MS.find((ms) => ms >= highest) ?? Math.ceil(highest / DAY_MS) * DAY_MS;
  }
  const least = Math.max(highest, kind === "rate" && highest ? 0 : 1);
  const power = 10 ** Math.floor(Math.log10(least));
  return ([1, 2, 3, 4, 5, 6, 8].find((step) => step * power >= least) ?? 10) * power;
}

/** Round times on the viewer's clock: quarters of an hour, every sixth hour, or midnights. */
function ticks(fromMs: number, lengthMs: number): [number, string][] {
  const everyMs = lengthMs > DAY_MS ? DAY_MS : lengthMs > HOUR_MS ? 6 * HOUR_MS : 15 * MINUTE_MS;
  const found: [number, string][] = [];
  const quarterMs = 15 * MINUTE_MS; // the offset of every time zone is a multiple of it
  for (let ms = Math.ceil(fromMs / quarterMs) * quarterMs; ms < fromMs + lengthMs; ms += quarterMs) {
    const shown = new Date(ms - (clock.value === "utc" ? 0 : new Date(ms).getTimezoneOffset() * MINUTE_MS));
    const part = (ms - fromMs) / lengthMs;
    if (shown.getTime() % everyMs || part < 0.03 || part > 0.97) continue;
    const day = () => shown.toLocaleDateString("en", { weekday: "short", timeZone: "UTC" });
    found.push([part, everyMs === DAY_MS ? day() : shown.toISOString().slice(11, 16)]);
  }
  return found;
}

export function stepText(atMs: number, stepMs: number): string {
  const end = atMs + stepMs > Date.now() ? "now" : time(atMs + stepMs, 5).slice(-5);
  return `${time(atMs, 5)} to ${end}`;
}

export function Chart({ name, kind, bars, stepMs, scale, at, choose, said }: ChartProps) {
  const last = bars.length - 1;
  const top = ceiling(Math.max(0, ...bars.map((bar) => bar.value ?? 0)), kind);
  const drawn = (isPartial: boolean) =>
    bars
      .map((bar, x) => {
        if (!bar.value || bar.isPartial !== isPartial) return "";
        // A small value stays visible, so that it does not look like none.
        return `M${x + 0.1} ${HEIGHT}v-${Math.max(1.5, (bar.value / top) * HEIGHT).toFixed(1)}h.8V${HEIGHT}z`;
      })
      .join("");
  const gaps: [number, number][] = [];
  bars.forEach((bar, x) => {
    const before = gaps.at(-1);
    if (bar.isGap && before?.[1] === x) before[1]++;
    else if (bar.isGap) gaps.push([x, x + 1]);
  });
  const within = (x: number) => choose(Math.min(last, Math.max(0, x)));
  const point = (event: PointerEvent) => {
    const box = (event.currentTarget as HTMLElement).getBoundingClientRect();
    within(Math.floor(((event.clientX - box.left) / box.width) * bars.length));
  };
  const press = (event: KeyboardEvent) => {
    const x = at ?? last;
    const to = { ArrowLeft: x - 1, ArrowRight: x + 1, PageDown: x - 10, PageUp: x + 10, Home: 0, End: last }[event.key];
    if (to === undefined || event.altKey || event.metaKey) return;
    event.preventDefault();
    within(to);
  };
  const percent = (x: number) => `${(100 * x) / bars.length}%`;
  return (
    <figure class={`chart ${kind}`}>
      <figcaption>
        <span>{said}</span>
        <span>{scale(top)}</span>
      </figcaption>
      <div
        class="plot"
        role="slider"
        tabIndex={0}
        aria-label={name}
        aria-valuemin={0}
        aria-valuemax={last}
        aria-valuenow={at ?? last}
        aria-valuetext={said}
        onPointerMove={point}
        onPointerDown={point}
        onPointerLeave={(event) => event.pointerType === "mouse" && choose(null)}
        onFocus={() => choose(at ?? last)}
        onBlur={() => choose(null)}
        onKeyDown={press}
      >
        {gaps.map(([from, to]) => (
          <div key={from} class="gap" style={{ left: percent(from), width: percent(to - from) }}>
            {to - from > bars.length / 5 && "no data"}
          </div>
        ))}
        <svg viewBox={`0 0 ${bars.length} ${HEIGHT}`} preserveAspectRatio="none" aria-hidden="true">
          <path class="grid" d={`M0 0H${bars.length}M0 ${HEIGHT / 2}H${bars.length}M0 ${HEIGHT}H${bars.length}`} />
          {at !== null && <path class="pointer" d={`M${at} 0h1V${HEIGHT}h-1z`} />}
          <path class="bars" d={drawn(false)} />
          <path class="bars partial" d={drawn(true)} />
        </svg>
      </div>
      <div class={bars.length * stepMs > DAY_MS ? "ticks days" : "ticks"} aria-hidden="true">
        {ticks(bars[0]?.atMs ?? 0, bars.length * stepMs).map(([part, text]) => (
          <span key={part} style={{ left: `${100 * part}%` }}>
            {text}
          </span>
        ))}
      </div>
    </figure>
  );
}
