// The search line: `state:dead handler:shop.charge error:"refused by" since:2h`. A bare word is looked for in errors.
import { get, part } from "./api";
import { search } from "./state";
import { STATES } from "./types";

const WORDS: Record<string, string> = {
  doubt: "suspect",
  "in doubt": "suspect",
  "dead letter": "dead",
  "dead letters": "dead",
  failed: "dead",
  done: "executed",
};
const NAMES = ["state", "handler", "queue", "error", "cause", "since", "until"] as const;
const ID = /^(\d{1,19}|k[0-9a-f]{32})$/;
const UNITS: Record<string, number> = { s: 1e3, m: 6e4, min: 6e4, h: 36e5, d: 864e5 };

export type Words = Partial<Record<(typeof NAMES)[number] | "key", string>>;

export class Unclear extends Error {}

export function parse(line: string): Words {
  const found: Words = {};
  const bare: string[] = [];
  for (const match of line.matchAll(/(?:([a-z]+):)?(?:"((?:[^"\\]|\\.)*)"?|(\S+))/g)) {
    const [, name, quoted, plain] = match;
    const value = quoted?.replace(/\\(.)/g, "$1") ?? plain ?? "";
    if (!name) bare.push(value);
    else if (name === "key" || NAMES.includes(name as (typeof NAMES)[number])) found[name as keyof Words] = value;
    else if (name.length > 1) throw new Unclear(`There is no filter “${name}:”. Use ${NAMES.join(", ")} or key.`);
    else bare.push(`${name}:${value}`);
  }
  if (bare.length) found.error = [found.error, ...bare].filter(Boolean).join(" ");
  return found;
}

const WRITTEN: Record<string, string> = { suspect: "in-doubt", dead: "dead-letter" };

export function write(words: Words): string {
  return Object.entries(words.state ? { ...words, state: WRITTEN[words.state] ?? words.state } : words)
    .filter(([, value]) => value)
    .map(([name, value]) => `${name}:${/[\s"]/.test(value) ? JSON.stringify(value) : value}`)
    .join(" ");
}

/** The state as the API calls it. People may also type its name on the screen: `state:in-doubt`. */
export function stateOf({ state }: Words): string | undefined {
  const typed = state?.toLowerCase().replace(/[-_]/g, " ");
  return typed && (WORDS[typed] ?? typed);
}

/** The parameters of `GET /v1/tasks`. */
export function params(words: Words): Record<string, string> {
  const state = stateOf(words);
  if (state && ![...STATES, "blocked", "paused", "retrying"].includes(state)) {
    throw new Unclear("state: must be waiting, delayed, paused, blocked, running, retrying, in-doubt, executed, dead-letter or cancelled");
  }
  const asked: Record<string, string> = {};
  for (const name of ["handler", "queue", "error", "cause"] as const) if (words[name]) asked[name] = words[name];
  for (const name of ["since", "until"] as const) if (words[name]) asked[name] = moment(words[name], name);
  return state ? { ...asked, state } : asked;
}

function moment(text: string, name: string): string {
  const ago = /^(\d+)(s|m|min|h|d)$/.exec(text);
  const at = ago ? Date.now() - Number(ago[1]) * (UNITS[ago[2] as string] as number) : Date.parse(text);
  if (Number.isNaN(at)) throw new Unclear(`${name}: takes 30m, 2h, 3d, or a time such as 2026-12-17T14:00`);
  return new Date(at).toISOString();
}

/** The same search in a terminal. */
export function command(line: string): string {
  const words = parse(line);
  const state = stateOf(words);
  const options = Object.entries({ ...words, state }).flatMap(([name, value]) => (value ? [`--${name} ${quoted(value)}`] : []));
  return ["oncekeeper task list", ...options].join(" ");
}

function quoted(text: string): string {
  return /^[\w.:@%+=/-]+$/.test(text) ? text : `'${text.replaceAll("'", `'\\''`)}'`;
}

/** Where the line leads: a single id or key opens its task, everything else is a search. */
export async function target(line: string): Promise<string> {
  const text = line.trim();
  if (ID.test(text)) return `task/${text}`;
  const { key, queue } = parse(text);
  if (!key) return search(text);
  const { id } = await get<{ id: string }>("v1/key", { key, queue });
  return `task/${part(id)}`;
}
