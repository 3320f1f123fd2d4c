// Creates or changes a schedule. A node computes the preview, so it shows the times at which the schedule will fire.
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import { get, part, postText, Refusal } from "./api";
import { Act, Ago, json, Trouble, useAsked } from "./parts";
import { go, reason, tell } from "./state";
import type { Handler, Schedule } from "./types";

const TYPING_MS = 150;
export const CATCH_UPS = { latest: "run the latest", all: "run all", none: "skip them" };
export const OVERLAPS = { allow: "run anyway", skip: "skip this run" };
const FIELDS = ["name", "schedule", "tz", "handler", "body", "queue", "ttr_ms", "catch_up", "overlap"] as const;
type Name = (typeof FIELDS)[number];
type Typed = Record<Name, string>;
type Wrong = Partial<Record<Name | "other", string>>;

interface Preview {
  next: string[];
  warning: string | null;
}

/** During an upgrade, an old node knows neither the new routes nor `revision`. */
export async function unlessTooOld<T>(asked: Promise<T>): Promise<T> {
  try {
    return await asked;
  } catch (error) {
    const isOld = error instanceof Refusal && (error.status === 404 ? !error.field : error.status === 400 && error.field === "revision");
    throw isOld ? new Error("This needs a newer release on the nodes. Until then, use `oncekeeper schedule`.") : error;
  }
}

