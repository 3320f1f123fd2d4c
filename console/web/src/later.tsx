import { useState } from "preact/hooks";
import { get, part, post } from "./api";
import { fromNow, number, time } from "./format";
import { Act, Ago, At, Empty, filled, Id, Table, Trouble, useAsked } from "./parts";
import { act, soon } from "./state";
import type { Page, Row, Schedule } from "./types";

const AGAIN_MS = 3000;
const SHOWN = 200;

export function Later() {
  return (
    <>
      <Schedules />
      <Delayed />
    </>
  );
}

function Schedules() {
  const asked = useAsked(() => get<{ schedules: Schedule[] }>("v1/schedules"), "schedules", AGAIN_MS);
  const rows = asked.value?.schedules ?? [];
  const change = (done: Promise<boolean>) => void done.then(asked.again);
  return (
    <section>
      <h1>Schedules</h1>
      <Trouble text={asked.error} />
      {asked.value && !rows.length ? (
        <Empty>
          There are none. <code>oncekeeper schedule put</code> makes one, as does <code>@app.task(schedule="0 9 * * *")</code>.
        </Empty>
      ) : (
        <Table columns={{ Name: "", Fires: "", Handler: "", Last: "right", Next: "right", Fired: "right" }} hasActs>
          {rows.map((one) => (
            <tr key={one.name}>
              <td>
                <strong>{one.name}</strong>
                {one.owner === "code" && <span class="tag">in code</span>}
              </td>
              <td>
                <span class="mono">{one.schedule}</span> <span class="soft">{one.tz}</span>
                {one.error && <span class="bad"> {one.error}</span>}
              </td>
              <td>{one.handler}</td>
              <td class="right soft">{one.last ? <Ago at={one.last} /> : "never"}</td>
              <td class="right">{one.paused ? <span class="doubt">paused</span> : one.next && <Ago at={one.next} />}</td>
              <td class="right soft">
                {number(one.fired)}
                {one.missed > 0 && <span class="doubt"> · {number(one.missed)} missed</span>}
              </td>
              <td class="right acts">
                <Act
                  kind="quiet"
                  hint="Its task runs once more; its times stay as they are"
                  onClick={() => change(act(`v1/schedules/${part(one.name)}/fire`, `${one.name} has fired`))}
                >
                  Fire now
                </Act>
                <Act
                  kind="quiet"
                  onClick={() =>
                    change(
                      one.paused
                        ? act(`v1/schedules/${part(one.name)}/resume`, `${one.name} goes on`)
                        : act(`v1/schedules/${part(one.name)}/pause`, `${one.name} is paused`),
                    )
                  }
                >
                  {one.paused ? "Let it go on" : "Pause"}
                </Act>
              </td>
            </tr>
          ))}
        </Table>
      )}
    </section>
  );
}

function Delayed() {
  const asked = useAsked(() => get<Page>("v1/tasks", { state: "delayed", limit: SHOWN }), "delayed", AGAIN_MS);
  const rows = asked.value?.tasks.filter((row) => row.due) ?? []; // the others wait for their next attempt
  const run = (row: Row) => {
    const body = { due: new Date().toISOString() };
    void act(`v1/tasks/${row.id}/reschedule`, "It runs now", body).then(asked.again);
  };
  const [moved, setMoved] = useState("");
  const move = (row: Row, to: string) => {
    setMoved("");
    if (!to) return;
    const due = new Date(to).toISOString(); // the browser takes the text for local time
    void act(`v1/tasks/${row.id}/reschedule`, `It runs ${fromNow(due)}`, { due }).then(asked.again);
  };
  const cancel = (row: Row) =>
    soon(`${row.handler} of ${row.due ? time(row.due) : "later"} will be cancelled`, async () => {
      await post(`v1/tasks/${row.id}/cancel`);
      asked.again();
      return "It will never start";
    });
  return (
    <section>
      <h1>Delayed tasks</h1>
      <Trouble text={asked.error} />
      {asked.value && !rows.length ? (
        <Empty>No task waits for its time.</Empty>
      ) : (
        <Table columns={{ Due: "", At: "", Task: "", Handler: "", Queue: "" }} hasActs>
          {rows.map((row) => (
            <tr key={row.id}>
              <td>{row.due && fromNow(row.due)}</td>
              <td class="soft">
                <At at={row.due} />
              </td>
              <td>
                <a href={`#/task/${row.id}`}>
                  <Id id={row.id} />
                </a>
              </td>
              <td>{row.handler}</td>
              <td class="soft">{row.queue}</td>
              <td class="right acts">
                {moved === row.id ? (
                  <MoveTo row={row} move={move} />
                ) : (
                  <>
                    <Act kind="quiet" onClick={() => setMoved(row.id)}>
                      Move…
                    </Act>
                    <Act kind="quiet" onClick={() => run(row)}>
                      Run now
                    </Act>
                    <Act kind="quiet" onClick={() => cancel(row)}>
                      Cancel
                    </Act>
                  </>
                )}
              </td>
            </tr>
          ))}
        </Table>
      )}
      {asked.value?.next && <p class="soft">These are the next {rows.length}; there are more.</p>}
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
        Move
      </button>
    </form>
  );
}
