// Who may use the cluster with a key of their own, and what they may do. Only admins see it.
import { useState } from "preact/hooks";
import { get, part, post } from "./api";
import { counted, epoch, fullTime } from "./format";
import { Act, Ago, Copy, Empty, filled, Trouble, useAsked } from "./parts";
import { reason, soon, tell } from "./state";
import { type Column, Table } from "./table";

const AGAIN_MS = 5000;
const ROLES: [string, string][] = [
  ["operate", "view and change"],
  ["view", "view only"],
  ["admin", "everything, including access keys"],
  ["submit", "submit tasks (for programs)"],
  ["pull", "fetch tasks and run them (for programs)"],
  ["deploy", "deploy signed code (for programs)"],
  ["metrics", "read metrics (for programs)"],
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

const described = (role: string) => [role, ROLES.find(([name]) => name === role)?.[1]].filter(Boolean).join(": ");
const COLUMNS: Column<Row>[] = [
  { name: "Name", by: (row) => row.name },
  { name: "Role", by: (row) => row.role },
  { name: "Created", by: (row) => -row.since_ms_ago },
  { name: "Expires", by: (row) => epoch(row.expires) },
];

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
    soon(`The key of ${row.name} will be revoked`, async () => {
      await post(`v1/access/${part(row.name)}/remove`);
      asked.again();
      return `The key of ${row.name} is revoked`;
    });
  return (
    <>
      <h1>Access keys</h1>
      <Trouble text={asked.error} />
      {made && (
        <section class="card made" role="status">
          <header>
            <h2>Copy the key of {made.name} now. It will not be shown again.</h2>
            <span class="acts">
              <Copy text={made.key} what="Copy key" kind="" />
              <button type="button" class="act" onClick={() => setMade(null)}>
                Done
              </button>
            </span>
          </header>
          <pre>{made.key}</pre>
          <p class="soft">People sign in to the console with it. Programs read it from ONCEKEEPER_TOKEN.</p>
        </section>
      )}
      {!rows ? (
        !asked.error && <div class="loading" />
      ) : rows.length ? (
        <Table columns={COLUMNS} rows={rows} hasActs>
          {(row) => (
            <tr key={row.name}>
              <td>
                <strong>{row.name}</strong>
              </td>
              <td>{described(row.role)}</td>
              <td class="soft" data-name="created">
                <Ago at={Date.now() - row.since_ms_ago} />
                {row.by && `, by ${row.by}`}
              </td>
              <td class={row.is_over ? "bad" : "soft"} data-name="expires">
                {row.expires ? <time title={fullTime(row.expires)}>{row.expires.slice(0, 10)}</time> : "never"}
              </td>
              <td class="right acts">
                <Act onClick={() => remove(row)}>
                  Revoke
                </Act>
              </td>
            </tr>
          )}
        </Table>
      ) : (
        <Empty>There are no access keys yet.</Empty>
      )}
      <form class="card limits people" onSubmit={add}>
        <label>
          Name
          <input name="name" required maxLength={200} pattern="[A-Za-z0-9_][A-Za-z0-9_.:\-]*" autocomplete="off" placeholder="ann" />
        </label>
        <label>
          Role
          <select name="role">
            {ROLES.map(([role]) => (
              <option key={role} value={role}>
                {described(role)}
              </option>
            ))}
          </select>
        </label>
        <label>
          Expires
          <select name="days">
            {DAYS.map((days) => (
              <option key={days} value={days}>
                {days ? `in ${counted(days, "day")}` : "never"}
              </option>
            ))}
          </select>
        </label>
        <button type="submit" class="act main">
          Create key
        </button>
      </form>
    </>
  );
}
