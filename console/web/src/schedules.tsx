import { get, part } from "./api";
import { epoch, number } from "./format";
import { Act, Ago, Empty, Trouble, useAsked } from "./parts";
import { write } from "./query";
import { act, go, search } from "./state";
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
  return (
    <section class="schedules">
      <header class="head">
        <h1>Schedules</h1>
        <div class="acts">
          <Act onClick={() => go("schedule")}>New schedule</Act>
        </div>
      </header>
      <Trouble text={asked.error} />
      {asked.value && !rows.length ? (
        <Empty>
          There are no schedules. Create one here, or in the code with <code>@app.task(schedule="0 9 * * *")</code>.
        </Empty>
      ) : (
        <Table columns={COLUMNS} rows={rows} hasActs>
          {(one) => (
            <tr key={one.name}>
              <td>
                <a class="link" href={`#/schedule/${part(one.name)}`}>
                  <strong>{one.name}</strong>
                </a>
                {one.owner === "code" && <span class="tag" title="Only the code can change or delete it">in code</span>}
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
                {!!one.skipped && <span class="doubt"> · {number(one.skipped)} skipped</span>}
              </td>
              <td class="right acts">
                <Steer one={one} again={asked.again} />
              </td>
            </tr>
          )}
        </Table>
      )}
    </section>
  );
}

/** What can be done to every schedule, also to one that the code declares. */
export function Steer({ one, again }: { one: Schedule; again: () => void }) {
  const ask = (verb: string, done: string) => () => void act(`v1/schedules/${part(one.name)}/${verb}`, done).then(again);
  return (
    <>
      <Act hint="Submits its task now, even if the last one has not ended. The schedule does not change." onClick={ask("fire", `A task of ${one.name} was submitted`)}>
        Run now
      </Act>
      <Act onClick={one.paused ? ask("resume", `${one.name} is resumed`) : ask("pause", `${one.name} is paused`)}>
        {one.paused ? "Resume" : "Pause"}
      </Act>
    </>
  );
}
