import { Component, createRef } from "preact";
import { useCallback, useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { ForAll } from "./bulk";
import { CloseLetters } from "./close";
import { between, countOf, epoch, fromNow, fullTime, number, span, tasks, time } from "./format";
import { Act, Copy, Empty, Id, Missing, shownState, StateOf, Trouble, useAsked, useKeys, wordFor, WORDS } from "./parts";
import { command, getTasks, params, parse, stateOf, write } from "./query";
import { Sentence } from "./sentence";
import { go, many, picture, place, reason, search, soon } from "./state";
import { type Column, Heads, PartlySorted, useSorting } from "./table";
import { type Many, type Page, type Row, STATES } from "./types";
import { Views } from "./views";

const PAGE = 50;
const MORE = 250;
const IN_ORDER = 1000; // the oldest of so many tasks comes first, so all of them are loaded
const AGAIN_MS = 2000;
const REST = 50; // a search by text reads the whole log, so it is repeated only after this many times its duration
const LOOK_ON_MS = 300;

interface Shown {
  line: string;
  rows: Row[];
  next: string | null;
  searched?: string; // how far a search by text has looked
  gone: Set<string>; // rows that the search no longer finds: their state has changed
}

const NO_ROWS: Row[] = [];
const COLUMNS: Column<Row>[] = [
  { name: "State", by: (row) => WORDS[shownState(row)] },
  { name: "ID", by: (row) => row.id },
  { name: "Handler", by: (row) => row.handler },
  { name: "Arguments", kind: "wide arguments", by: argumentsOf },
  { name: "Key", kind: "key", by: (row) => row.key ?? null },
  { name: "Queue", kind: "extra", by: (row) => row.queue },
  { name: "Node", kind: "extra node", by: (row) => row.node },
  { name: "Attempt", kind: "extra right attempt", by: (row) => row.attempt },
  { name: "Error", kind: "wide error", by: (row) => row.error },
  { name: "Duration", kind: "right took", by: (row) => between(row.started, row.ended) },
  { name: "Time", kind: "right", hint: "When it ended, started, is due or was submitted", by: (row) => epoch(timeOf(row)) },
];

/** `{"order_id":4711,"to":"ida"}` becomes `order_id: 4711, to: "ida"`. The JSON may be cut off anywhere. */
export function argumentsOf(row: Row): string {
  const inner = (row.arguments ?? "").trim().replace(/^\{|\}$/g, "");
  return inner.replace(/"((?:[^"\\]|\\.)*)(?:"(\s*:\s*)?|$)|,\s*/g, (whole, name, colon) => (colon ? `${name}: ` : whole.startsWith(",") ? ", " : whole));
}

/** The classes that hide the columns in which no row has a value. */
function emptyColumns(rows: Row[]): string {
  const fields = { arguments: "arguments", key: "key", node: "node", attempt: "attempt", error: "error", took: "started" } as const;
  return Object.entries(fields)
    .flatMap(([name, field]) => (rows.some((row) => row[field] && row[field] !== "{}") ? [] : [`no-${name}`]))
    .join(" ");
}

export function Tasks() {
  const line = place.value.query.get("q") ?? "";
  const asked = useMemo(() => {
    try {
      return { query: params(parse(line)), error: "" };
    } catch (error) {
      return { query: null, error: reason(error) };
    }
  }, [line]);
  if (!asked.query) return <Trouble text={asked.error} />;
  // Only a search by text finds tasks in the order of the log.
  const isInOrder = Boolean(asked.query.text) && place.value.query.get("order") === "oldest";
  return (
    <>
      <States line={line} />
      <div class="under">
        <Views line={line} />
        <span class="acts">
          {asked.query.text && (
            <a class="act" href={`#/${search(line, !isInOrder)}`}>
              {isInOrder ? "Newest first" : "Oldest first"}
            </a>
          )}
          {line && <Copy text={command(line)} what="Copy as command" kind="" />}
          <ForAll line={line} />
        </span>
      </div>
      <List line={line} query={asked.query} isInOrder={isInOrder} key={`${isInOrder} ${line}`} />
    </>
  );
}

/** A page of the API ends after a number of tasks looked at, so it may have few that match. Then look on for a moment. */
async function find(query: Record<string, string>, wanted: number, after?: string | null): Promise<Page> {
  const began = performance.now();
  let page = await getTasks({ ...query, limit: wanted, after: after ?? undefined });
  const found = [...page.tasks];
  while (page.next && found.length < wanted && performance.now() - began < LOOK_ON_MS) {
    page = await getTasks({ ...query, limit: 4 * wanted, after: page.next });
    found.push(...page.tasks);
  }
  return { ...page, tasks: [...new Map(found.map((row) => [row.id, row])).values()] };
}

