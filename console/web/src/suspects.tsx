// The inbox of tasks that may have taken effect. Where only a person can know, the person resolves them here.
import { signal } from "@preact/signals";
import { useEffect, useRef, useState } from "preact/hooks";
import { get, post } from "./api";
import { ResolveAll } from "./bulk";
import { number, shortId, span, tasks } from "./format";
import { TaskLogs } from "./logs";
import { Act, Id, json, Missing, Shape, Trouble, useAsked, useKeys } from "./parts";
import { me, place, reason, soon, tell } from "./state";
import { Body, Failure, getTask } from "./task";
import type { DoubtCause, Suspect, Task } from "./types";
import { ShortAnswer, Story } from "./why";

const AGAIN_MS = 2000;
const PAGE = 500;
const CHECKED_MAX = 100;

interface Page {
  suspects: Suspect[];
  next: string | null;
  total: number;
  held: number;
}

/** Resolved here, and perhaps not yet carried out: they are out of the list, unless the person undoes it. */
const resolved = signal<Set<string>>(new Set());
const nameOf = (one: Suspect) => `${one.id}@${one.fence}`;

/** The first tasks of a cause, or of all. A node looks only at some tasks for each answer, so it may take several. */
async function firstPage(cause: string): Promise<Page> {
  let page = await get<Page>("v1/suspects", { limit: PAGE, ...(cause && { cause }) });
  while (cause && page.next && !page.suspects.length) page = await get<Page>("v1/suspects", { limit: PAGE, cause, after: page.next });
  return page;
}

/** Adds the task that a person came for, if thousands of others stand before it. */
async function withTask(page: Page, id: string | null): Promise<Page> {
  if (!page.next || !id || !/^(\d+|k[0-9a-f]{32})$/.test(id) || page.suspects.some((one) => one.id === id)) return page;
  const isKeyed = id.startsWith("k");
  const before = BigInt(isKeyed ? `0x${id.slice(1)}` : id) - 1n;
  if (before < 1n) return page;
  const after = isKeyed ? `k${before.toString(16).padStart(32, "0")}` : String(before);
  const found = (await get<Page>("v1/suspects", { limit: 1, after })).suspects.filter((one) => one.id === id);
  return { ...page, suspects: [...found, ...page.suspects] };
}

