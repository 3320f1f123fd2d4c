// The inbox of tasks that may have taken effect. Where only a person can know, the person rules here.
import { signal } from "@preact/signals";
import { useEffect, useRef, useState } from "preact/hooks";
import { get, post } from "./api";
import { number, span, tasks } from "./format";
import { TaskLogs } from "./logs";
import { Act, Id, json, Shape, Trouble, useAsked, useKeys } from "./parts";
import { me, place, reason, soon, tell } from "./state";
import { Body, getTask, Story } from "./task";
import type { Suspect, Task } from "./types";

const AGAIN_MS = 2000;
const PAGE = 500;
const CHECKED_MAX = 100;

interface Page {
  suspects: Suspect[];
  next: string | null;
  total: number;
  held: number;
}

/** Ruled here, and perhaps not yet carried out: they are out of the list, unless the ruling is taken back. */
const ruled = signal<Set<string>>(new Set());
const nameOf = (one: Suspect) => `${one.id}@${one.fence}`;

const LOST: Record<string, string> = {
  replaced: "was started anew",
  lapsed: "lost its contact",
  left: "was stopped",
  doubt: "lost its worker process",
};
const lost = (one: Suspect) => `${one.node} ${LOST[one.why] ?? one.why}`;

export function Suspects() {
  const asked = useAsked(() => get<Page>("v1/suspects", { limit: PAGE }), "suspects", AGAIN_MS);
  const [chosen, choose] = useState<string[]>([]);
  const page = asked.value;
  const open = page?.suspects.filter((one) => !ruled.value.has(nameOf(one))) ?? [];
  const held = open.filter((one) => one.held);
  const asking = open.filter((one) => !one.held);
  const named = place.value.query.get("id");
  const first = held.find((one) => one.id === named) ?? held[0];
  const picked = held.filter((one) => chosen.includes(nameOf(one)));
  const on = picked.length ? picked : first ? [first] : [];

  const step = (by: number) => {
    const at = on[0] ? held.indexOf(on[0]) : -1;
    const next = held[Math.min(held.length - 1, Math.max(0, at + by))];
    if (next) choose([nameOf(next)]);
  };
  useKeys({ j: () => step(1), k: () => step(-1) });
  if (!page) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  if (!open.length) {
    return (
      <section class="calm">
        <h1>
          <Shape of="executed" />
          No task is in doubt
        </h1>
        <p>A task comes here if its worker or node died while it ran, and only a person can tell whether it took effect.</p>
      </section>
    );
  }
  return (
    <>
      <Trouble text={asked.error} />
      <h1>{held.length ? `${tasks(held.length)} wait${held.length === 1 ? "s" : ""} for your word` : "Nothing waits for you"}</h1>
      <div class="inbox">
        <div class="card list">
          {groups(held).map(([name, members]) => (
            <section key={name}>
              <header>
                <div>
                  <strong>{members[0]?.handler ?? "Its message is gone"}</strong>
                  <span class="soft">{members[0] && lost(members[0])}</span>
                </div>
                {members.length > 1 && (
                  <button type="button" class="act quiet" onClick={() => choose(members.map(nameOf))}>
                    All {number(members.length)}
                  </button>
                )}
              </header>
              {members.map((one) => (
                <button
                  type="button"
                  key={nameOf(one)}
                  class="item"
                  aria-pressed={on.includes(one)}
                  onClick={(event) => {
                    const name = nameOf(one);
                    const isMore = event.ctrlKey || event.metaKey;
                    choose(isMore ? [...on.map(nameOf).filter((other) => other !== name), name] : [name]);
                  }}
                >
                  <Shape of="suspect" />
                  <Brief id={one.id} />
                  <span class="soft">{span(one.since_ms_ago)}</span>
                </button>
              ))}
            </section>
          ))}
          {asking.length > 0 && (
            <section>
              <header>
                <div>
                  <strong>{number(asking.length)} being looked into</strong>
                  <span class="soft">Journals and checks are asked. You need not do anything.</span>
                </div>
              </header>
            </section>
          )}
        </div>
        {on[0] && <Ruling on={on} key={on.map(nameOf).join()} />}
      </div>
    </>
  );
}

const BRIEF_CHARS = 60;
const briefs = new Map<string, Promise<string>>();

/** What people know a task by: the values of its body. Its id takes the place until they are there. */
function Brief({ id }: { id: string }) {
  const [text, setText] = useState("");
  useEffect(() => {
    const known = briefs.get(id) ?? getTask(id).then(inShort);
    briefs.set(id, known);
    known.then(setText, () => briefs.delete(id));
  }, [id]);
  return text ? <span class="brief">{text}</span> : <Id id={id} />;
}

