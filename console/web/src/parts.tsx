// Small parts that all screens use.
import { type ComponentChildren, Fragment, type JSX } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { Exact } from "./api";
import { fromNow, fullTime, shortId, time } from "./format";
import { cannotAct, picture, tell } from "./state";
import type { Gathered, ShownState, State } from "./types";

// A shape and a word for each state: nobody must tell them apart by colour alone.
const SHAPES: Record<string, JSX.Element> = {
  waiting: <circle cx="8" cy="8" r="5" />,
  delayed: <path d="M8 3a5 5 0 1 0 0 10A5 5 0 0 0 8 3M8 5.6V8l1.8 1.2" />,
  running: <path d="M8 3a5 5 0 1 1-5 5M8 8h.01" />,
  suspect: <path d="M8 2.6 13.4 8 8 13.4 2.6 8z" />,
  executed: <path d="m3.4 8.6 3 3 6.2-7" />,
  dead: <path d="m4 4 8 8M12 4l-8 8" />,
  cancelled: <path d="M8 3a5 5 0 1 0 0 10A5 5 0 0 0 8 3M4.6 11.4l6.8-6.8" />,
  node: <path d="M3 4h10v3.4H3zM3 8.8h10v3.4H3zM5.2 5.7h.01M5.2 10.5h.01" />,
  worker: <path d="M3 3h4v4H3zM9 3h4v4H9zM3 9h4v4H3zM9 9h4v4H9z" />,
  overview: <path d="M2.5 8.5h2.6l1.9-4.6 2.6 8.2 1.7-3.6h2.2" />,
  charts: <path d="M3 13V9M6.3 13V3.5M9.7 13V7M13 13V5" />,
  again: <path d="M13 8a5 5 0 1 1-1.6-3.7M13 2.6v2.6h-2.6" />,
  person: <path d="M8 2.8a2.6 2.6 0 1 0 0 5.2 2.6 2.6 0 0 0 0-5.2M3 13.4c.4-2.4 2.4-3.8 5-3.8s4.6 1.4 5 3.8" />,
  flow: <path d="M2.5 2.8h4.4v3.8H2.5zM9.1 9.4h4.4v3.8H9.1zM4.7 6.6v4.7h4.4" />,
  queue: <path d="M2.5 4.5h11M2.5 8h11M2.5 11.5h6" />,
  paused: <path d="M6 3.5v9M10 3.5v9" />,
  blocked: <path d="M4 7.4h8V13H4zM5.6 7.4V5.4a2.4 2.4 0 0 1 4.8 0v2" />,
  note: <path d="M8 2.8 14 13H2zM8 6.6v3M8 11.2h.01" />,
  search: <path d="M7 2.8a4.2 4.2 0 1 0 0 8.4 4.2 4.2 0 0 0 0-8.4M10.2 10.2l3.2 3.2" />,
};

export const WORDS: Record<ShownState, string> = {
  waiting: "waiting",
  delayed: "delayed",
  paused: "paused",
  blocked: "blocked",
  running: "running",
  retrying: "retrying",
  suspect: "in doubt",
  executed: "executed",
  dead: "dead letter",
  cancelled: "cancelled",
};

/** The word that follows a number of tasks. */
export function wordFor(state: ShownState, count: number): string {
  return state === "dead" && count !== 1 ? "dead letters" : (WORDS[state] ?? state);
}

export function shownState({ state, state_name }: { state: State; state_name?: string }): ShownState {
  return state_name === "paused" || state_name === "blocked" || state_name === "retrying" ? state_name : state;
}

export function Shape({ of }: { of: string }) {
  return (
    <svg class={`shape ${of}`} viewBox="0 0 16 16" aria-hidden="true">
      {SHAPES[of === "retrying" ? "again" : of]}
    </svg>
  );
}

export function StateOf({ state }: { state: ShownState }) {
  return (
    <span class={`state ${state}`}>
      <Shape of={state} />
      {WORDS[state] ?? state}
    </span>
  );
}