function States({ line }: { line: string }) {
  const words = parse(line);
  const chosen = stateOf(words);
  // The counts are those of the whole cluster. Beside a filter they would look like the number of its matches.
  const counts = write({ ...words, state: "" }) ? undefined : picture.value;
  return (
    <div class="tabs">
      <h1 class="unseen">Tasks</h1>
      <a href={`#/${search(write({ ...words, state: "" }))}`} aria-current={chosen ? undefined : "true"} title="The newest first">
        {words.text || words.key ? "all states" : "recent runs"}
      </a>
      {STATES.map((state) => (
        <a
          key={state}
          href={`#/${search(write({ ...words, state }))}`}
          aria-current={chosen === state ? "true" : undefined}
        >
          {wordFor(state, 2)} {counts && <span>{countOf(counts, state)}</span>}
        </a>
      ))}
      <a href="#/submit" class="new">
        New task
      </a>
    </div>
  );
}

function List({ line, query, isInOrder }: { line: string; query: Record<string, string>; isInOrder: boolean }) {
  const isText = Boolean(query.text || query.key);
  const firstWanted = isInOrder ? IN_ORDER : PAGE;
  const last = useRef<{ page: Page; until: number } | null>(null);
  const first = useAsked(
    async () => {
      const began = performance.now();
      if (last.current && began < last.current.until) return last.current.page;
      const page = await find(query, PAGE);
      if (isText) last.current = { page, until: began + REST * (performance.now() - began) };
      return page;
    },
    line,
    AGAIN_MS,
  );
  const [shown, show] = useState<Shown | null>(null);
  const [wanted, want] = useState(firstWanted);
  const [picked, pick] = useState<Set<string>>(new Set());
  const [cursor, moveTo] = useState(-1);
  const [trouble, setTrouble] = useState("");

  // Nothing moves under the pointer: rows that are shown change in place, and newer ones wait until the person asks for them.
  const fresh = first.value;
  useLayoutEffect(() => {
    if (!fresh) return;
    show((before) => {
      if (before && !before.rows.length && !fresh.tasks.length) return before; // it may have looked further
      if (!before?.rows.length) return { line, rows: fresh.tasks, next: fresh.next, searched: fresh.searched?.summary, gone: new Set() };
      const now = new Map(fresh.tasks.map((row) => [row.id, row]));
      const isWhole = fresh.next === null;
      const gone = new Set(isWhole ? before.rows.filter((row) => !now.has(row.id)).map((row) => row.id) : before.gone);
      return { ...before, rows: before.rows.map((row) => now.get(row.id) ?? row), gone };
    });
  }, [fresh]);

  const found = shown?.rows ?? NO_ROWS;
  const ordered = useMemo(() => (isInOrder ? [...found].reverse() : found), [found, isInOrder]);
  const sorting = useSorting(ordered, COLUMNS);
  const { rows } = sorting;
  const hidden = emptyColumns(rows);
  const table = useFixedColumns(rows.length > BLOCK, hidden);
  const known = new Set(rows.map((row) => row.id));
  const newer = fresh?.tasks.filter((row) => !known.has(row.id)).length ?? 0;
  const showNewer = () => {
    if (fresh) show({ line, rows: fresh.tasks, next: fresh.next, searched: fresh.searched?.summary, gone: new Set() });
    want(firstWanted);
    moveTo(-1);
  };

  // A node's page ends after some time, whatever it has found. So the search goes on until it has as many rows as are wanted.
  const after = shown?.next;
  const isSearching = Boolean(after) && rows.length < wanted;
  useEffect(() => {
    if (!isSearching) return;
    let isGone = false;
    find(query, Math.min(MORE, Math.max(PAGE, wanted - rows.length)), after).then(
      (page) => {
        if (isGone) return;
        const added = page.tasks.filter((row) => !known.has(row.id));
        show((before) => before && { ...before, rows: [...before.rows, ...added], next: page.next, searched: page.searched?.summary });
        setTrouble("");
      },
      (error) => {
        if (isGone) return;
        setTrouble(reason(error));
        want(0);
      },
    );
    return () => {
      isGone = true;
    };
  }, [isSearching, after]);
  const toggle = useCallback((id: string) => {
    pick((before) => {
      const now = new Set(before);
      if (!now.delete(id)) now.add(id);
      return now;
    });
  }, []);
  const step = (by: number) => {
    const to = Math.min(rows.length - 1, Math.max(0, cursor + by));
    moveTo(to);
    (document.activeElement as HTMLElement | null)?.blur(); // else Enter would press that link or button
    document.getElementById(`row-${rows[to]?.id}`)?.scrollIntoView({ block: "nearest" });
  };
  const on = rows[cursor];
  useKeys({
    j: () => step(1),
    k: () => step(-1),
    x: () => on && toggle(on.id),
    Enter: () => on && go(`task/${on.id}`),
    ".": showNewer,
    r: () => picked.size && retry(),
    c: () => picked.size && cancel(),
  });

  const bulk = (text: string, act: Many, done: [string, string]) => {
    const ids = [...picked];
    pick(new Set());
    soon(`${tasks(ids.length)} will ${text}`, () => many(ids, act, done));
  };
  const retry = () => bulk("run again", "retry", ["will run again", "will run again"]);
  const cancel = () => bulk("be cancelled", "cancel", ["is cancelled", "are cancelled"]);
  const chosen = rows.filter((row) => picked.has(row.id));
  const cannot = (fits: boolean, why: string) => (fits ? null : why);

  return (
    <>
      <Trouble text={first.error || trouble} />
      <Missing of={fresh} what="Tasks" />
      {picked.size > 0 && (
        <div class="picked">
          <b>{number(picked.size)} selected</b>
          <Act
            k="r"
            onClick={retry}
            not={cannot(
              chosen.every((row) => row.state === "dead" || row.state === "cancelled"),
              "Only dead letters and cancelled tasks can be retried.",
            )}
          >
            Retry
          </Act>
          <CloseLetters
            ids={[...picked]}
            not={cannot(
              chosen.every((row) => row.state === "dead"),
              "Only dead letters can be closed.",
            )}
            done={() => pick(new Set())}
          />
          <Act
            k="c"
            onClick={cancel}
            not={cannot(
              chosen.every((row) => row.state === "waiting" || row.state === "delayed"),
              "Only tasks that have not started can be cancelled.",
            )}
          >
            Cancel
          </Act>
          <button type="button" class="act" onClick={() => pick(new Set())}>
            Clear selection
          </button>
        </div>
      )}
      {newer > 0 && (
        <button type="button" class="newer" onClick={showNewer}>
          Show {newer === fresh?.tasks.length ? `${newer}+` : newer} new <kbd>.</kbd>
        </button>
      )}
      {shown && !rows.length ? (
        <Empty>
          {shown.next ? "No matching task was found so far." : query.state || isText ? "No task matches." : `No task that has run${line ? " matches" : " is recorded"}.`}
          {!query.state && !isText && " To see tasks that have not run yet, choose a state above."}
        </Empty>
      ) : !shown ? (
        !first.error && <div class="loading" />
      ) : (
        <section class="card">
          {shown.next && <PartlySorted sorting={sorting} />}
          {shown.next && isInOrder && <p class="partly">There may be older tasks than these.</p>}
          <table class={`rows ${hidden}`} ref={table}>
            <thead>
              <tr>
                <th>
                  <input
                    type="checkbox"
                    aria-label="Select all that are shown"
                    checked={rows.length > 0 && picked.size === rows.length}
                    onChange={() => pick(new Set(picked.size === rows.length ? [] : rows.map((row) => row.id)))}
                  />
                </th>
                <Heads columns={COLUMNS} sorting={sorting} />
              </tr>
            </thead>
            {blocks(rows).map((block) => (
              <Block
                key={block[0]?.id}
                rows={block}
                on={block.includes(on as Row) ? on : undefined}
                picked={picked}
                gone={shown.gone}
                toggle={toggle}
              />
            ))}
          </table>
        </section>
      )}
      {shown?.searched && (
        <p class="searched soft">
          <Sentence text={shown.searched} />{" "}
          {query.text && !query.error && (
            <a href={`#/${search(write({ ...parse(line), text: "", error: query.text.replaceAll('"', "") }))}`}>Search errors instead</a>
          )}
        </p>
      )}
      {shown?.next && (
        <button type="button" class="more" onClick={() => want(isSearching ? 0 : rows.length + MORE)}>
          {isSearching ? "Searching… Stop" : rows.length && !isText ? "Load more" : "Search further"}
        </button>
      )}
    </>
  );
}

