import { get, part } from "./api";
import { epoch, number } from "./format";
import { Act, Ago, Empty, Trouble, useAsked } from "./parts";
import { write } from "./query";
import { act, search } from "./state";
import { type Column, Table } from "./table";
import type { Schedule } from "./types";

const AGAIN_MS = 3000;
const COLUMNS: Column<Schedule>[] = [
  { name: "Name", by: (one) => one.name },
  { name: "Schedule" },
  { name: "Handler", by: (one) => one.handler },
  { name: "Last run", kind: "right", by: (one) => epoch(one.last) },
  { name: "Next run", kind: "right", by: (one) => (one.paused ? null : epoch(one.next)) },
  { name: "Runs", kind: "right", by: (one) => one.fired },
];

export function Schedules() {
  const asked = useAsked(() => get<{ schedules: Schedule[] }>("v1/schedules"), "schedules", AGAIN_MS);
  const rows = asked.value?.schedules ?? [];
  const change = (done: Promise<boolean>) => void done.then(asked.again);
  return (
    <section>
      <h1>Schedules</h1>
      <Trouble text={asked.error} />
      {asked.value && !rows.length ? (
        <Empty>
          There are no schedules. Create one with <code>oncekeeper schedule put</code> or <code>@app.task(schedule="0 9 * * *")</code>.
        </Empty>
      ) : (
        <Table columns={COLUMNS} rows={rows} hasActs>
          {(one) => (
            <tr key={one.name}>
              <td>
                <strong>{one.name}</strong>
                {one.owner === "code" && <span class="tag">in code</span>}
              </td>
              <td>
                <span class="mono">{one.schedule}</span> <span class="soft">{one.tz}</span>
                {one.error && <span class="bad"> {one.error}</span>}
              </td>
              <td>
                <a href={`#/${search(write({ handler: one.handler }))}`}>{one.handler}</a>
              </td>
              <td class="right soft" data-name="last run">{one.last ? <Ago at={one.last} /> : "never"}</td>
              <td class="right" data-name="next run">{one.paused ? <span class="doubt">paused</span> : one.next && <Ago at={one.next} />}</td>
              <td class="right soft" data-name="runs">
                {number(one.fired)}
                {one.missed > 0 && <span class="doubt"> · {number(one.missed)} missed</span>}
              </td>
              <td class="right acts">
                <Act
                  hint="Submits its task now. The schedule does not change."
                  onClick={() => change(act(`v1/schedules/${part(one.name)}/fire`, `A task of ${one.name} was submitted`))}
                >
                  Run now
                </Act>
                <Act
                  onClick={() =>
                    change(
                      one.paused
                        ? act(`v1/schedules/${part(one.name)}/resume`, `${one.name} is resumed`)
                        : act(`v1/schedules/${part(one.name)}/pause`, `${one.name} is paused`),
                    )
                  }
                >
                  {one.paused ? "Resume" : "Pause"}
                </Act>
              </td>
            </tr>
          )}
        </Table>
      )}
    </section>
  );
}
