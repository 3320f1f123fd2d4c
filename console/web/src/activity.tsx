// Who did what in the console.
import { get } from "./api";
import { number, tasks } from "./format";
import { At, Empty, Table, Trouble, useAsked } from "./parts";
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

export function Activity() {
  const asked = useAsked(() => get<{ jobs: Job[]; acts: Deed[] }>("v1/activity"), "activity", AGAIN_MS);
  if (!asked.value) return asked.error ? <Trouble text={asked.error} /> : <div class="loading" />;
  const jobs = new Map(asked.value.jobs.map((job) => [job.id, job]));
  return (
    <section>
      <h1>Who did what in the console</h1>
      <Trouble text={asked.error} />
      {asked.value.acts.length ? (
        <Table columns={{ When: "", Who: "", Did: "", To: "", Tasks: "right", Outcome: "" }}>
          {asked.value.acts.map((deed) => (
            <tr key={`${deed.at_ms} ${deed.target}`}>
              <td class="soft">
                <At at={new Date(deed.at_ms).toISOString()} />
              </td>
              <td>{deed.who}</td>
              <td>{deed.what}</td>
              <td class="wide">{deed.target}</td>
              <td class="right">{deed.tasks > 0 && number(deed.tasks)}</td>
              <td>{deed.job ? <Progress id={deed.job} job={jobs.get(deed.job)} /> : deed.outcome || "done"}</td>
            </tr>
          ))}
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
  const text = job.state === "running" ? `${number(job.handled)} of ${number(job.matches)}` : job.state;
  return (
    <a href={`#/bulk/${id}`}>
      {text}
      {refused > 0 && `, ${tasks(refused)} refused`}
    </a>
  );
}
