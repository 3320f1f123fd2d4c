import { computed } from "@preact/signals";
import { clock, now } from "./state";

const NEAR_MS = 100_000;
// Long lists show many times. They are drawn again only if their text may have changed, and not each second.
const tenSeconds = computed(() => Math.round(now.value / 10_000) * 10_000);
const today = computed(() => parts(now.value)[0]);

export const number = (value: number) => value.toLocaleString("en");

export function tasks(count: number): string {
  return `${number(count)} ${count === 1 ? "task" : "tasks"}`;
}

export function megabytes(bytes: number): string {
  return bytes < 1e6 ? "< 1 MB" : `${number(Math.round(bytes / 1e6))} MB`;
}

export function span(ms: number): string {
  const s = Math.max(0, ms) / 1000;
  if (s < 0.001) return "< 1 ms";
  if (s < 1) return `${Math.round(s * 1000)} ms`;
  if (s < 10) return `${s.toFixed(1)} s`;
  if (s < 60) return `${Math.round(s)} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min${s < 600 && Math.round(s % 60) ? ` ${Math.round(s % 60)} s` : ""}`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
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
  return day === today.value ? shown : `${day.slice(5)} ${shown.slice(0, 5)}`;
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
