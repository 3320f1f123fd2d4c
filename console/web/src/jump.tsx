// Ctrl K: goes to any screen, queue or handler, or finds a task.
import { useState } from "preact/hooks";
import { get } from "./api";
import { useAsked } from "./parts";
import { target, write } from "./query";
import { go, picture, reason, search } from "./state";
import type { Handler } from "./types";

const SHOWN_MAX = 10;

export interface Goal {
  name: string;
  what: string;
  to?: string; // missing: where the typed text leads
}

export function Jump({ screens, close }: { screens: Goal[]; close: () => void }) {
  const [text, type] = useState("");
  const [at, moveTo] = useState(0);
  const [error, setError] = useState("");
  const handlers = useAsked(() => get<{ handlers: Handler[] }>("v1/handlers"), "").value?.handlers ?? [];
  const goals = [
    ...screens,
    { name: "New task", what: "page", to: "submit" },
    ...(picture.value?.queues ?? []).map(({ queue }) => ({ name: queue, what: "queue", to: search(write({ queue })) })),
    ...handlers.map(({ name }) => ({ name, what: "handler", to: search(write({ handler: name })) })),
  ];
  const words = text.toLowerCase().split(/\s+/);
  const found = goals.filter((goal) => words.every((word) => `${goal.name} ${goal.what}`.toLowerCase().includes(word)));
  const shown = found.slice(0, SHOWN_MAX);
  if (text.trim()) shown.push({ name: text, what: "find tasks" });
  const choose = async (goal?: Goal) => {
    if (!goal) return;
    try {
      go(goal.to ?? (await target(text)));
      close();
    } catch (trouble) {
      setError(reason(trouble));
    }
  };
  const press = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) moveTo((at + step + shown.length) % shown.length);
    else if (event.key === "Enter") void choose(shown[at]);
    else if (event.key === "Escape") close();
    else return;
    event.preventDefault();
  };
  return (
    <div class="veil" onClick={close}>
      <section class="card jump" role="dialog" aria-label="Go to" onClick={(event) => event.stopPropagation()}>
        <input
          type="text"
          role="combobox"
          aria-label="Go to a page, queue, handler or task"
          aria-expanded="true"
          aria-controls="goals"
          aria-activedescendant={`goal-${at}`}
          placeholder="A page, queue, handler, ID, key or argument"
          autocomplete="off"
          spellcheck={false}
          ref={(box) => box?.focus()}
          value={text}
          onInput={(event) => {
            type(event.currentTarget.value);
            moveTo(0);
          }}
          onKeyDown={press}
        />
        <ul id="goals" role="listbox" aria-label="Results">
          {shown.map((goal, index) => (
            <li
              key={`${goal.what} ${goal.name}`}
              id={`goal-${index}`}
              role="option"
              aria-selected={index === at}
              onClick={() => choose(goal)}
            >
              <span>{goal.name}</span> <span class="soft">{goal.what}</span>
            </li>
          ))}
        </ul>
        {error && <output class="trouble">{error}</output>}
      </section>
    </div>
  );
}