function wrongOf(error: unknown): Wrong {
  const field = error instanceof Refusal ? FIELDS.find((name) => name === error.field?.split(/[.[]/)[0]) : undefined;
  return field ? { [field]: reason(error).replace(new RegExp(`^${field}: `), "") } : { other: reason(error) };
}

function typedOf(one: Schedule | null): Typed {
  return {
    name: one?.name ?? "",
    schedule: one?.schedule ?? "",
    tz: one?.tz ?? "",
    handler: one?.handler ?? "",
    body: json(one?.body ?? {}),
    queue: one?.queue ?? "",
    ttr_ms: one?.ttr_ms ? String(one.ttr_ms / 1000) : "",
    catch_up: one?.catch_up ?? "latest",
    overlap: one?.overlap ?? "allow",
  };
}

/** Returns the mistakes that a node could not tell of, because they would spoil the request. */
function mistakes(typed: Typed): Wrong {
  const wrong: Wrong = {};
  if (/^\.*$/.test(typed.name.trim())) wrong.name = "Give it a name.";
  if (!typed.schedule.trim()) wrong.schedule = "Say when it runs.";
  if (!typed.handler) wrong.handler = "Choose a handler.";
  if (!/^\d*\.?\d+$|^$/.test(typed.ttr_ms.trim())) wrong.ttr_ms = "Give a number of seconds.";
  try {
    JSON.parse(typed.body.trim() || "{}");
  } catch (error) {
    wrong.body = `This is not valid JSON: ${reason(error)}`;
  }
  return wrong;
}

function usePreview(schedule: string, tz: string): { preview?: Preview; wrong?: Wrong } {
  const [seen, see] = useState({});
  useEffect(() => {
    if (!schedule) return see({});
    let isGone = false;
    const timer = setTimeout(async () => {
      const found = await unlessTooOld(get<Preview & { error: string | null; field: string | null }>("v1/schedule-times", { schedule, tz })).then(
        (preview) => (preview.error ? { wrong: wrongOf(new Refusal(400, preview.error, false, preview.field)) } : { preview }),
        (error) => ({ wrong: wrongOf(error) }),
      );
      if (!isGone) see(found);
    }, TYPING_MS);
    return () => {
      isGone = true;
      clearTimeout(timer);
    };
  }, [schedule, tz]);
  return seen;
}

/** `now`: the schedule as it is in the cluster at present; null for a new one. */
export function ScheduleForm({ now, again }: { now: Schedule | null; again?: () => void }) {
  const handlers = useAsked(() => get<{ handlers: Handler[] }>("v1/handlers"), "handlers").value?.handlers ?? [];
  const [opened, open] = useState(now);
  const [typed, type] = useState(typedOf(now));
  const [refused, refuse] = useState<Wrong>({});
  const [isSaving, setSaving] = useState(false);
  const { preview, wrong: previewed } = usePreview(typed.schedule.trim(), typed.tz.trim());
  const wrong = { ...previewed, ...refused };
  const isOvertaken = !isSaving && now?.revision !== opened?.revision;
  const queueOf = (handler: string) => handlers.find((one) => one.name === handler)?.queue;

  // On a small screen, the wrong field may be far from the button.
  useEffect(() => {
    const first = FIELDS.find((name) => refused[name]);
    if (first) document.getElementById(`schedule-${first}`)?.focus();
  }, [refused]);

  const field = (name: Name) => ({
    id: `schedule-${name}`,
    value: typed[name],
    "aria-invalid": Boolean(wrong[name]),
    "aria-describedby": `schedule-${name}-note`,
    onInput: (event: { currentTarget: { value: string } }) => {
      const { value } = event.currentTarget;
      // A queue that was only the former handler's own must not stay with the new handler.
      const follows = name === "handler" && typed.queue === queueOf(typed.handler);
      type((before) => ({ ...before, [name]: value, ...(follows && { queue: "" }) }));
      refuse({});
    },
  });
  const save = async () => {
    const found = mistakes(typed);
    refuse(found);
    if (Object.keys(found).length || isSaving) return;
    const name = typed.name.trim();
    const rest = JSON.stringify({
      schedule: typed.schedule.trim(),
      tz: typed.tz.trim(),
      handler: typed.handler,
      queue: typed.queue.trim() || null,
      ttr_ms: Math.ceil(Number(typed.ttr_ms) * 1000),
      catch_up: typed.catch_up,
      overlap: typed.overlap === "allow" ? undefined : typed.overlap, // older nodes refuse the field
      revision: opened?.revision,
    });
    setSaving(true);
    try {
      // The arguments go as they were typed, so no number is rounded.
      const body = `{"body":${typed.body.trim() || "{}"},${rest.slice(1)}`;
      await unlessTooOld(postText(`v1/schedules/${part(name)}/${opened ? "change" : "create"}`, body));
      tell(`${name} is saved`);
      go(`schedule/${part(name)}`);
    } catch (error) {
      setSaving(false);
      if (error instanceof Refusal && error.field === "revision" && again) again();
      refuse(wrongOf(error));
    }
  };
  const decide = (takesTheirs: boolean) => {
    open(now);
    refuse({});
    if (takesTheirs) type(typedOf(now));
  };
  const text = { autocomplete: "off", spellcheck: false };
  return (
    <section class="card form schedule-form">
      <header>
        <h1>{opened ? `Edit schedule ${opened.name}` : "New schedule"}</h1>
      </header>
      {!opened && (
        <Field name="name" label="Name" wrong={wrong}>
          <input {...field("name")} {...text} />
        </Field>
      )}
      <div class="pair">
        <Field name="schedule" label="When" wrong={wrong} hint={preview?.warning ?? "A cron line such as 0 9 * * mon-fri, or every 10m"}>
          <input {...field("schedule")} {...text} class="mono" />
        </Field>
        <Field name="tz" label="Time zone" wrong={wrong} hint="Only for a cron line">
          <input {...field("tz")} {...text} list="zones" placeholder="UTC" />
          <datalist id="zones">
            {Intl.supportedValuesOf("timeZone").map((zone) => (
              <option key={zone} value={zone} />
            ))}
          </datalist>
        </Field>
      </div>
      <div class="preview" role="status">
        <h2>Next runs</h2>
        {preview ? <Times times={preview.next} tz={typed.tz.trim()} /> : <p class="soft">They appear here as you type.</p>}
      </div>
      <Field name="handler" label="Handler" wrong={wrong}>
        <select {...field("handler")}>
          <option value="" disabled>
            Choose one
          </option>
          {[...new Set([...handlers.map((one) => one.name), ...(opened ? [opened.handler] : [])])].map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      </Field>
      <Field name="body" label="Arguments, as a JSON object" wrong={wrong}>
        <textarea {...field("body")} rows={5} spellcheck={false} />
      </Field>
      <div class="pair">
        <Field name="queue" label="Queue" wrong={wrong}>
          <input {...field("queue")} {...text} placeholder={queueOf(typed.handler) ?? "The handler's"} />
        </Field>
        <Field name="ttr_ms" label="Time limit, in seconds" wrong={wrong}>
          <input {...field("ttr_ms")} {...text} inputMode="decimal" placeholder="The handler's" />
        </Field>
        <Field name="catch_up" label="Missed runs" wrong={wrong}>
          <select {...field("catch_up")}>
            {Object.entries(CATCH_UPS).map(([value, said]) => (
              <option key={value} value={value}>
                {said}
              </option>
            ))}
          </select>
        </Field>
      </div>
      <Field name="overlap" label="If the last run has not ended" wrong={wrong}>
        <select {...field("overlap")}>
          {Object.entries(OVERLAPS).map(([value, said]) => (
            <option key={value} value={value}>
              {said}
            </option>
          ))}
        </select>
      </Field>
      {isOvertaken && now && opened ? <Overtaken before={opened} now={now} decide={decide} /> : <Trouble text={wrong.other ?? ""} />}
      <div class="acts">
        <Act kind="main" onClick={save} not={isOvertaken && "Somebody else has changed it. Choose which version to go on with."}>
          Save
        </Act>
        <a class="act" href={opened ? `#/schedule/${part(opened.name)}` : "#/schedules"}>
          Cancel
        </a>
      </div>
    </section>
  );
}

const SAID: Partial<Typed> = { tz: "time zone", body: "arguments", ttr_ms: "time limit", catch_up: "missed runs" };

function Overtaken({ before, now, decide }: { before: Schedule; now: Schedule; decide: (takesTheirs: boolean) => void }) {
  const [old, theirs] = [typedOf(before), typedOf(now)];
  return (
    <div class="trouble" role="alert">
      {now.by ?? "Somebody"} has changed this schedule since you opened it.
      <ul>
        {FIELDS.filter((name) => old[name] !== theirs[name]).map((name) => (
          <li key={name}>
            {SAID[name] ?? name}: <code>{theirs[name] || "the default"}</code>
          </li>
        ))}
      </ul>
      <button type="button" class="act" onClick={() => decide(true)}>
        Load their version
      </button>{" "}
      <button type="button" class="act" onClick={() => decide(false)}>
        Keep mine
      </button>
    </div>
  );
}

interface FieldProps {
  name: Name;
  label: string;
  wrong: Wrong;
  hint?: string;
  children: ComponentChildren;
}

function Field({ name, label, wrong, hint, children }: FieldProps) {
  return (
    <div class="field">
      <label for={`schedule-${name}`}>{label}</label>
      {children}
      <p id={`schedule-${name}-note`} class={wrong[name] ? "bad" : "soft"} aria-live="polite">
        {wrong[name] ?? hint}
      </p>
    </div>
  );
}

/** Shows the times in the schedule's own zone, so that they can be compared with its cron line. */
export function Times({ times, tz }: { times: string[]; tz: string | null }) {
  const parts = { weekday: "short", day: "numeric", month: "short", year: "numeric", hour: "2-digit", minute: "2-digit", timeZoneName: "short" } as const;
  const second = times.some((at) => Date.parse(at) % 60_000) ? "2-digit" : undefined;
  const format = (timeZone: string) => new Intl.DateTimeFormat("en-GB", { ...parts, second, timeZone });
  let shown = format("UTC");
  try {
    shown = format(tz || "UTC");
  } catch {
    // The browser does not know this zone. The text then says UTC.
  }
  return (
    <ol class="times">
      {times.map((at) => (
        <li key={at}>
          {shown.format(new Date(at))}
          <span class="soft">
            <Ago at={at} />
          </span>
        </li>
      ))}
    </ol>
  );
}
