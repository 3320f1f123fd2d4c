// Why tasks failed: a thousand failures of one cause are one line.
import { get } from "./api";
import { CloseAll, ResolveAll, RetryAll } from "./bulk";
import { epoch, number } from "./format";
import { EditNote, NoteOn, type Notes, useNotes } from "./notes";
import { Ago, Empty, Missing, Shape, Trouble, useAsked } from "./parts";
import { write } from "./query";
import { go, place, search } from "./state";
import { type Column, Table } from "./table";
import type { Cause, Gathered } from "./types";

const AGAIN_MS = 3000;
const SPANS: [number, string][] = [
  [1, "This hour"],
  [24, "24 hours"],
  [168, "7 days"],
];
const HOURS = 24;
const SHOWN = 100;
const BARS = 24;
const COLUMNS: Column<Cause>[] = [
  { name: "Error", by: (one) => one.title },
  { name: "Over time", kind: "extra" },
  { name: "Failures", kind: "right", hint: "Failed attempts", by: (one) => one.failed },
  { name: "Last seen", kind: "right", by: (one) => epoch(one.last) },
  { name: "Dead letters", kind: "right", by: (one) => one.dead },
];

export function Errors() {
  const hours = Number(place.value.query.get("hours")) || HOURS;
  const ask = () => get<Gathered & { errors: Cause[] }>("v1/errors", { hours, limit: SHOWN });
  const asked = useAsked(ask, String(hours), AGAIN_MS);
  const notes = useNotes();
  const causes = asked.value?.errors;
  return (
    <>
      <header class="head">
        <h1>Errors by cause</h1>
        <div class="tabs acts">
          {SPANS.map(([length, name]) => (
            <button type="button" key={length} aria-pressed={hours === length} onClick={() => go(`errors?hours=${length}`, true)}>
              {name}
            </button>
          ))}
        </div>
      </header>
      <Trouble text={asked.error} />
      <Missing of={asked.value} what="Failures" />
      {!causes ? (
        !asked.error && <div class="loading" />
      ) : causes.length ? (
        <Table columns={COLUMNS} rows={causes} hasActs hasMore={causes.length === SHOWN}>
          {(cause) => <Row key={cause.cause} cause={cause} notes={notes} />}
        </Table>
      ) : (
        <Empty>No task has failed in this period.</Empty>
      )}
    </>
  );
}

function Row({ cause, notes }: { cause: Cause; notes: Notes }) {
  const line = write({ state: "dead", cause: cause.cause });
  const all = search(write({ cause: cause.cause }));
  return (
    <tr id={cause.cause} onClick={() => go(all)}>
      <td class="wide two">
        <a href={`#/${all}`} onClick={(event) => event.stopPropagation()} title={cause.title}>
          {cause.title}
        </a>
        {cause.example && cause.example !== cause.title && (
          <span class="soft" title={cause.example}>
            For example: {cause.example}
          </span>
        )}
        <span class="soft">
          {cause.handlers.join(", ")}
          {cause.place && !cause.handlers.includes(cause.place) && ` · in ${cause.place}`}
          {Boolean(cause.in_doubt) && ` · ${number(cause.in_doubt ?? 0)} in doubt`}
        </span>
        <NoteOn cause={cause.cause} notes={notes} />
      </td>
      <td class="extra">
        <Bars counts={cause.by_hour} />
      </td>
      <td class="right" data-name="failures">
        {number(cause.failed)}
      </td>
      <td class="right soft" data-name="last seen">
        <Ago at={cause.last} />
      </td>
      <td class="right" data-name="dead letters">
        {cause.dead ? (
          <span class="state dead">
            <Shape of="dead" />
            {number(cause.dead)}
            {cause.dead_more && "+"}
          </span>
        ) : (
          <span class="faint">–</span>
        )}
      </td>
      <td class="right acts">
        <EditNote cause={cause.cause} title={cause.title} notes={notes} />
        {Boolean(cause.in_doubt) && <ResolveAll cause={cause.cause} />}
        {cause.dead > 0 && <RetryAll line={line} title={cause.title} />}
        {cause.dead > 0 && <CloseAll line={line} title={cause.title} />}
      </td>
    </tr>
  );
}

function Bars({ counts }: { counts: number[] }) {
  const each = Math.ceil(counts.length / BARS);
  const sums: number[] = [];
  for (let end = counts.length; end > 0; end -= each) {
    sums.unshift(counts.slice(Math.max(0, end - each), end).reduce((sum, count) => sum + count, 0));
  }
  const top = Math.max(...sums, 1);
  return (
    <svg class="bars" viewBox={`0 0 ${BARS * 4} 20`} role="img" aria-label={`Most in one bar: ${number(top)}`}>
      {sums.map((sum, index) => {
        const height = sum ? Math.max(2, (sum / top) * 20) : 1;
        return (
          <rect key={index} class={sum ? "some" : ""} x={(BARS - sums.length + index) * 4} y={20 - height} width="3" height={height} />
        );
      })}
    </svg>
  );
}