export function Ago({ at }: { at: string | number }) {
  return <time title={fullTime(at)}>{fromNow(at)}</time>;
}

export function At({ at }: { at: string | null }) {
  return at ? <time title={fullTime(at)}>{time(at)}</time> : <span class="faint">–</span>;
}

/** The id of a task, as a link to it. */
export function Id({ id }: { id: string }) {
  const [head = "", tail] = shortId(id).split("…");
  return (
    <a class="mono link" href={`#/task/${id}`} title={id} onClick={(event) => event.stopPropagation()}>
      {/* The middle of a long id is there, but takes no room. So a person who copies the id gets all of it. */}
      {tail ? (
        <>
          {head}
          <span class="left-out">{id.slice(head.length, -tail.length)}</span>
          {tail}
        </>
      ) : (
        id
      )}
    </a>
  );
}

interface ActProps {
  onClick: () => void;
  children: ComponentChildren;
  kind?: "main" | "danger";
  not?: string | false | null; // why it cannot be done now
  hint?: string;
  k?: string; // the key that does the same
}

/** A button that changes something. If it cannot, it is grey, and says why. */
export function Act({ onClick, children, kind, not, hint, k }: ActProps) {
  const why = cannotAct.value || not;
  return (
    <button
      type="button"
      class={`act ${kind ?? ""}`}
      aria-disabled={Boolean(why)}
      title={why || hint}
      onClick={(event) => {
        event.stopPropagation();
        if (why) tell(why, "failed");
        else onClick();
      }}
    >
      {children}
      {k && <kbd>{k}</kbd>}
    </button>
  );
}

export function Copy({ text, what = "Copy", kind = "small" }: { text: string; what?: string; kind?: string }) {
  const [done, setDone] = useState(false);
  const copy = async () => {
    await navigator.clipboard.writeText(text);
    setDone(true);
    setTimeout(() => setDone(false), 1200);
  };
  return (
    <button type="button" class={`act ${kind}`} onClick={copy}>
      {done ? "Copied" : what}
    </button>
  );
}

// --- values of tasks, always as text --------------------------------------------------------------------------

const FOLDED_CHARS = 4000;

export function json(value: unknown, indent = ""): string {
  if (value instanceof Exact) return value.text;
  if (value === null || typeof value !== "object") return JSON.stringify(value);
  const inner = `${indent}  `;
  const isList = Array.isArray(value);
  const entries = Object.entries(value).map(
    ([name, item]) => inner + (isList ? "" : `${JSON.stringify(name)}: `) + json(item, inner),
  );
  const [open, close] = isList ? ["[", "]"] : ["{", "}"];
  return entries.length ? `${open}\n${entries.join(",\n")}\n${indent}${close}` : open + close;
}

const TOKEN = /("(?:[^"\\]|\\.)*")(:)?|(-?\d[\d.eE+-]*|true|false|null)/g;

export function Json({ value, title }: { value: unknown; title: string }) {
  const [isWhole, setWhole] = useState(false);
  const text = json(value);
  const isFolded = !isWhole && text.length > FOLDED_CHARS;
  const shown = isFolded ? text.slice(0, FOLDED_CHARS) : text;
  const pieces: ComponentChildren[] = [];
  let at = 0;
  for (const match of shown.matchAll(TOKEN)) {
    pieces.push(shown.slice(at, match.index));
    const kind = match[1] ? (match[2] ? "name" : "text") : "value";
    pieces.push(<span class={`json-${kind}`}>{match[1] ?? match[0]}</span>, match[2] ?? "");
    at = match.index + match[0].length;
  }
  return (
    <Card title={title} side={<Copy text={text} />}>
      <pre class="json">
        {pieces.map((piece, index) => (
          <Fragment key={index}>{piece}</Fragment>
        ))}
        {shown.slice(at)}
      </pre>
      {isFolded && (
        <button type="button" class="more" onClick={() => setWhole(true)}>
          Show all {text.length.toLocaleString("en")} characters
        </button>
      )}
    </Card>
  );
}

// --- asking ------------------------------------------------------------------------------------------------------