const BLOCK = 100;
const NEAR = "1500px 0px";
const ROW_PX = 36;

function blocks(rows: Row[]): Row[][] {
  return Array.from({ length: Math.ceil(rows.length / BLOCK) }, (_, at) => rows.slice(at * BLOCK, (at + 1) * BLOCK));
}

/** Keeps the columns of a long table as wide as they are, whatever comes into view. That is also quicker to lay out. */
function useFixedColumns(isLong: boolean, hidden: string) {
  const table = useRef<HTMLTableElement>(null);
  useLayoutEffect(() => {
    if (!isLong) return;
    const fix = () => {
      const heads = [...(table.current?.tHead?.rows[0]?.cells ?? [])];
      const put = (layout: string, widths: number[]) => {
        if (table.current) table.current.style.tableLayout = layout;
        heads.forEach((head, at) => (head.style.width = widths.length ? `${widths[at]}px` : ""));
      };
      put("", []);
      put("fixed", heads.map((head) => head.offsetWidth));
    };
    fix();
    addEventListener("resize", fix);
    return () => removeEventListener("resize", fix);
  }, [isLong, hidden]);
  return table;
}

interface BlockProps {
  rows: Row[];
  on: Row | undefined; // where the cursor is
  picked: Set<string>;
  gone: Set<string>;
  toggle: (id: string) => void;
}

