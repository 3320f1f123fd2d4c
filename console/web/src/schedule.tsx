// One schedule: what it submits, and its last and next runs.
import { get, part, post } from "./api";
import { number, span } from "./format";
import { Act, Ago, At, Card, Empty, Fact, Id, Json, Missing, shownState, StateOf, Trouble, useAsked } from "./parts";
import { write } from "./query";
import { CATCH_UPS, OVERLAPS, ScheduleForm, Times, unlessTooOld } from "./schedule-form";
import { Steer } from "./schedules";
import { go, place, search, soon } from "./state";
import type { Gathered, Schedule, State } from "./types";

const AGAIN_MS = 3000;

interface Runs extends Gathered {
  last: { id: string; at: string; by_hand: boolean; state: State; state_name: string; error: string | null }[];
  next: string[];
}

/** The addresses are `schedule` for a new one, `schedule/NAME` and `schedule/NAME/edit`. */
export function SchedulePage({ name }: { name: string }) {
  return name ? <Known name={name} /> : <ScheduleForm now={null} />;
}

function Known({ name }: { name: string }) {
  const path = `v1/schedules/${part(name)}`;
  const isEdited = place.value.path[2] === "edit";
  const asked = useAsked(() => get<Schedule>(path), `${name} ${isEdited}`, AGAIN_MS);
  const one = asked.value;
  if (!one) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const isOurs = one.owner === "hand";
  if (isEdited && isOurs) return <ScheduleForm now={one} again={asked.again} />;
  const remove = () =>
    soon(`${name} will be deleted`, async () => {
      await unlessTooOld(post(`${path}/delete`, { revision: one.revision }));
      if (place.value.path[1] === name) go("schedules");
      return `${name} is deleted`;
    });
  return (
    <article class="task schedule">
      <header class="head">
        {one.paused && <StateOf state="paused" />}
        <h1>Schedule {name}</h1>
        <div class="acts">
          <Steer one={one} again={asked.again} />
          {isOurs && <Act onClick={() => go(`schedule/${part(name)}/edit`)}>Edit</Act>}
          {isOurs && (
            <Act kind="danger" onClick={remove} hint="Tasks that it has submitted still run.">
              Delete
            </Act>
          )}
        </div>
      </header>
      <dl class="facts">
        <Fact name="Schedule">
          <span class="mono">{one.schedule}</span> {one.tz ?? (one.schedule.startsWith("every ") ? "" : "UTC")}
        </Fact>
        <Fact name="Handler">
          <a class="link" href={`#/${search(write({ handler: one.handler }))}`}>
            {one.handler}
          </a>
        </Fact>
        <Fact name="Queue">{one.queue}</Fact>
        {one.ttr_ms > 0 && <Fact name="Time limit">{span(one.ttr_ms)}</Fact>}
        <Fact name="Missed runs">{CATCH_UPS[one.catch_up]}</Fact>
        {one.overlap === "skip" && <Fact name="If the last run has not ended">{OVERLAPS.skip}</Fact>}
        <Fact name="Runs">
          {number(one.fired)}
          {one.missed > 0 && `, ${number(one.missed)} missed`}
          {!!one.skipped && `, ${number(one.skipped)} skipped`}
        </Fact>
        {one.last_skipped && one.skipped_behind && (
          <Fact name="Last skipped">
            <Ago at={one.last_skipped} />, behind <Id id={one.skipped_behind} />
          </Fact>
        )}
        {isOurs && one.by && <Fact name="Last changed by">{one.by}</Fact>}
      </dl>
      {!isOurs && (
        <p class="soft">
          The application's code declares this schedule, so you can change or delete it only there. A pause lasts, also after a deployment.
        </p>
      )}
      <Trouble text={asked.error || one.error || ""} />
      <RunsOf one={one} />
      {isOurs && <Json title="Arguments" value={one.body} />}
    </article>
  );
}

function RunsOf({ one }: { one: Schedule }) {
  const asked = useAsked(() => unlessTooOld(get<Runs>(`v1/schedules/${part(one.name)}/runs`)), `${one.name} ${one.paused}`, AGAIN_MS);
  const runs = asked.value;
  if (!runs) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  return (
    <>
      <Missing of={runs} what="Runs" />
      <div class="runs">
        <Card title="Last runs">
          {runs.last.length ? (
            <table class="rows">
              <tbody>
                {runs.last.map((run) => (
                  <tr key={run.id} onClick={() => go(`task/${run.id}`)}>
                    <td>
                      <StateOf state={shownState(run)} />
                    </td>
                    <td>
                      <Id id={run.id} />
                      {run.by_hand && <span class="tag">by hand</span>}
                    </td>
                    <td class="wide error" title={run.error ?? undefined}>
                      {run.error}
                    </td>
                    <td class="right soft">
                      <At at={run.at} />
                    </td>
                  </tr>
                ))}
              </tbody>
            </table>
          ) : (
            <Empty>{one.fired && one.last ? <>Its last run was <Ago at={one.last} />, and is no longer recorded.</> : "It has not run yet."}</Empty>
          )}
        </Card>
        <Card title="Next runs">
          {runs.next.length ? <Times times={runs.next} tz={one.tz} /> : <Empty>{one.paused ? "None, while it is paused." : "None."}</Empty>}
        </Card>
      </div>
    </>
  );
}
