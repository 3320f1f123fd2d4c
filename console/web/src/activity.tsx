// Who did what in the console.
import { get } from "./api";
import { number, tasks } from "./format";
import { At, Empty, Trouble, useAsked } from "./parts";
import { Sentence } from "./sentence";
import { type Column, Table } from "./table";
import type { Job } from "./types";

const AGAIN_MS = 2000;

interface Entry {
  at_ms: number;
  who: string;
  what: string;
  target: string;
  tasks: number;
  outcome: string;
  job: number;
}

const ACTIONS: Record<string, string> = {
  rule: "resolve",
  fire: "run now",
  limits: "edit limits",
  "put aside": "snooze",
  "take back": "unsnooze",
};
const action = (entry: Entry) => ACTIONS[entry.what] ?? entry.what;
const target = (entry: Entry) => entry.target.replace(/^suspect(s?)( \S+)?$/, "task$1$2 in doubt").replace(/^late-effect (\S+)$/, "warning about task $1");
const JOB_STATES: Partial<Record<Job["state"], string>> = { looking: "searching", ready: "not confirmed" };
const COLUMNS: Column<Entry>[] = [
  { name: "Time", by: (entry) => entry.at_ms },
  { name: "User", by: (entry) => entry.who },
  { name: "Action", by: action },
  { name: "Target", by: target },
  { name: "Tasks", kind: "right", by: (entry) => entry.tasks },
  { name: "Outcome" },
];

export function Activity() {
  const asked = useAsked(() => get<{ jobs: Job[]; acts: Entry[] }>("v1/activity"), "activity", AGAIN_MS);
  if (!asked.value) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const jobs = new Map(asked.value.jobs.map((job) => [job.id, job]));
  return (
    <section>
      <h1>Recent activity in the console</h1>
      <Trouble text={asked.error} />
      {asked.value.acts.length ? (
        <Table columns={COLUMNS} rows={asked.value.acts}>
          {(entry) => (
            <tr key={`${entry.at_ms} ${entry.target}`}>
              <td class="soft">
                <At at={new Date(entry.at_ms).toISOString()} />
              </td>
              <td>{entry.who}</td>
              <td>{action(entry)}</td>
              <td class="wide">
                <Sentence text={target(entry)} />
              </td>
              <td class="right">{entry.tasks > 0 && number(entry.tasks)}</td>
              <td>{entry.job ? <Progress id={entry.job} job={jobs.get(entry.job)} /> : entry.outcome || "done"}</td>
            </tr>
          )}
        </Table>
      ) : (
        <Empty>Nobody has changed anything here yet.</Empty>
      )}
    </section>
  );
}

function Progress({ id, job }: { id: number; job: Job | undefined }) {
  if (!job) return <span class="faint">no longer kept</span>;
  const refused = job.handled - job.done;
  const text = job.state === "running" ? `${number(job.handled)} of ${number(job.matches)}` : (JOB_STATES[job.state] ?? job.state);
  return (
    <a href={`#/bulk/${id}`}>
      {text}
      {refused > 0 && `, ${tasks(refused)} refused`}
    </a>
  );
}