export function Suspects() {
  const cause = place.value.query.get("cause") ?? "";
  const named = place.value.query.get("id");
  const asked = useAsked(async () => withTask(await firstPage(cause), named), `suspects ${cause} ${named}`, AGAIN_MS);
  // Nodes of earlier releases know no causes. Then the page has only the list.
  const causes = useAsked(() => get<{ causes: DoubtCause[] }>("v1/suspects/causes"), "causes", AGAIN_MS).value?.causes ?? [];
  const [chosen, choose] = useState<string[]>([]);
  const page = asked.value;
  const open = page?.suspects.filter((one) => !resolved.value.has(nameOf(one))) ?? [];
  const held = open.filter((one) => one.held);
  const asking = open.filter((one) => !one.held);
  // A person who came to resolve one task must not find another one in its place.
  const isAbsent = named && !held.some((one) => one.id === named) && ![...resolved.value].some((name) => name.startsWith(`${named}@`));
  const first = isAbsent ? undefined : (held.find((one) => one.id === named) ?? held[0]);
  const picked = held.filter((one) => chosen.includes(nameOf(one)));
  const on = picked.length ? picked : first ? [first] : [];

  const step = (by: number) => {
    const at = on[0] ? held.indexOf(on[0]) : -1;
    const next = held[Math.min(held.length - 1, Math.max(0, at + by))];
    if (next) choose([nameOf(next)]);
  };
  useKeys({ j: () => step(1), k: () => step(-1) });
  if (!page) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const all = cause ? (causes.find((one) => one.cause === cause)?.count ?? 0) : page.held;
  const unlisted = page.next ? Math.max(0, all - page.suspects.filter((one) => one.held).length) : 0;
  const isList = !cause && !unlisted && causes.every((one) => one.count === 1);
  const count = held.length + unlisted;
  if (!open.length && !page.next && !(cause && page.total)) {
    return (
      <section class="calm">
        <h1>
          <Shape of="executed" />
          No task is in doubt
        </h1>
        <p>A task is in doubt if nobody knows whether it took effect: its handler raised an error, or its worker or node was lost.</p>
      </section>
    );
  }
  return (
    <>
      <Trouble text={asked.error} />
      <h1>{count ? `${tasks(count)} in doubt need${count === 1 ? "s" : ""} your decision` : "No task needs your decision"}</h1>
      {!isList && causes.length > 0 && <Causes causes={causes} chosen={cause} />}
      {unlisted > 0 && <p class="soft">{number(unlisted)} of them are not listed yet. They appear when you have resolved these.</p>}
      {isAbsent && !on.length && (
        <p>
          Task <Id id={named} /> is not in this list. Its page tells its present state.
        </p>
      )}
      <div class="inbox">
        <div class="card list">
          {groups(held).map(([name, members]) => (
            <section key={name}>
              <header>
                <div>
                  <strong>{members[0]?.handler ?? "Unknown handler"}</strong>
                  <span class="soft">{titleOf(members, causes)}</span>
                </div>
                {members.length > 1 && (
                  <button type="button" class="act small" onClick={() => choose(members.map(nameOf))}>
                    Select all {number(members.length)}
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
                  <strong>{number(asking.length)} being resolved</strong>
                  <span class="soft">Oncekeeper is trying to resolve these by itself.</span>
                </div>
              </header>
            </section>
          )}
        </div>
        {on[0] && <Resolution on={on} key={on.map(nameOf).join()} />}
      </div>
    </>
  );
}

function Causes({ causes, chosen }: { causes: DoubtCause[]; chosen: string }) {
  return (
    <ul class="card causes">
      {causes.map((one) => (
        <li key={one.cause} aria-current={one.cause === chosen}>
          <div>
            <a class="link" href={`#/suspects?cause=${one.cause}`}>
              {one.title}
            </a>
            <span class="soft">{Object.keys(one.handlers).filter(Boolean).join(", ")}</span>
          </div>
          <span>{tasks(one.count)}</span>
          <ResolveAll cause={one.cause} />
        </li>
      ))}
    </ul>
  );
}

/** The error of these tasks. If they differ in it, the title of their cause. */
function titleOf(members: Suspect[], causes: DoubtCause[]): string {
  const first = members[0] as Suspect;
  const title = members.some((one) => one.doubt !== first.doubt) && causes.find((one) => one.cause === first.cause)?.title;
  return title || (first.doubt ?? `on node ${first.node}`);
}

const BRIEF_CHARS = 60;
const briefs = new Map<string, Promise<string>>();

/** What people know a task by: its arguments. Its id takes the place until they are there. */
function Brief({ id }: { id: string }) {
  const [text, setText] = useState("");
  const element = useRef<HTMLSpanElement>(null);
  useEffect(() => {
    // Each takes a request to all nodes, so only those are loaded that the person can see.
    const watcher = new IntersectionObserver((entries) => {
      if (!entries.some((entry) => entry.isIntersecting)) return;
      const known = briefs.get(id) ?? getTask(id).then(inShort);
      briefs.set(id, known);
      known.then(setText, () => briefs.delete(id));
    });
    if (element.current) watcher.observe(element.current);
    return () => watcher.disconnect();
  }, [id]);
  return (
    <span class="brief" ref={element}>
      {text || `Task ${shortId(id)}`}
    </span>
  );
}

function inShort({ body, body_left_out }: Task): string {
  if (body_left_out) return body_left_out.start.slice(0, BRIEF_CHARS);
  if (body === null || typeof body !== "object") return "";
  const values = Object.entries(body).map(([name, value]) => `${name}: ${typeof value === "string" ? value : json(value)}`);
  return values.join(", ").replace(/\s+/g, " ").slice(0, BRIEF_CHARS);
}

function groups(held: Suspect[]): [string, Suspect[]][] {
  const found = new Map<string, Suspect[]>();
  for (const one of held) {
    const name = `${one.handler} ${one.cause ?? one.doubt ?? one.node}`;
    if (!found.has(name)) found.set(name, []);
    found.get(name)?.push(one);
  }
  return [...found];
}

function Resolution({ on }: { on: Suspect[] }) {
  const box = useRef<HTMLInputElement>(null);
  const [isMissing, setMissing] = useState(false);
  const one = on[0] as Suspect;
  const claims = { ids: on.map((each) => each.id), fences: on.map((each) => each.fence) };
  const asked = useAsked(() => getTask(one.id), one.id, AGAIN_MS);
  const raised = asked.value?.attempts.find((each) => each.fence === one.fence && each.trace);

  const resolve = (verdict: "executed" | "not_executed") => {
    const why = box.current?.value.trim() ?? "";
    if (!why) {
      setMissing(true);
      box.current?.focus();
      return;
    }
    const put = (isRuled: boolean, some = on) => {
      const next = new Set(resolved.value);
      for (const name of some.map(nameOf)) isRuled ? next.add(name) : next.delete(name);
      resolved.value = next;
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
        type Answer = { ruled: number; outcomes: { id: string; outcome: string }[] };
        const answer = await post<Answer>("v1/suspects/rule", { ...claims, verdict, reason: why });
        const left = answer.outcomes.filter((one) => one.outcome !== "ruled");
        const ids = new Set(left.map((one) => one.id));
        put(false, on.filter((one) => ids.has(one.id)));
        if (left[0]) tell(`${tasks(left.length)} could not be resolved. Task ${left[0].id}: ${left[0].outcome}`, "failed");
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
      tell(on.length > 1 ? `The check has decided ${number(ruled)} of ${tasks(on.length)}` : ruled ? "The check has decided" : "The check still cannot tell");
    } catch (error) {
      tell(reason(error), "failed");
    }
    setAsking(false);
  };
  const canCheck = on.every((each) => each.has_check) && on.length <= CHECKED_MAX;
  useKeys({ e: () => resolve("executed"), n: () => resolve("not_executed"), c: () => canCheck && void check() });

  return (
    <div class="card ruling">
      <header>
        <div>
          <h2>{on.length > 1 ? `Did these ${tasks(on.length)} take effect?` : "Did this task take effect?"}</h2>
          <span class="soft">
            {on.length > 1 ? "Shown below is the first, task" : "Task"} <Id id={one.id} /> {one.handler && `· ${one.handler}`}
          </span>
        </div>
      </header>
      <Trouble text={asked.error} />
      {asked.value && (
        <>
          <Missing of={asked.value} what="Evidence" />
          <ShortAnswer task={asked.value} />
          <Body task={asked.value} />
          {raised && <Failure attempt={raised} />}
        </>
      )}
      <label>
        How do you know?
        <input
          ref={box}
          type="text"
          maxLength={1000}
          placeholder={`Your reason is saved with the task, under the name ${me.value?.name}`}
          aria-invalid={isMissing}
          onInput={() => setMissing(false)}
        />
        {isMissing && <span class="bad">Enter a reason first.</span>}
      </label>
      <div class="verdicts">
        <Act onClick={() => resolve("executed")} k="e">
          <Shape of="executed" />
          <b>It took effect</b>
          <span>It counts as executed, and never runs again</span>
        </Act>
        <Act onClick={() => resolve("not_executed")} k="n">
          <Shape of="again" />
          <b>It did not</b>
          <span>It runs again, as attempt {one.attempt + 1}</span>
        </Act>
      </div>
      {canCheck && (
        <p class="ask">
          <Act onClick={check} k="c" hint="Runs the handler's check. It may have an answer now.">
            <Shape of="search" />
            {isAsking ? "Checking…" : "Check again"}
          </Act>
          <span class="soft">{one.reason}</span>
        </p>
      )}
      <TaskLogs id={one.id} />
      {asked.value && <Story task={asked.value} />}
    </div>
  );
}
