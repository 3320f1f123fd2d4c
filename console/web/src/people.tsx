// Who may use the cluster with a key of their own, and what they may do. Only admins see it.
import { useState } from "preact/hooks";
import { get, part, post } from "./api";
import { fullTime, number } from "./format";
import { Act, Ago, Copy, Empty, filled, Table, Trouble, useAsked } from "./parts";
import { me, reason, soon, tell } from "./state";

const AGAIN_MS = 5000;
const ROLES: [string, string][] = [
  ["operate", "look and act"],
  ["view", "only look"],
  ["admin", "do everything, and let others in"],
  ["submit", "submit tasks (a program)"],
  ["pull", "fetch tasks and run them (a program)"],
  ["deploy", "deploy signed code (a program)"],
  ["metrics", "read metrics (a program)"],
];
const DAYS = [0, 1, 7, 30, 90, 365];

interface Row {
  name: string;
  role: string;
  by: string;
  expires: string | null;
  is_over: boolean;
  since_ms_ago: number;
}

export function People() {
  const asked = useAsked(() => get<{ access: Row[] }>("v1/access"), "people", AGAIN_MS);
  const [made, setMade] = useState<{ name: string; key: string } | null>(null);
  const rows = asked.value?.access;
  const add = async (event: SubmitEvent) => {
    const form = event.currentTarget as HTMLFormElement;
    const { name = "", role, days } = filled(event);
    try {
      setMade(await post(`v1/access/${part(name)}`, { role, days: Number(days) }));
      form.reset();
      asked.again();
    } catch (error) {
      tell(reason(error), "failed");
    }
  };
  const remove = (row: Row) =>
    soon(`${row.name} will have no access any more`, async () => {
      await post(`v1/access/${part(row.name)}/remove`);
      asked.again();
      return `${row.name} has no access any more`;
    });
  return (
    <>
      <h1>Who may use this cluster</h1>
      <Trouble text={asked.error} />
      {made && (
        <section class="card made" role="status">
          <header>
            <h2>Give {made.name} this key now. It is stored nowhere.</h2>
            <span class="acts">
              <Copy text={made.key} what="Copy key" />
              <button type="button" class="act quiet" onClick={() => setMade(null)}>
                Done
              </button>
            </span>
          </header>
          <pre>{made.key}</pre>
          <p class="soft">It opens this console, and programs take it as ONCEKEEPER_TOKEN.</p>
        </section>
      )}
      {!rows ? (
        !asked.error && <div class="loading" />
      ) : rows.length ? (
        <Table columns={{ Name: "", May: "", Since: "", Until: "" }} hasActs>
          {rows.map((row) => (
            <tr key={row.name} class="still">
              <td>
                <strong>{row.name}</strong>
              </td>
              <td>{ROLES.find(([role]) => role === row.role)?.[1] ?? row.role}</td>
              <td class="soft" data-name="since">
                <Ago at={Date.now() - row.since_ms_ago} />
                {row.by && `, by ${row.by}`}
              </td>
              <td class={row.is_over ? "bad" : "soft"} data-name="until">
                {row.expires ? <time title={fullTime(row.expires)}>{row.expires.slice(0, 10)}</time> : "no end"}
              </td>
              <td class="right acts">
                <Act kind="quiet" onClick={() => remove(row)}>
                  Remove
                </Act>
              </td>
            </tr>
          ))}
        </Table>
      ) : (
        <Empty>Nobody has a key yet. {me.value?.name} came by a link.</Empty>
      )}
      <form class="card limits people" onSubmit={add}>
        <label>
          Name
          <input name="name" required maxLength={200} pattern="[A-Za-z0-9_][A-Za-z0-9_.:\-]*" autocomplete="off" placeholder="ann" />
        </label>
        <label>
          May
          <select name="role">
            {ROLES.map(([role, text]) => (
              <option key={role} value={role}>
                {text}
              </option>
            ))}
          </select>
        </label>
        <label>
          For
          <select name="days">
            {DAYS.map((days) => (
              <option key={days} value={days}>
                {days ? `${number(days)} ${days === 1 ? "day" : "days"}` : "no end"}
              </option>
            ))}
          </select>
        </label>
        <button type="submit" class="act main">
          Make a key
        </button>
      </form>
    </>
  );
}
