import { post, part } from "./api";
import { ResolveAll, RetryAll } from "./bulk";
import { Pace } from "./charts";
import { counted, countOf, fromNow, number, span } from "./format";
import { NoteOn, useNotes } from "./notes";
import { Act, Card, Shape, wordFor } from "./parts";
import { write } from "./query";
import { Count, inUse, PauseOrResume, QueueName } from "./queues";
import { Sentence } from "./sentence";
import { act, go, me, now, picture, points, search, soon } from "./state";
import type { Need, Picture, State } from "./types";
import { workerCount } from "./workers";

const SHOWN: State[] = ["waiting", "running", "delayed", "suspect", "dead", "executed"];
const WAIT_MS = 10_000; // the oldest task has waited for longer than is usual
const PACE_MS = 120_000;
const PACE_MS_MIN = 15_000;
const MANY = 100; // of fewer tasks, nobody asks when they are gone
const MUST_ACT: Need["kind"][] = ["quorum", "partition", "suspects", "twice", "stuck"];
const SHAPE: Record<Need["kind"], string> = {
  quorum: "node",
  partition: "note",
  suspects: "suspect",
  twice: "suspect",
  stuck: "paused",
  outbox: "note",
  cause: "dead",
  dead: "dead",
  late: "delayed",
  schedule: "delayed",
  node: "node",
  note: "note",
  queue: "paused",
};

export function Overview() {
  const seen = picture.value;
  if (!seen) return <div class="loading" />;
  return (
    <>
      <Needs seen={seen} />
      <Numbers seen={seen} />
      <Pace now={rate() + outlook()} />
      <div class="columns">
        <Queues seen={seen} />
        <Machines seen={seen} />
      </div>
    </>
  );
}

function rate(): string {
  const last = points.value.slice(-5);
  if (!last.length) return "";
  const mean = last.reduce((sum, point) => sum + point[1], 0) / last.length;
  return `${mean >= 10 ? number(Math.round(mean)) : mean.toFixed(1)} now`;
}

/** When the tasks that wait will be gone, or that they become more, at the pace of the last two minutes. */
function outlook(): string {
  const end = points.value.at(-1);
  const first = end && points.value.find((point) => point[0] > end[0] - PACE_MS);
  if (!first || end[0] - first[0] < PACE_MS_MIN || end[2] < MANY) return "";
  const fewerEachMs = (first[2] - end[2]) / (end[0] - first[0]);
  if (fewerEachMs > 0) return ` · backlog clears in about ${span(end[2] / fewerEachMs)}`;
  const moreEachMinute = Math.round(-60_000 * fewerEachMs);
  return moreEachMinute > 0 ? ` · backlog grows by ${number(moreEachMinute)} per minute` : "";
}

function Numbers({ seen }: { seen: Picture }) {
  const waitingFor = [seen.paused && `${number(seen.paused)} paused`, seen.dependent && `${number(seen.dependent)} after other tasks`]
    .filter(Boolean)
    .join(", ");
  return (
    <section class="numbers">
      {SHOWN.map((state) => {
        const count = seen.tasks[state];
        return (
          <a key={state} href={`#/${search(write({ state }))}`} class={count ? state : "none"}>
            <b>{countOf(seen, state)}</b>
            <span>
              <Shape of={state} />
              {wordFor(state, count ?? 0)}
            </span>
            {state === "waiting" && waitingFor && <small>incl. {waitingFor}</small>}
          </a>
        );
      })}
    </section>
  );
}

function Needs({ seen }: { seen: Picture }) {
  const count = seen.needs.length;
  return (
    <section class={count ? "needs" : "needs calm"}>
      {count === 0 && seen.error ? (
        <h1>
          <Shape of="suspect" />
          The cluster's status is unknown
        </h1>
      ) : count ? (
        <h1>{count === 1 ? "One thing needs you" : `${count} things need you`}</h1>
      ) : (
        <h1>
          <Shape of="executed" />
          Nothing needs you
        </h1>
      )}
      {count > 0 && <NeedList needs={seen.needs} seen={seen} />}
      {seen.aside.length > 0 && (
        <details>
          <summary>{number(seen.aside.length)} snoozed</summary>
          <NeedList needs={seen.aside} seen={seen} isAside />
        </details>
      )}
    </section>
  );
}

function NeedList({ needs, seen, isAside = false }: { needs: Need[]; seen: Picture; isAside?: boolean }) {
  const notes = useNotes();
  return (
    <ul class="card">
      {needs.map((need) => (
        <li key={need.kind + need.title + need.search} class={need.kind}>
          <Shape of={SHAPE[need.kind]} />
          <div>
            <strong title={need.title}>{need.title}</strong>
            <span class="soft">
              <Sentence text={need.detail} />
            </span>
            {["cause", "suspects"].includes(need.kind) && <NoteOn cause={need.search} notes={notes} />}
          </div>
          <span class="since">{since(need, seen)}</span>
          <span class="acts">
            {help(need)}
            {!MUST_ACT.includes(need.kind) && <PutAside need={need} isAside={isAside} />}
          </span>
        </li>
      ))}
    </ul>
  );
}

