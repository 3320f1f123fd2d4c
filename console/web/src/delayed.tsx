// Tasks that wait for their time, the next one first.
import { useState } from "preact/hooks";
import { post } from "./api";
import { epoch, fromNow, shortId } from "./format";
import { Act, At, Empty, filled, Id, shownState, StateOf, Trouble, useAsked, WORDS } from "./parts";
import { getTasks } from "./query";
import { act, soon } from "./state";
import { type Column, Table } from "./table";
import { argumentsOf } from "./tasks";
import type { Row } from "./types";

const AGAIN_MS = 3000;
const SHOWN = 200;
const COLUMNS: Column<Row>[] = [
  { name: "Due", by: (row) => epoch(row.due) },
  { name: "State", by: (row) => WORDS[shownState(row)] },
  { name: "ID", by: (row) => row.id },
  { name: "Handler", by: (row) => row.handler },
  { name: "Arguments", kind: "wide", by: argumentsOf },
  { name: "Queue", by: (row) => row.queue },
];

export function Delayed() {
  const asked = useAsked(() => getTasks({ state: "delayed", limit: SHOWN }), "delayed", AGAIN_MS);
  const rows = asked.value?.tasks.filter((row) => row.due) ?? []; // the others wait for their next attempt
  const run = (row: Row) => {
    const body = { due: new Date().toISOString() };
    void act(`v1/tasks/${row.id}/reschedule`, "The task is due now", body).then(asked.again);
  };
  const [moved, setMoved] = useState("");
  const move = (row: Row, to: string) => {
    setMoved("");
    if (!to) return;
    const due = new Date(to).toISOString(); // the browser takes the text for local time
    void act(`v1/tasks/${row.id}/reschedule`, `The task is due ${fromNow(due)}`, { due }).then(asked.again);
  };
  const cancel = (row: Row) =>
    soon(`Task ${shortId(row.id)} will be cancelled`, async () => {
      await post(`v1/tasks/${row.id}/cancel`);
      asked.again();
      return "The task is cancelled";
    });
  return (
    <section>
      <h1>Delayed tasks</h1>
      <Trouble text={asked.error} />
      {asked.value && !rows.length ? (
        <Empty>There are no delayed tasks.</Empty>
      ) : (
        <Table columns={COLUMNS} rows={rows} hasActs hasMore={Boolean(asked.value?.next)}>
          {(row) => (
            <tr key={row.id}>
              <td>
                {row.due && fromNow(row.due)}{" "}
                <span class="soft">
                  · <At at={row.due} />
                </span>
              </td>
              <td>
                <StateOf state={shownState(row)} />
              </td>
              <td>
                <Id id={row.id} />
              </td>
              <td>{row.handler}</td>
              <td class="wide" title={row.arguments ?? undefined}>
                {argumentsOf(row)}
              </td>
              <td class="soft">{row.queue}</td>
              <td class="right acts">
                {moved === row.id ? (
                  <MoveTo row={row} move={move} />
                ) : (
                  <>
                    <Act onClick={() => setMoved(row.id)}>
                      Reschedule…
                    </Act>
                    <Act onClick={() => run(row)}>
                      Run now
                    </Act>
                    <Act onClick={() => cancel(row)}>
                      Cancel
                    </Act>
                  </>
                )}
              </td>
            </tr>
          )}
        </Table>
      )}
      {asked.value?.next && <p class="soft">These are the next {rows.length}. There may be more.</p>}
    </section>
  );
}

/** Asks for another time, in the browser's time zone. */
function MoveTo({ row, move }: { row: Row; move: (row: Row, to: string) => void }) {
  const due = new Date(row.due ?? Date.now());
  const local = new Date(due.getTime() - due.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
  const submit = (event: SubmitEvent) => move(row, filled(event).due ?? "");
  return (
    <form class="move" onSubmit={submit} onKeyDown={(event) => event.key === "Escape" && move(row, "")}>
      <input type="datetime-local" name="due" aria-label="When it should run, in local time" defaultValue={local} ref={(box) => box?.focus()} />
      <button type="submit" class="act">
        Save
      </button>
    </form>
  );
}
