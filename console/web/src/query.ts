// The search line: `4711 state:dead error:"refused by" since:2h`. Other words are looked for in arguments, keys and handlers.
import { get, part, Refusal } from "./api";
import { search } from "./state";
import { type Page, STATES } from "./types";

const WORDS: Record<string, string> = {
  doubt: "suspect",
  "in doubt": "suspect",
  "dead letter": "dead",
  "dead letters": "dead",
  failed: "dead",
  done: "executed",
};
const NAMES = ["key", "state", "handler", "queue", "error", "cause", "since", "until"] as const;
export const FILTERS: readonly string[] = NAMES;
export const STATE_WORDS = "waiting delayed paused blocked running retrying in-doubt executed dead-letter cancelled".split(" ");
const KEYED_ID = /^k[0-9a-f]{32}$/;
const UNITS: Record<string, number> = { s: 1e3, m: 6e4, min: 6e4, h: 36e5, d: 864e5 };

/** `text`: all other words, as they were typed. The node reads them. */
export type Words = Partial<Record<(typeof NAMES)[number] | "text", string>>;

export class Unclear extends Error {}

const TERM = /(?:([^\s:"]+):)?(?:"((?:[^"\\]|\\.)*)"?|(\S+))/g;

export function parse(line: string): Words {
  const found: Words = {};
  const text: string[] = [];
  for (const [whole, name, quoted, plain] of line.matchAll(TERM)) {
    if (name && FILTERS.includes(name)) found[name as keyof Words] = quoted?.replace(/\\(.)/g, "$1") ?? plain ?? "";
    else text.push(whole);
  }
  return text.length ? { text: text.join(" "), ...found } : found;
}

const WRITTEN: Record<string, string> = { suspect: "in-doubt", dead: "dead-letter" };

export function write(words: Words): string {
  return Object.entries(words.state ? { ...words, state: WRITTEN[words.state] ?? words.state } : words)
    .filter(([, value]) => value)
    .map(([name, value]) => (name === "text" ? value : `${name}:${/[\s"]/.test(value) ? JSON.stringify(value) : value}`))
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
  for (const name of ["text", "key", "handler", "queue", "error", "cause"] as const) if (words[name]) asked[name] = words[name];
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
  const { text, ...words } = parse(line);
  const state = stateOf(words);
  const terms = (text?.match(TERM) ?? []).map(quoted);
  const options = Object.entries({ ...words, state }).flatMap(([name, value]) => (value ? [`--${name} ${quoted(value)}`] : []));
  return ["oncekeeper task list", ...options, ...(terms.some((term) => term.startsWith("-")) ? ["--"] : []), ...terms].join(" ");
}

function quoted(text: string): string {
  return /^[\w.:@%+=/-]+$/.test(text) ? text : `'${text.replaceAll("'", `'\\''`)}'`;
}

/** A page of tasks with their arguments. A node of an earlier release gives it without them, and cannot search. */
export async function getTasks(query: Record<string, string | number | undefined>): Promise<Page> {
  try {
    return await get<Page>("v1/tasks", { ...query, arguments: 1 });
  } catch (error) {
    if (!(error instanceof Refusal && error.message.includes("unknown parameter"))) throw error;
    if (query.text || query.key) throw new Unclear("A node of an earlier release has answered. It cannot search by text or key.");
    return get<Page>("v1/tasks", query);
  }
}

/** Where the line leads: an id or a key opens its task if no other task matches. Everything else is a search. */
export async function target(line: string): Promise<string> {
  const text = line.trim();
  if (KEYED_ID.test(text)) return `task/${text}`;
  const words = parse(text);
  const isNumber = /^\d{1,19}$/.test(text);
  if (!isNumber && !words.key) return search(text);
  try {
    const page = await getTasks({ ...params(words), limit: 2 });
    const [first, second] = page.tasks;
    // If there is a next page, the number may still be an argument of an older task.
    return first && !second && (words.key || (first.id === text && !page.next)) ? `task/${part(first.id)}` : search(text);
  } catch (error) {
    if (isNumber) return `task/${text}`;
    throw error;
  }
}
