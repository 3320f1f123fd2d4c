// The attempts of a task, with the one that is running now.
import { between, span } from "./format";
import { At, Card } from "./parts";
import { now } from "./state";
import type { Attempt, Task } from "./types";

const OUTCOMES: Record<Attempt["ending"], [word: string, kind: string]> = {
  done: ["executed", ""],
  retry: ["failed", "bad"],
  dead: ["failed for good", "bad"],
  doubt: ["in doubt", "doubt"],
  released: ["not started", ""],
  lapsed: ["ended, reported late", ""],
};

function length(from: string | null, to: string | null): string {
  const ms = between(from, to);
  return ms === null ? "–" : span(ms);
}

export function Attempts({ task }: { task: Task }) {
  // A node records an attempt only when it has ended.
  const isOpen = ["running", "suspect"].includes(task.state) && !task.attempts.some((one) => one.fence === task.fence);
  if (!task.attempts.length && !isOpen) return null;
  return (
    <Card title="Attempts">
      <table class="attempts">
        <thead>
          <tr>
            <th>No.</th>
            <th>Outcome</th>
            <th class="wide extra">Error</th>
            <th class="extra">{[task.node, ...task.attempts.map((one) => one.node)].some((name) => name?.includes("/")) ? "Where" : "Node"}</th>
            <th class="right" title="Since the task was submitted or due, or since the attempt before">
              Waited
            </th>
            <th class="right">Duration</th>
            <th class="right extra">Ended</th>
          </tr>
        </thead>
        <tbody>
          {task.attempts.map((one) => (
            <tr key={one.fence}>
              <td>{one.attempt}</td>
              <td class={OUTCOMES[one.ending][1]}>{OUTCOMES[one.ending][0]}</td>
              <td class="wide extra">
                {one.trace ? (
                  <details>
                    <summary>{one.error}</summary>
                    <pre>{one.trace}</pre>
                  </details>
                ) : (
                  one.error
                )}
              </td>
              <td class="extra">{one.node}</td>
              <td class="right">{one.waited_ms == null ? "–" : span(one.waited_ms)}</td>
              <td class="right">{length(one.started, one.ended)}</td>
              <td class="right extra">
                <At at={one.ended} />
              </td>
            </tr>
          ))}
          {isOpen && (
            <tr>
              <td>{task.attempt}</td>
              <td class={task.state === "running" ? "" : "doubt"}>{task.state === "running" ? "running" : "in doubt"}</td>
              <td class="wide extra" />
              <td class="extra">{task.node}</td>
              <td class="right">–</td>
              <td class="right">{task.running?.claimed ? `${span(now.value - Date.parse(task.running.claimed))} so far` : "–"}</td>
              <td class="right extra">–</td>
            </tr>
          )}
        </tbody>
      </table>
    </Card>
  );
}
