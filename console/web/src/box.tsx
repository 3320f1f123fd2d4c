// The search box in the bar, and what it suggests for the word that is being typed.
import { useEffect, useRef, useState } from "preact/hooks";
import { get } from "./api";
import { Shape } from "./parts";
import { FILTERS, getTasks, STATE_WORDS, target } from "./query";
import { go, picture, place, reason } from "./state";
import type { Handler } from "./types";

const SHOWN_MAX = 8;
const RECENT = 100; // the names of arguments come from this many tasks of each kind

interface Hint {
  text: string; // replaces the last word
  what: string;
}

/** Asks for the handlers, and for the names of arguments and the keys of some tasks. */
async function learn(): Promise<Hint[]> {
  const lists = [{}, { state: "waiting" }].map((query) => getTasks({ ...query, limit: RECENT }).then((page) => page.tasks, () => []));
  const { handlers } = await get<{ handlers: Handler[] }>("v1/handlers");
  const rows = (await Promise.all(lists)).flat();
  const names = rows.flatMap((row) => [...(row.arguments ?? "").matchAll(/[{,]\s*"([\p{L}\d_]+)"\s*:/gu)].map((found) => found[1] as string));
  return [
    ...[...new Set(names)].sort().map((name) => ({ text: `${FILTERS.includes(name) ? "." : ""}${name}:`, what: "argument" })),
    ...handlers.map(({ name }) => ({ text: `handler:${name}`, what: "handler" })),
    ...[...new Set(rows.flatMap((row) => (row.key && !/[\s"]/.test(row.key) ? [row.key] : [])))].map((key) => ({ text: `key:${key}`, what: "key" })),
  ];
}

function hintsFor(line: string, learned: Hint[]): Hint[] {
  const word = /\S*$/.exec(line)?.[0] ?? "";
  if (line.split('"').length % 2 === 0) return []; // inside of quotes
  const filters = FILTERS.filter((name) => name !== "cause").map((name) => ({ text: `${name}:`, what: "filter" }));
  if (!word) return [...learned.filter((hint) => hint.what === "argument").slice(0, 3), ...filters].slice(0, SHOWN_MAX);
  const all = [
    ...filters,
    ...STATE_WORDS.map((state) => ({ text: `state:${state}`, what: "state" })),
    ...(picture.value?.queues ?? []).map(({ queue }) => ({ text: `queue:${queue}`, what: "queue" })),
    ...learned,
  ];
  const [name, part] = word.includes(":") ? [word.slice(0, word.indexOf(":") + 1), word.slice(word.indexOf(":") + 1)] : ["", word];
  const found = all.filter(({ text }) => {
    const rest = name || !text.endsWith(":") ? text.slice(text.indexOf(":") + 1) : text;
    return text !== word && text.startsWith(name) && rest.toLowerCase().includes(part.toLowerCase());
  });
  const inErrors = name || word.includes('"') ? [] : [{ text: `error:${word}`, what: "in errors" }];
  return [...found.slice(0, SHOWN_MAX - 1), ...inErrors];
}

export function Search() {
  const box = useRef<HTMLInputElement>(null);
  const { path, query } = place.value;
  const line = path[0] === "tasks" ? (query.get("q") ?? "") : "";
  const [error, setError] = useState("");
  const [typed, type] = useState<string | null>(null); // null: no suggestions are shown
  const [learned, setLearned] = useState<Hint[]>([]);
  const [at, moveTo] = useState(-1);
  useEffect(() => {
    if (box.current) box.current.value = line;
    setError("");
  }, [line, path[0]]);
  const hints = typed === null || error ? [] : hintsFor(typed, learned);
  const suggest = () => {
    type(box.current?.value ?? "");
    moveTo(-1);
    setError("");
  };
  const find = async () => {
    try {
      go(await target(box.current?.value ?? ""));
      setError("");
      box.current?.blur();
    } catch (trouble) {
      setError(reason(trouble));
    }
  };
  const take = ({ text }: Hint) => {
    if (box.current) box.current.value = box.current.value.replace(/\S*$/, () => text);
    if (text.endsWith(":")) suggest();
    else void find();
  };
  const press = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const chosen = hints[at];
    if (step) moveTo(((at + 1 + step + hints.length + 1) % (hints.length + 1)) - 1);
    else if (event.key === "Enter" && chosen) take(chosen);
    else if (event.key === "Escape") box.current?.blur();
    else return;
    event.preventDefault();
  };
  return (
    <form
      class="search"
      role="search"
      onSubmit={(event) => {
        event.preventDefault();
        void find();
      }}
    >
      <Shape of="search" />
      <input
        ref={box}
        id="search"
        type="text"
        role="combobox"
        aria-expanded={hints.length > 0}
        aria-controls="hints"
        aria-activedescendant={hints[at] ? `hint-${at}` : undefined}
        autocomplete="off"
        spellcheck={false}
        placeholder="Search tasks: 4711, order_id:4711, a key, a handler, state:dead-letter, error:timeout"
        aria-label="Find tasks"
        onKeyDown={press}
        onInput={suggest}
        onFocus={() => {
          suggest();
          learn().then(setLearned, () => {}); // the box works without suggestions, too
        }}
        onBlur={() => type(null)}
      />
      <kbd>/</kbd>
      <ul id="hints" class="card" role="listbox" aria-label="Suggestions" hidden={!hints.length} onMouseDown={(event) => event.preventDefault()}>
        {hints.map((hint, index) => (
          <li key={hint.text} id={`hint-${index}`} role="option" aria-selected={index === at} onClick={() => take(hint)}>
            <span>{hint.text}</span> <span class="soft">{hint.what}</span>
          </li>
        ))}
      </ul>
      {error && <output class="trouble">{error}</output>}
    </form>
  );
}
