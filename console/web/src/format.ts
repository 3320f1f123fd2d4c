import { computed } from "@preact/signals";
import { clock, now } from "./state";
import type { Picture, State } from "./types";

const NEAR_MS = 100_000;
// Long lists show many times. They are drawn again only if their text may have changed, and not each second.
const tenSeconds = computed(() => Math.round(now.value / 10_000) * 10_000);
const today = computed(() => parts(now.value)[0]);

export const number = (value: number) => value.toLocaleString("en");

export function counted(count: number, noun: string): string {
  return `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
}

export const tasks = (count: number) => counted(count, "task");

/** How many tasks of the cluster are in this state. */
export function countOf(seen: Picture, state: State): string {
  const count = seen.tasks[state];
  if (count === undefined) return "–";
  return (seen.estimated && (state === "waiting" || state === "delayed") ? "~" : "") + number(count);
}

export function megabytes(bytes: number): string {
  return bytes < 1e6 ? "< 1 MB" : `${number(Math.round(bytes / 1e6))} MB`;
}

/** A duration. It is rounded before its unit is chosen, so that there is no "60 s" and no "1000 ms". */
export function span(ms: number): string {
  if (ms < 1) return "< 1 ms";
  if (Math.round(ms) < 1000) return `${Math.round(ms)} ms`;
  if (Math.round(ms / 100) < 100) return `${Math.round(ms / 100) / 10} s`;
  const s = Math.round(ms / 1000);
  const both = (large: string, small: number, unit: string) => (small ? `${large} ${small} ${unit}` : large);
  if (s < 60) return `${s} s`;
  if (s < 3600) return both(`${Math.floor(s / 60)} min`, s < 600 ? s % 60 : 0, "s");
  if (s < 86400) return both(`${Math.floor(s / 3600)} h`, Math.floor((s % 3600) / 60), "min");
  return both(`${number(Math.floor(s / 86400))} d`, Math.floor((s % 86400) / 3600), "h");
}

/** "3 min ago" or "in 20 min", in whole steps, so that it does not flicker. */
export function fromNow(at: string | number): string {
  const then = new Date(at).getTime();
  const ms = (Math.abs(tenSeconds.value - then) < NEAR_MS ? now.value : tenSeconds.value) - then;
  if (Math.abs(ms) < 5000) return "now";
  const s = Math.abs(ms) / 1000;
  const [count, unit] =
    s < 90 ? [s, "s"] : s < 5400 ? [s / 60, "min"] : s < 129_600 ? [s / 3600, "h"] : [s / 86400, "d"];
  const text = `${Math.round(count)} ${unit}`;
  return ms > 0 ? `${text} ago` : `in ${text}`;
}

function parts(at: string | number): [string, string] {
  const date = new Date(at);
  const shifted = clock.value === "utc" ? date : new Date(date.getTime() - date.getTimezoneOffset() * 60_000);
  const [day = "", time = ""] = shifted.toISOString().split("T");
  return [day, time.slice(0, -1)];
}

/** The time of day, and the date in front if it is not today. */
export function time(at: string | number, digits = 8): string {
  const [day, clockTime] = parts(at);
  const shown = clockTime.slice(0, digits);
  if (day === today.value) return shown;
  return `${day.slice(0, 4) === today.value.slice(0, 4) ? day.slice(5) : day} ${shown.slice(0, 5)}`;
}

export function fullTime(at: string | number): string {
  return `${parts(at).join(" ")} ${clock.value === "utc" ? "UTC" : "local time"}`;
}

/** A long id keeps its beginning and its end. The whole one is in the title, and is what is copied. */
export function shortId(id: string): string {
  return id.length > 20 ? `${id.slice(0, 8)}…${id.slice(-4)}` : id;
}

export function between(from: string | null, to: string | null): number | null {
  return from && to ? new Date(to).getTime() - new Date(from).getTime() : null;
}

/** A time as a number, to sort by. */
export function epoch(at: string | null): number | null {
  return at ? new Date(at).getTime() : null;
}
