import { get } from "./api";
import { counted, fullTime, number, span } from "./format";
import { Card, Details, Fact, Trouble, useAsked } from "./parts";
import { now, picture } from "./state";
import type { Node, Partition } from "./types";

const AGAIN_MS = 5000;
const LEASE_MS = 3000; // fills the bar: what is left of a lease right after a heartbeat, by default

/** A row of /v1/nodes. That of a node that does not answer has only `node`, `http` and `error`. */
interface Identity {
  node: string;
  http?: string;
  error?: string;
  host?: string;
  version?: string;
  build?: string;
  started?: string;
  coordinate_only?: boolean;
}

export function Nodes() {
  const asked = useAsked(() => get<{ nodes: Identity[] }>("v1/nodes"), "nodes", AGAIN_MS);
  const seen = picture.value;
  if (!seen) return <div class="loading" />;
  const identity = (name: string) => asked.value?.nodes.find((one) => one.node === name);
  const all = seen.nodes.length + seen.unreachable.length;
  const voting = seen.nodes.filter((node) => seen.voters.includes(node.node)).length;
  const spare = voting - (Math.floor(seen.voters.length / 2) + 1);
  const outlook =
    spare < 0
      ? "There is no quorum, so no task starts."
      : spare === 0
        ? `If ${all === 1 ? "it" : "another node"} fails, all work stops.`
        : `Work continues if ${counted(spare, "node")} fail${spare === 1 ? "s" : ""}.`;
  const next = seen.diskless ? "If it is gone, it leaves this list within seconds." : "If it crashed, its supervisor restarts it.";
  return (
    <>
      <h1>
        {seen.nodes.length} of {counted(all, "node")} up
      </h1>
      <p class="soft">
        {seen.diskless ? "These are containers without disks. Tasks run while one of them is up, and wait in PostgreSQL otherwise." : outlook}
        {all > seen.voters.length && ` This counts the voting nodes: ${seen.voters.join(", ")}. The others may all fail.`}
      </p>
      <Trouble text={asked.error} />
      {seen.unreachable.map((name) => {
        if (seen.faults?.[name]) return <Trouble key={name} text={`${name} answers with an error: ${seen.faults[name]}`} />;
        const why = identity(name)?.error;
        return <Trouble key={name} text={`${name} is unreachable${why ? ` (${why})` : ""}. ${next}`} />;
      })}
      <div class="machines">
        {seen.nodes.map((node) => (
          <Machine
            key={node.node}
            node={node}
            identity={identity(node.node)}
            partitions={seen.partitions.filter((one) => one.owner === node.node)}
          />
        ))}
      </div>
    </>
  );
}

function Machine({ node, identity, partitions }: { node: Node; identity: Identity | undefined; partitions: Partition[] }) {
  const { busy = 0, restarts = 0, ...kinds } = node.workers;
  const workers = Object.values(kinds).reduce((sum, count) => sum + count, 0);
  const { host, http, version, build, started } = identity ?? {};
  return (
    <Card kind="machine" title={node.node} side={<span class={node.role === "leader" ? "tag leads" : "tag"}>{node.role}</span>}>
      <dl>
        <Fact name="Host">
          {host} <span class="soft">{http ?? "–"}</span>
        </Fact>
        <Fact name="Version">
          <span title={build && `Build ${build}`}>{version ?? "–"}</span>
        </Fact>
        {node.code && <Fact name="Deployed code">{node.code}</Fact>}
        <Fact name="Uptime">
          {started ? <time title={`Since ${fullTime(started)}`}>{span(now.value - Date.parse(started))}</time> : "–"}
        </Fact>
        <Fact name="Accepts tasks">{node.takes_work && partitions.length ? "yes" : <span class="bad">no{node.takes_work && ", it has no partition"}</span>}</Fact>
        <Fact name="Running">{number(node.running)}</Fact>
        <Fact name="Processed since start">{number(node.tasks_settled)}</Fact>
        <Fact name="Workers">
          {identity?.coordinate_only ? <a class="link" href="#/workers">only remote ones</a> : `${busy} of ${workers} busy`}
          {restarts > 0 && <span class="soft"> · {counted(restarts, "restart")}</span>}
        </Fact>
      </dl>
      {node.notes.map((note) => (
        <Trouble key={note} text={note} />
      ))}
      <Details of="process, lease, partitions">
        <dl>
          <Fact name="Process ID">{node.pid}</Fact>
          <Fact name="Lease">
            <meter value={Math.min(1, node.lease_left_ms / LEASE_MS)} aria-label="Lease left" />{" "}
            {node.lease_left_ms > 0 ? span(node.lease_left_ms) : "expired"}
          </Fact>
          <Fact name="Ledger index">
            {number(node.applied_index)} <span class="soft">in term {node.term}</span>
          </Fact>
          <Fact name="Partitions">
            <span class="partitions">
              {partitions.map((one) => (
                <span key={one.partition} title={`${one.waiting} waiting, ${one.running} running`} class={one.waiting ? "some" : ""}>
                  {one.partition}
                </span>
              ))}
              {partitions.length === 0 && "none"}
            </span>
          </Fact>
        </dl>
      </Details>
    </Card>
  );
}
