// Tables that people can sort by a click or a key on the head of a column.
import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";
import { number } from "./format";

type Key = string | number | null | undefined;

export interface Column<T> {
  name: string;
  kind?: string; // its class
  hint?: string;
  by?: (row: T) => Key; // missing: it cannot be sorted
}

type Order = { name: string; direction: "ascending" | "descending" } | null;

export interface Sorting<T> {
  rows: T[];
  order: Order;
  turn: (column: Column<T>) => void;
}

const texts = new Intl.Collator("en", { numeric: true });
const isBlank = (key: Key) => key === null || key === undefined || key === "";

function sorted<T>(rows: T[], by: (row: T) => Key, sign: number): T[] {
  const keyed = rows.map((row): [Key, T] => [by(row), row]);
  keyed.sort(([a], [b]) => {
    if (isBlank(a) || isBlank(b)) return Number(isBlank(a)) - Number(isBlank(b)); // last in both directions
    return sign * (typeof a === "number" && typeof b === "number" ? a - b : texts.compare(String(a), String(b)));
  });
  return keyed.map(([, row]) => row);
}

/** Columns of numbers (class "right") begin with the largest. The third turn brings back the order of `rows`. */
export function useSorting<T>(rows: T[], columns: Column<T>[]): Sorting<T> {
  const [order, setOrder] = useState<Order>(null);
  const by = columns.find((column) => column.name === order?.name)?.by;
  const turn = ({ name, kind }: Column<T>) => {
    const [first, second] = kind?.includes("right") ? (["descending", "ascending"] as const) : (["ascending", "descending"] as const);
    setOrder(order?.name !== name ? { name, direction: first } : order.direction === first ? { name, direction: second } : null);
  };
  const shown = useMemo(() => (by ? sorted(rows, by, order?.direction === "ascending" ? 1 : -1) : rows), [rows, by, order]);
  return { rows: shown, order, turn };
}

export function Heads<T>({ columns, sorting }: { columns: Column<T>[]; sorting: Sorting<T> }) {
  const { order, turn } = sorting;
  return (
    <>
      {columns.map((column) => (
        <th
          key={column.name}
          scope="col"
          class={column.kind}
          title={column.hint}
          aria-sort={order?.name === column.name ? order.direction : undefined}
        >
          {column.by ? (
            <button type="button" class="sort" onClick={() => turn(column)}>
              {column.name}
            </button>
          ) : (
            column.name
          )}
        </th>
      ))}
    </>
  );
}

/** For a list of which the page has only a part. */
export function PartlySorted<T>({ sorting }: { sorting: Sorting<T> }) {
  if (!sorting.order) return null;
  return <p class="partly">Only the {number(sorting.rows.length)} rows that are loaded are sorted. There may be more.</p>;
}

interface TableProps<T> {
  columns: Column<T>[];
  rows: T[];
  hasActs?: boolean; // whether one more column has buttons
  hasMore?: boolean; // whether `rows` are only a part of the list
  children: (row: T) => ComponentChildren;
}

export function Table<T>({ columns, rows, hasActs, hasMore, children }: TableProps<T>) {
  const sorting = useSorting(rows, columns);
  return (
    <div class="card">
      {hasMore && <PartlySorted sorting={sorting} />}
      <table class="rows">
        <thead>
          <tr>
            <Heads columns={columns} sorting={sorting} />
            {hasActs && (
              <th scope="col">
                <span class="unseen">Actions</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>{sorting.rows.map((row) => children(row))}</tbody>
      </table>
    </div>
  );
}