/** Some neighbouring rows. While they are far from what is seen, only their room is there: a list may have thousands. */
class Block extends Component<BlockProps, { isFar: boolean }> {
  override state = { isFar: false };
  private body = createRef<HTMLTableSectionElement>();
  private heightPx = 0;
  private watcher = new IntersectionObserver(
    (entries) => {
      const seen = entries.at(-1) as IntersectionObserverEntry;
      if (!this.state.isFar) this.heightPx = seen.boundingClientRect.height;
      this.setState({ isFar: !seen.isIntersecting });
    },
    { rootMargin: NEAR },
  );

  override componentDidMount() {
    if (this.body.current) this.watcher.observe(this.body.current);
  }

  override componentWillUnmount() {
    this.watcher.disconnect();
  }

  override shouldComponentUpdate(next: BlockProps, state: { isFar: boolean }): boolean {
    if (state.isFar !== this.state.isFar) return true;
    if (state.isFar) return false;
    const { rows, on, picked, gone } = this.props;
    const isSame = on === next.on && picked === next.picked && gone === next.gone;
    return !isSame || rows.length !== next.rows.length || rows.some((row, at) => row !== next.rows[at]);
  }

  override render({ rows, on, picked, gone, toggle }: BlockProps) {
    return (
      <tbody ref={this.body}>
        {this.state.isFar ? (
          <tr class="far" aria-hidden="true">
            <td colSpan={COLUMNS.length + 1} style={{ height: `${this.heightPx || rows.length * ROW_PX}px` }} />
          </tr>
        ) : (
          rows.map((row) => (
            <Line
              key={row.id}
              row={row}
              isOn={row === on}
              isPicked={picked.has(row.id)}
              isGone={gone.has(row.id)}
              toggle={toggle}
            />
          ))
        )}
      </tbody>
    );
  }
}

interface LineProps {
  row: Row;
  isOn: boolean;
  isPicked: boolean;
  isGone: boolean;
  toggle: (id: string) => void;
}

/** It is drawn again only if a property has changed. So a list of thousands can change every two seconds. */
class Line extends Component<LineProps> {
  override shouldComponentUpdate(next: LineProps): boolean {
    return (Object.keys(next) as (keyof LineProps)[]).some((name) => next[name] !== this.props[name]);
  }

  override render({ row, isOn, isPicked, isGone, toggle }: LineProps) {
    return (
      <tr
        id={`row-${row.id}`}
        class={`${isOn ? "cursor" : ""} ${isGone ? "gone" : ""}`}
        title={isGone ? "This task no longer matches the search" : undefined}
        onClick={() => go(`task/${row.id}`)}
      >
        <td onClick={(event) => event.stopPropagation()}>
          <input type="checkbox" aria-label={`Select ${row.id}`} checked={isPicked} onChange={() => toggle(row.id)} />
        </td>
        <td>
          <StateOf state={shownState(row)} />
        </td>
        <td>
          <Id id={row.id} />
        </td>
        <td>{row.handler ?? <span class="faint">–</span>}</td>
        <td class="wide arguments" title={row.arguments ?? undefined}>
          {argumentsOf(row)}
        </td>
        <td class="soft key" title={row.key ?? undefined}>
          {row.key}
        </td>
        <td class="extra soft">{row.queue}</td>
        <td class="extra soft node">{row.node}</td>
        <td class="extra soft right attempt">{row.attempt}</td>
        <td class="wide error" title={row.error ?? undefined}>
          {row.error && <Sentence text={row.error} of={row.id} />}
        </td>
        <td class="right soft took">{took(row)}</td>
        <td class="right soft when">
          <When row={row} />
        </td>
      </tr>
    );
  }
}

function took(row: Row): string {
  const ms = between(row.started, row.ended);
  return ms === null ? "" : span(ms);
}

function timeOf(row: Row): string | null {
  return row.state === "delayed" && row.due ? row.due : (row.ended ?? row.started ?? row.submitted ?? row.due);
}

function When({ row }: { row: Row }) {
  const at = timeOf(row);
  return at ? <time title={fullTime(at)}>{row.state === "delayed" && row.due ? fromNow(at) : time(at)}</time> : null;
}
