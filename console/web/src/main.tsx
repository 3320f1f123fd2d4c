import "./console.css";
import { type JSX, render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { time } from "./format";
import { Activity } from "./activity";
import { Search } from "./box";
import { Bulk } from "./bulk";
import { Charts } from "./charts";
import { Delayed } from "./delayed";
import { Errors } from "./errors";
import { Jump } from "./jump";
import { Nodes } from "./nodes";
import { Overview } from "./overview";
import { filled, isTyping, Shape, Trouble } from "./parts";
import { People } from "./people";
import { Queues } from "./queues";
import { RunPage } from "./run";
import { Runs } from "./runs";
import { SchedulePage } from "./schedule";
import { Schedules } from "./schedules";
import * as shared from "./state";
import { Submit } from "./submit";
import { Suspects } from "./suspects";
import { TaskPage } from "./task";
import { Tasks } from "./tasks";
import { Workers } from "./workers";

const SCREENS = [
  { path: "", name: "Overview", key: "o", shape: "overview" },
  { path: "tasks", name: "Tasks", key: "t", shape: "waiting" },
  { path: "workflows", name: "Workflows", key: "f", shape: "flow" },
  { path: "errors", name: "Errors", key: "e", shape: "dead" },
  { path: "suspects", name: "In doubt", key: "s", shape: "suspect" },
  { path: "queues", name: "Queues", key: "q", shape: "queue" },
  { path: "charts", name: "Charts", key: "h", shape: "charts" },
  { path: "schedules", name: "Schedules", key: "l", shape: "delayed" },
  { path: "nodes", name: "Nodes", key: "n", shape: "node" },
  { path: "workers", name: "Workers", key: "w", shape: "worker", remote: true },
  { path: "activity", name: "Activity", key: "a", shape: "again" },
  { path: "people", name: "Access", key: "p", shape: "person", admin: true },
];

const screens = () =>
  SCREENS.filter((screen) => (!screen.admin || shared.me.value?.is_admin) && (!screen.remote || shared.picture.value?.remote_workers));

/** Pages that belong to a screen. */
const PARTS: Record<string, string> = { run: "workflows", task: "tasks", submit: "tasks", bulk: "activity", later: "schedules", schedule: "schedules" };

const KEYS = [
  ["/", "search tasks"],
  ["Ctrl K", "go to a page, queue, handler or task"],
  ["j k", "next row, previous row"],
  ["x", "select the row"],
  ["Enter", "open the row"],
  [".", "show new tasks"],
  ["e n c", "in doubt: it took effect, it did not, check again"],
  ["r c", "retry, cancel"],
  ["?", "show these shortcuts"],
];

function Mark() {
  return (
    <svg class="mark" viewBox="0 0 20 20" aria-hidden="true">
      <path d="M10 2a8 8 0 1 0 8 8" />
      <circle cx="10" cy="10" r="2.6" />
    </svg>
  );
}

function Navigation() {
  const here = shared.place.value.path[0];
  const held = shared.picture.value?.held ?? 0;
  return (
    <nav>
      <a class="brand" href="#/" aria-label="Oncekeeper, overview">
        <Mark />
        <span>Oncekeeper</span>
      </a>
      {screens().map((screen) => (
        <a
          key={screen.path}
          href={`#/${screen.path}`}
          class="screen"
          aria-current={(PARTS[here ?? ""] ?? here) === screen.path ? "page" : undefined}
          title={`g ${screen.key}`}
        >
          <Shape of={screen.shape} />
          <span>{screen.name}</span>
          {screen.path === "suspects" && held > 0 && <b class="badge">{held}</b>}
        </a>
      ))}
      <Settings />
    </nav>
  );
}

function Settings() {
  const { theme, clock, me } = shared;
  const themes: shared.Theme[] = ["system", "light", "dark"];
  const next = themes[(themes.indexOf(theme.value) + 1) % themes.length] as shared.Theme;
  return (
    <div class="settings">
      <button type="button" onClick={() => (theme.value = next)} title={`Switch to ${next}`}>
        Theme: {theme.value}
      </button>
      <button
        type="button"
        onClick={() => (clock.value = clock.value === "utc" ? "local" : "utc")}
        title="Switch between local time and UTC"
      >
        Time: {clock.value === "utc" ? "UTC" : "local"}
      </button>
      <button type="button" onClick={shared.signOut} title={me.value?.may_act ? "You may view and change" : "You have read-only access"}>
        Sign out ({me.value?.name})
      </button>
    </div>
  );
}

function Live() {
  const seen = shared.picture.value;
  const behind = seen ? Math.round((shared.now.value - seen.at_ms) / 1000) : 0;
  const [kind, text] = !shared.connected.value
    ? ["off", "not connected"]
    : seen?.error
      ? ["off", "no status"]
      : seen && !seen.fresh
        ? ["off", seen.diskless ? "no ledger" : "no quorum"]
        : behind > 5
          ? ["late", `${behind} s behind`]
          : ["on", "live"];
  return (
    <span class={`live ${kind}`} title={seen ? `As of ${time(seen.at_ms)}` : undefined}>
      {text}
    </span>
  );
}

/** What is wrong with the whole cluster stands on every page. */
function Strip() {
  const seen = shared.picture.value;
  if (!seen) return null;
  if (seen.error) return <Trouble text={`Cannot get the cluster's status: ${seen.error}. What you see may be out of date.`} />;
  const isToldBelow = shared.place.value.path[0] === "";
  if (!seen.fresh && !isToldBelow) return <Trouble text={`${shared.whyStale()}, so the console is read-only until it is back.`} />;
  return null;
}

function Toasts() {
  return (
    <div class="toasts" role="status">
      {shared.toasts.value.map((toast) => (
        <div key={toast.id} class={`toast ${toast.kind}`}>
          <span>{toast.text}</span>
          {toast.undo && (
            <button type="button" onClick={toast.undo}>
              Undo
            </button>
          )}
        </div>
      ))}
    </div>
  );
}

function Keys({ close }: { close: () => void }) {
  return (
    <div class="veil" onClick={close}>
      <section class="card keys" role="dialog" aria-label="Keyboard shortcuts">
        <dl>
          {[...KEYS, ...screens().map(({ key, name }) => [`g ${key}`, `go to ${name}`])].map(([key, does]) => (
            <div key={key}>
              <dt>
                <kbd>{key}</kbd>
              </dt>
              <dd>{does}</dd>
            </div>
          ))}
        </dl>
      </section>
    </div>
  );
}

function SchedulesAndDelayed() {
  return (
    <>
      <Schedules />
      <Delayed />
    </>
  );
}

const PAGES: Record<string, (id: string) => JSX.Element> = {
  "": () => <Overview />,
  tasks: () => <Tasks />,
  task: (id) => <TaskPage id={id} key={id} />,
  workflows: () => <Runs />,
  run: (id) => <RunPage id={id} key={id} />,
  submit: () => <Submit />,
  suspects: () => <Suspects />,
  queues: () => <Queues />,
  charts: () => <Charts />,
  errors: () => <Errors />,
  bulk: (id) => <Bulk id={id} key={id} />,
  activity: () => <Activity />,
  people: () => <People />,
  schedule: (name) => <SchedulePage name={name} key={name} />,
  schedules: () => <SchedulesAndDelayed />,
  later: () => <SchedulesAndDelayed />, // its address in earlier releases
  nodes: () => <Nodes />,
  workers: () => <Workers />,
};

function Screen() {
  const [first = "", second = ""] = shared.place.value.path;
  return Object.hasOwn(PAGES, first) ? PAGES[first]?.(second) : <Trouble text={`There is no page “${first}”.`} />;
}

async function signIn(event: SubmitEvent) {
  const key = filled(event).key ?? "";
  const form = event.currentTarget as HTMLFormElement;
  // Password managers keep the key under this name.
  (form.elements.namedItem("username") as HTMLInputElement).value = key.slice(0, Math.max(0, key.lastIndexOf(".")));
  await shared.signIn({ key });
}

function SignedOut() {
  return (
    <main class="signed-out">
      <Mark />
      <h1>Oncekeeper</h1>
      <p>{shared.signedOut.value}</p>
      {shared.provider.value && (
        <p>
          <a class="act main" href="sign-in" onClick={shared.comeBackHere}>
            Sign in with {shared.provider.value}
          </a>
        </p>
      )}
      <form onSubmit={signIn}>
        <input type="text" name="username" autocomplete="username" hidden />
        <input
          type="password"
          name="key"
          required
          aria-label="Access key"
          placeholder="Access key"
          autocomplete="current-password"
          ref={(box) => box?.focus()}
        />
        <button type="submit" class="act main">
          Sign in
        </button>
      </form>
      <p class="soft">
        No key? Run this command in the folder that has the cluster's data directory. It prints a sign-in link.
      </p>
      <pre>oncekeeper console</pre>
    </main>
  );
}

function Page() {
  const [isHelping, setHelping] = useState(false);
  const [isJumping, setJumping] = useState(false);
  useEffect(() => {
    let isGoing = false;
    const press = (event: KeyboardEvent) => {
      if ((event.ctrlKey || event.metaKey) && event.key === "k") {
        event.preventDefault();
        setJumping((before) => !before);
      }
      if (isTyping(event)) return;
      const screen = isGoing ? screens().find((one) => one.key === event.key) : undefined;
      isGoing = event.key === "g" && !isGoing;
      if (screen) shared.go(screen.path);
      else if (event.key === "/") document.getElementById("search")?.focus();
      else if (event.key === "?") setHelping((before) => !before);
      else if (event.key === "Escape") setHelping(false);
      else return;
      event.preventDefault();
    };
    addEventListener("keydown", press, true);
    return () => removeEventListener("keydown", press, true);
  }, []);
  if (!shared.me.value && shared.signedOut.value) return <SignedOut />;
  if (!shared.me.value) {
    return (
      <main class="signed-out">
        <Trouble text={shared.unclear.value} />
      </main>
    );
  }
  return (
    <>
      <Navigation />
      <div class="page">
        <header class="bar">
          <Search />
          <span class="app">{shared.app.value}</span>
          <Live />
        </header>
        <main>
          <Strip />
          <Screen />
        </main>
      </div>
      <Toasts />
      {isHelping && <Keys close={() => setHelping(false)} />}
      {isJumping && (
        <Jump
          screens={screens().map(({ name, path }) => ({ name, what: "page", to: path }))}
          close={() => setJumping(false)}
        />
      )}
    </>
  );
}

void shared.begin();
render(<Page />, document.body);