export interface Asked<T> {
  value: T | null;
  error: string;
  again: () => void;
}

/** Asks at once, when `key` changes, and every `everyMs` while the page is visible. */
export function useAsked<T>(ask: () => Promise<T>, key: string, everyMs = 0): Asked<T> {
  const [held, hold] = useState<{ key: string; value: T | null; error: string }>({ key, value: null, error: "" });
  const latest = useRef(ask);
  latest.current = ask;
  const [turn, setTurn] = useState(0);
  // An ordinary effect would begin after the next frame. The request need not wait for it.
  useLayoutEffect(() => {
    let isGone = false;
    let timer = 0;
    const look = async () => {
      if (!document.hidden || !everyMs) {
        try {
          const value = await latest.current();
          if (!isGone) hold({ key, value, error: "" });
        } catch (error) {
          const text = error instanceof Error ? error.message : String(error);
          if (!isGone) hold((before) => ({ key, value: before.key === key ? before.value : null, error: text }));
        }
      }
      if (everyMs && !isGone) timer = window.setTimeout(look, everyMs);
    };
    void look();
    return () => {
      isGone = true;
      clearTimeout(timer);
    };
  }, [key, everyMs, turn]);
  const value = held.key === key ? held.value : null;
  return { value, error: held.key === key ? held.error : "", again: () => setTurn((before) => before + 1) };
}

export function Trouble({ text }: { text: string }) {
  return text ? (
    <p class="trouble" role="alert">
      {text}
    </p>
  ) : null;
}

/** Says that the part of some nodes is missing in an answer, and why. */
export function Missing({ of, what }: { of: Gathered | null; what: string }) {
  if (!of?.unreachable.length) return null;
  const said = of.unreachable.map((name) => {
    if (of.faults?.[name]) return `${name} failed: ${of.faults[name].replace(/\.$/, "")}.`;
    const isUp = picture.value?.nodes.some((one) => one.node === name);
    return isUp ? `${name} is up, but the request to it failed.` : `${name} did not answer.`;
  });
  return <Trouble text={`${said.join(" ")} ${what} may be missing.`} />;
}

/** What few people need. It is closed at first. */
export function Details({ of, kind = "", children }: { of: string; kind?: string; children: ComponentChildren }) {
  return (
    <details class={`details ${kind}`}>
      <summary>
        Details <span class="soft">{of}</span>
      </summary>
      {children}
    </details>
  );
}

interface CardProps {
  title: ComponentChildren;
  side?: ComponentChildren; // at the right of the title
  kind?: string;
  children: ComponentChildren;
}

export function Card({ title, side, kind = "", children }: CardProps) {
  return (
    <section class={`card ${kind}`}>
      <header>
        <h2>{title}</h2>
        {side}
      </header>
      {children}
    </section>
  );
}

export function Fact({ name, children }: { name: string; children: ComponentChildren }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd>{children}</dd>
    </div>
  );
}

/** Takes what somebody has sent with a form, by the names of its fields. */
export function filled(event: SubmitEvent): Record<string, string> {
  event.preventDefault();
  const fields = [...new FormData(event.currentTarget as HTMLFormElement)];
  return Object.fromEntries(fields.map(([name, value]) => [name, String(value).trim()]));
}

export function Empty({ children }: { children: ComponentChildren }) {
  return <p class="empty">{children}</p>;
}

// --- keys --------------------------------------------------------------------------------------------------------

export function isTyping(event: KeyboardEvent): boolean {
  const on = event.target as HTMLElement;
  return on.matches("input:not([type=checkbox]), textarea, select") || event.ctrlKey || event.metaKey || event.altKey;
}

export function useKeys(keys: Record<string, () => void>): void {
  const latest = useRef(keys);
  latest.current = keys;
  useEffect(() => {
    const press = (event: KeyboardEvent) => {
      const does = latest.current[event.key];
      if (!does || isTyping(event) || event.defaultPrevented) return;
      if (event.key === "Enter" && (event.target as HTMLElement).matches("a, button, summary")) return;
      event.preventDefault();
      does();
    };
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
}