function PutAside({ need, isAside }: { need: Need; isAside: boolean }) {
  const { kind, title, search } = need;
  const body = { kind, title, search, aside: !isAside };
  const said = isAside ? "It is back in the list" : "Snoozed until it gets worse or happens again";
  return (
    <Act
      hint={isAside ? "Shows it in the list again" : "Hides it for everybody, until it gets worse or happens again"}
      onClick={() => act("v1/needs", said, body)}
    >
      {isAside ? "Unsnooze" : "Snooze"}
    </Act>
  );
}

function since(need: Need, seen: Picture): string {
  if (need.since === null) return "";
  void now.value;
  return fromNow(typeof need.since === "number" ? seen.at_ms - need.since : need.since);
}

function Go({ to, kind = "", children = "View" }: { to: string; kind?: string; children?: string }) {
  return (
    <button type="button" class={`act ${kind}`} onClick={() => go(to)}>
      {children}
    </button>
  );
}

function help(need: Need) {
  switch (need.kind) {
    case "suspects":
      if (!need.search) return <Go to="suspects" kind="main">Resolve</Go>;
      if (need.count === 1) return <Go to={`suspects?cause=${need.search}`} kind="main">Resolve</Go>;
      return (
        <>
          <Go to={`suspects?cause=${need.search}`} />
          <ResolveAll cause={need.search} kind="main" />
        </>
      );
    case "cause":
    case "dead": {
      const line = write({ state: "dead", cause: need.search });
      return (
        <>
          <Go to={search(line)} />
          {need.search ? (
            <RetryAll line={line} title={need.title.replace(/^.*?: /, "")} />
          ) : (
            need.count === picture.value?.tasks.dead && <RetryAll line={line} title="All dead letters" />
          )}
        </>
      );
    }
    case "twice":
    case "stuck":
    case "schedule":
      return <Go to={`task/${need.search}`} />;
    case "outbox":
      return null;
    case "late":
      return <Go to={search(write({ state: "waiting", queue: need.search }))} />;
    case "queue":
      return (
        <Act onClick={() => act(`v1/queues/${part(need.search)}/resume`, `Queue ${need.search} is resumed`)}>
          Resume
        </Act>
      );
    case "partition":
      return (
        <Act
          kind="danger"
          not={me.value?.is_admin ? null : "Only an admin may accept that tasks are lost."}
          onClick={() =>
            soon(`Partition ${need.search} will continue without its deleted tasks`, async () => {
              await post("v1/partitions/skip", { partition: Number(need.search) });
              return `Partition ${need.search} continues`;
            })
          }
        >
          Accept the loss
        </Act>
      );
    default:
      return <Go to="nodes" />;
  }
}

function Queues({ seen }: { seen: Picture }) {
  return (
    <Card title="Queues" side={<a href="#/queues">Limits and handlers</a>}>
      <table>
        <tbody>
          {inUse(seen.queues).map((one) => (
            <tr key={one.queue}>
              <td>
                <QueueName queue={one} />
              </td>
              <td class={`right ${one.waiting ? "" : "soft"}`}>
                <Count queue={one} state="waiting" /> waiting
                {one.oldest_ms_ago !== null && one.oldest_ms_ago > WAIT_MS && (
                  <span class="soft">, oldest {span(one.oldest_ms_ago)}</span>
                )}
              </td>
              <td class={`right ${one.running ? "" : "soft"}`}>
                <Count queue={one} state="running" /> running
              </td>
              <td class="right">
                <PauseOrResume queue={one} />
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Card>
  );
}

function Machines({ seen }: { seen: Picture }) {
  const down = seen.unreachable.map((name) => ({ node: name, role: seen.faults?.[name] ? "failing" : "unreachable", isDown: true, running: 0 }));
  return (
    <Card title="Nodes" side={<a href="#/nodes">View all</a>}>
      <table>
        <tbody>
          {[...seen.nodes, ...down]
            .sort((a, b) => a.node.localeCompare(b.node))
            .map((one) => (
              <tr key={one.node}>
                <td>{one.node}</td>
                <td class={"isDown" in one ? "bad" : "soft"}>
                  {one.role}
                </td>
                <td class="right">{"isDown" in one ? "" : `${number(one.running)} running`}</td>
              </tr>
            ))}
          {seen.remote_workers && (
            <tr>
              <td colSpan={2}>
                <a href="#/workers">{counted(workerCount(seen.remote_workers), "remote worker")}</a>
              </td>
              <td class="right">{counted(seen.remote_workers.slots, "slot")}</td>
            </tr>
          )}
        </tbody>
      </table>
    </Card>
  );
}
