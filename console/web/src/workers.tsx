// The remote workers. There may be two thousand, so the page draws only the first rows of those that match.
import { useState } from "preact/hooks";
import { get } from "./api";
import { counted, number, span } from "./format";
import { Empty, Trouble, useAsked } from "./parts";
import { type Column, Heads, useSorting } from "./table";
import type { WorkersSummary } from "./types";

const AGAIN_MS = 3000;
const ROWS = 100;
const VERSIONS_MAX = 8;

interface Worker {
  name: string;
  host: string;
  release: string;
  code: string;
  queues: string[];
  state: "working" | "draining" | "out of reach";
  running: number;
  slots: number;
  async_slots: number; // a part of `slots`
  since_ms_ago: number;
  gateway: string | null;
  lease_left_ms: number;
}

const queuesOf = (one: Worker) => one.queues.join(", ") || "all";

const COLUMNS: Column<Worker>[] = [
  { name: "Worker", by: (one) => one.name },
  { name: "State", by: (one) => one.state },
  { name: "Running", kind: "right", hint: "Its tasks, of its slots. Short tasks may wait there for a slot.", by: (one) => one.running },
  { name: "Queues", by: queuesOf },
  { name: "Code", hint: "A digest of the application's source", by: (one) => one.code },
  { name: "Release", kind: "extra", by: (one) => one.release },
  { name: "Node", kind: "extra", hint: "The node to which it is connected", by: (one) => one.gateway },
  { name: "Uptime", kind: "right", hint: "Since it got its lease", by: (one) => one.since_ms_ago },
];

export const workerCount = (all: WorkersSummary) => all.working + all.draining + all.out_of_reach;

export function Workers() {
  const asked = useAsked(() => get<{ workers: Worker[]; summary: WorkersSummary }>("v1/workers"), "workers", AGAIN_MS);
  const [filter, setFilter] = useState("");
  const [rowsMax, setRowsMax] = useState(ROWS);
  const words = filter.toLowerCase().split(/\s+/);
  const found = (asked.value?.workers ?? []).filter((one) => {
    const text = [one.name, one.state, queuesOf(one), one.code, one.release, one.gateway].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
  const sorting = useSorting(found, COLUMNS);
  if (!asked.value) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const { summary } = asked.value;
  const isMixed = summary.versions.length > 1;
  const newest = isMixed ? summary.versions[0] : undefined;
  return (
    <>
      <h1>{counted(workerCount(summary), "remote worker")}</h1>
      <Trouble text={asked.error} />
      {workerCount(summary) === 0 ? (
        <Empty>
          <p>
            No remote worker is connected. To start one: <code>oncekeeper worker APP</code>
          </p>
        </Empty>
      ) : (
        <>
          <p class="soft">
            {counted(summary.running, "running task")}, {counted(summary.slots, "slot")}.
            {summary.draining > 0 && ` ${number(summary.draining)} draining.`}
            {summary.out_of_reach > 0 && <span class="bad"> {number(summary.out_of_reach)} out of reach.</span>}
          </p>
          <div class="worker-filter">
            <input
              type="search"
              aria-label="Filter the workers"
              placeholder="Host, state, queue or code"
              value={filter}
              onInput={(event) => setFilter(event.currentTarget.value)}
            />
            {isMixed &&
              summary.versions.slice(0, VERSIONS_MAX).map((one) => (
                <button key={`${one.code} ${one.release}`} type="button" class="act" onClick={() => setFilter(`${one.code} ${one.release}`)}>
                  {one.code} on {number(one.workers)}
                  {one === newest && ", newest"}
                </button>
              ))}
          </div>
          <div class="card">
            <table class="rows">
              <thead>
                <tr>
                  <Heads columns={COLUMNS} sorting={sorting} />
                </tr>
              </thead>
              <tbody>
                {sorting.rows.slice(0, rowsMax).map((one) => (
                  <Row key={one.name} one={one} isOlder={!!newest && (one.code !== newest.code || one.release !== newest.release)} />
                ))}
              </tbody>
            </table>
          </div>
          {found.length === 0 && <p class="soft">No worker matches.</p>}
          {found.length > rowsMax && (
            <p class="soft">
              {number(rowsMax)} of {number(found.length)} are shown.{" "}
              <button type="button" class="act" onClick={() => setRowsMax(rowsMax + 2 * ROWS)}>
                Show more
              </button>
            </p>
          )}
        </>
      )}
    </>
  );
}

function Row({ one, isOlder }: { one: Worker; isOlder: boolean }) {
  return (
    <tr>
      <td title={one.name}>
        <strong>{one.host}</strong>
        <span class="soft">{one.name.slice(one.host.length, one.host.length + 7)}</span>
      </td>
      <td class={one.gateway ? "" : "bad"}>
        {one.state}
        {!one.gateway && (
          <span class="soft">, {one.lease_left_ms ? `lease ends in ${span(one.lease_left_ms)}` : "its tasks may still run"}</span>
        )}
      </td>
      <td class="right" data-name="running">
        {number(one.running)}
        {one.state === "working" && <span class="soft"> of {number(one.slots)}</span>}
        {one.async_slots > 0 && <span class="soft"> ({number(one.async_slots)} async)</span>}
      </td>
      <td data-name="queues">{queuesOf(one)}</td>
      <td data-name="code">
        {one.code}
        {isOlder && <span class="tag">older</span>}
      </td>
      <td class="extra soft">{one.release}</td>
      <td class="extra soft">{one.gateway ?? "–"}</td>
      <td class="right" data-name="uptime">
        {span(one.since_ms_ago)}
      </td>
    </tr>
  );
}