function inShort({ body, body_left_out }: Task): string {
  if (body_left_out) return body_left_out.start.slice(0, BRIEF_CHARS);
  if (body === null || typeof body !== "object") return "";
  const values = Object.values(body).map((value) => (typeof value === "string" ? value : json(value)));
  return values.join(" · ").replace(/\s+/g, " ").slice(0, BRIEF_CHARS);
}

function groups(held: Suspect[]): [string, Suspect[]][] {
  const found = new Map<string, Suspect[]>();
  for (const one of held) {
    const name = `${one.handler} ${one.node} ${one.why}`;
    found.set(name, [...(found.get(name) ?? []), one]);
  }
  return [...found];
}

function Ruling({ on }: { on: Suspect[] }) {
  const box = useRef<HTMLInputElement>(null);
  const [isMissing, setMissing] = useState(false);
  const one = on[0] as Suspect;
  const claims = { ids: on.map((each) => each.id), fences: on.map((each) => each.fence) };
  const asked = useAsked(() => getTask(one.id), one.id);

  const rule = (verdict: "executed" | "not_executed") => {
    const why = box.current?.value.trim() ?? "";
    if (!why) {
      setMissing(true);
      box.current?.focus();
      return;
    }
    const names = on.map(nameOf);
    const put = (isRuled: boolean) => {
      const next = new Set(ruled.value);
      for (const name of names) isRuled ? next.add(name) : next.delete(name);
      ruled.value = next;
    };
    put(true);
    const many = on.length > 1;
    const text =
      verdict === "executed"
        ? `${tasks(on.length)} will count as executed, and never run again`
        : `${tasks(on.length)} will run again`;
    soon(
      text,
      async () => {
        const answer = await post<{ ruled: number }>("v1/suspects/rule", { ...claims, verdict, reason: why });
        const said = verdict === "executed" ? (many ? "count as executed" : "counts as executed") : "runs again";
        return `${tasks(answer.ruled)} ${many && said === "runs again" ? "run again" : said}`;
      },
      () => put(false),
    );
  };
  const [isAsking, setAsking] = useState(false);
  const check = async () => {
    if (isAsking) return;
    setAsking(true);
    try {
      const { ruled } = await post<{ ruled: number }>("v1/suspects/check", claims);
      tell(on.length > 1 ? `The check has decided ${number(ruled)} of ${tasks(on.length)}` : "The check has decided");
    } catch (error) {
      tell(reason(error), "failed");
    }
    setAsking(false);
  };
  const canCheck = on.every((each) => each.has_check) && on.length <= CHECKED_MAX;
  useKeys({ e: () => rule("executed"), n: () => rule("not_executed"), c: () => canCheck && void check() });

  return (
    <div class="card ruling">
      <header>
        <div>
          <h2>{on.length > 1 ? `Did these ${number(on.length)} take effect?` : "Did it take effect?"}</h2>
          <span class="soft">
            {one.handler} · <a href={`#/task/${one.id}`}>{on.length > 1 ? "the first of them" : "the whole task"}</a>
          </span>
        </div>
      </header>
      <label>
        How do you know?
        <input
          ref={box}
          type="text"
          maxLength={1000}
          placeholder={`It becomes a part of the task's story, with your name, ${me.value?.name}`}
          aria-invalid={isMissing}
          onInput={() => setMissing(false)}
        />
        {isMissing && <span class="bad">Say how you know: somebody may ask later.</span>}
      </label>
      <div class="verdicts">
        <Act onClick={() => rule("executed")} k="e">
          <Shape of="executed" />
          <b>It took effect</b>
          <span>It counts as executed, and never runs again</span>
        </Act>
        <Act onClick={() => rule("not_executed")} k="n">
          <Shape of="again" />
          <b>It did not</b>
          <span>It runs again, as attempt {one.attempt + 1}</span>
        </Act>
      </div>
      {canCheck && (
        <p class="ask">
          <Act kind="quiet" onClick={check} k="c" hint="If what it looks at is up again, it may know now">
            <Shape of="search" />
            {isAsking ? "The check is being asked" : "Ask the check again"}
          </Act>
          <span class="soft">{one.reason}</span>
        </p>
      )}
      <h3>Evidence</h3>
      <Trouble text={asked.error} />
      {asked.value && (
        <>
          <Story sentences={asked.value.story} />
          <TaskLogs id={one.id} />
          <Body task={asked.value} />
        </>
      )}
    </div>
  );
}
