import { number, span } from "./format";
import { Card, DOES, Fact, Trouble } from "./parts";
import { picture } from "./state";
import type { Node, Partition } from "./types";

const LEASE_MS = 3000; // fills the bar: what is left of a lease right after a heartbeat, by default

export function Nodes() {
  const seen = picture.value;
  if (!seen) return <div class="loading" />;
  const all = seen.nodes.length + seen.unreachable.length;
  const voting = seen.nodes.filter((node) => seen.voters.includes(node.node)).length;
  const spare = voting - (Math.floor(seen.voters.length / 2) + 1);
  return (
    <>
      <h1>
        {seen.nodes.length} of {all} nodes work together
      </h1>
      <p class="soft">
        {spare < 0
          ? "Less than a majority: no task starts."
          : spare === 0
            ? "One more loss stops all work."
            : `${spare === 1 ? "One" : spare} may fail, and work goes on.`}
        {all > seen.voters.length && ` This counts ${seen.voters.join(", ")}. The others have no vote, and may all fail.`}
      </p>
      {seen.unreachable.map((name) => (
        <Trouble key={name} text={`${name} does not answer. If it was killed, its supervisor starts it again.`} />
      ))}
      <div class="machines">
        {seen.nodes.map((node) => (
          <Machine key={node.node} node={node} partitions={seen.partitions.filter((one) => one.owner === node.node)} />
        ))}
      </div>
    </>
  );
}

function Machine({ node, partitions }: { node: Node; partitions: Partition[] }) {
  const { busy = 0, restarts = 0, ...kinds } = node.workers;
  const workers = Object.values(kinds).reduce((sum, count) => sum + count, 0);
  const share = Math.min(1, node.lease_left_ms / LEASE_MS);
  return (
    <Card
      kind="machine"
      title={node.node}
      side={<span class={node.role === "leader" ? "tag leads" : "tag"}>{DOES[node.role] ?? "follows"}</span>}
    >
      <dl>
        <Fact name="takes work">{node.takes_work ? "yes" : <span class="bad">no</span>}</Fact>
        <Fact name="lease">
          <meter value={share} aria-label="Lease left" /> {node.lease_left_ms > 0 ? span(node.lease_left_ms) : "ended"}
        </Fact>
        <Fact name="running">{number(node.running)}</Fact>
        <Fact name="settled since its start">{number(node.tasks_settled)}</Fact>
        <Fact name="workers">
          {busy} of {workers} busy
          {restarts > 0 && <span class="soft"> · {number(restarts)} {restarts === 1 ? "restart" : "restarts"}</span>}
        </Fact>
        {node.code && <Fact name="code">{node.code}</Fact>}
        <Fact name="ledger">
          {number(node.applied_index)} <span class="soft">in term {node.term}</span>
        </Fact>
        <Fact name="process">{node.pid}</Fact>
        <Fact name="partitions">
          <span class="partitions">
            {partitions.map((one) => (
              <span key={one.partition} title={`${one.waiting} wait, ${one.running} run`} class={one.waiting ? "some" : ""}>
                {one.partition}
              </span>
            ))}
            {partitions.length === 0 && "none, so it gets no tasks"}
          </span>
        </Fact>
      </dl>
      {node.notes.map((note) => (
        <Trouble key={note} text={note} />
      ))}
    </Card>
  );
}
