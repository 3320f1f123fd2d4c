// Who did what in the console.
import { get } from "./api";
import { number, tasks } from "./format";
import { At, Empty, Trouble, useAsked } from "./parts";
import { Sentence } from "./sentence";
import { type Column, Table } from "./table";
import type { Job } from "./types";

const AGAIN_MS = 2000;

interface Deed {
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
const action = (deed: Deed) => ACTIONS[deed.what] ?? deed.what;
const target = (deed: Deed) => deed.target.replace(/^suspect(s?)( \S+)?$/, "task$1$2 in doubt");
const JOB_STATES: Partial<Record<Job["state"], string>> = { looking: "searching", ready: "not confirmed" };
const COLUMNS: Column<Deed>[] = [
  { name: "Time", by: (deed) => deed.at_ms },
  { name: "User", by: (deed) => deed.who },
  { name: "Action", by: action },
  { name: "Target", by: target },
  { name: "Tasks", kind: "right", by: (deed) => deed.tasks },
  { name: "Outcome" },
];

export function Activity() {
  const asked = useAsked(() => get<{ jobs: Job[]; acts: Deed[] }>("v1/activity"), "activity", AGAIN_MS);
  if (!asked.value) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const jobs = new Map(asked.value.jobs.map((job) => [job.id, job]));
  return (
    <section>
      <h1>Recent activity in the console</h1>
      <Trouble text={asked.error} />
      {asked.value.acts.length ? (
        <Table columns={COLUMNS} rows={asked.value.acts}>
          {(deed) => (
            <tr key={`${deed.at_ms} ${deed.target}`}>
              <td class="soft">
                <At at={new Date(deed.at_ms).toISOString()} />
              </td>
              <td>{deed.who}</td>
              <td>{action(deed)}</td>
              <td class="wide">
                <Sentence text={target(deed)} />
              </td>
              <td class="right">{deed.tasks > 0 && number(deed.tasks)}</td>
              <td>{deed.job ? <Progress id={deed.job} job={jobs.get(deed.job)} /> : deed.outcome || "done"}</td>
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
