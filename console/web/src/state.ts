// What all screens share: who is signed in, where we are, how the cluster is, and which acts are about to happen.
import { computed, effect, signal } from "@preact/signals";
import { get, post, Refusal } from "./api";
import type { Many, Me, Picture, Point } from "./types";

export const me = signal<Me | null>(null);
export const signedOut = signal("");
/** Why the server cannot say whether somebody is signed in. */
export const unclear = signal("");
/** Where people can sign in; empty: only by a link. */
export const provider = signal("");
export const app = signal("");
export const picture = signal<Picture | null>(null);
export const points = signal<Point[]>([]);
export const connected = signal(false);
export const now = signal(Date.now());
/** Why nothing can be changed now, for all buttons that would. */
export const cannotAct = computed(() => {
  if (!me.value?.may_act) return "You have read-only access.";
  return picture.value?.fresh === false ? `${whyStale()}, so nothing can be changed until it is back.` : "";
});

export function whyStale(): string {
  return picture.value?.diskless ? "The ledger in the database cannot be used" : "There is no quorum";
}

const POINTS_MAX = 120;

// The tab says how many things need a person.
effect(() => {
  const count = picture.value?.needs.length ?? 0;
  document.title = `${count ? `(${count}) ` : ""}Oncekeeper${app.value ? ` · ${app.value}` : ""}`;
});

// --- settings of this browser --------------------------------------------------------------------------------

export type Theme = "system" | "light" | "dark";
function kept<T extends string>(name: string, first: T) {
  const held = signal<T>((localStorage.getItem(`oncekeeper-${name}`) as T | null) ?? first);
  effect(() => localStorage.setItem(`oncekeeper-${name}`, held.value));
  return held;
}
export const theme = kept<Theme>("theme", "system");
export const clock = kept<"local" | "utc">("clock", "local");
effect(() => {
  document.documentElement.dataset.theme = theme.value;
});

// --- the address is the view ---------------------------------------------------------------------------------

export interface Place {
  path: string[];
  query: URLSearchParams;
}

function read(): Place {
  const [path = "", query = ""] = location.hash.replace(/^#\/?/, "").split("?", 2);
  return { path: path.split("/").map(decodeURIComponent), query: new URLSearchParams(query) };
}

export const place = signal<Place>(read());
addEventListener("hashchange", () => {
  place.value = read();
  if (place.value.path[0] === "login") void begin(); // a link that was opened in this tab loads no new page
});

export function go(to: string, replace = false): void {
  if (replace) {
    history.replaceState(null, "", `#/${to}`);
    place.value = read();
  } else location.hash = `#/${to}`;
}

export function search(line: string, isInOrder = false): string {
  return line ? `tasks?${new URLSearchParams({ q: line, ...(isInOrder && { order: "oldest" }) })}` : "tasks";
}

// --- acts that can be taken back for five seconds --------------------------------------------------------------

export interface Toast {
  id: number;
  text: string;
  kind: "coming" | "busy" | "done" | "failed";
  undo?: () => void;
}

const UNDO_MS = 5000;
const SHOWN_MS = 6000;
let toastId = 0;
export const toasts = signal<Toast[]>([]);
const coming = new Map<number, () => void>();

function put(toast: Toast): void {
  const others = toasts.value.filter((one) => one.id !== toast.id);
  toasts.value = [...others, toast];
}

function drop(id: number): void {
  toasts.value = toasts.value.filter((one) => one.id !== id);
}

export function tell(text: string, kind: Toast["kind"] = "done", id = ++toastId): number {
  put({ id, text, kind });
  if (kind !== "busy") setTimeout(() => drop(id), kind === "failed" ? 2 * SHOWN_MS : SHOWN_MS);
  return id;
}

/** Does `act` in five seconds, unless it is taken back. If the page is closed before, it does it then. */
export function soon(text: string, act: () => Promise<string>, undone: () => void = () => undefined): void {
  const id = ++toastId;
  const finish = async () => {
    if (!coming.delete(id)) return;
    clearTimeout(timer);
    put({ id, text, kind: "busy" });
    try {
      tell(await act(), "done", id);
    } catch (error) {
      undone();
      tell(reason(error), "failed", id);
    }
  };
  const timer = setTimeout(finish, UNDO_MS);
  coming.set(id, finish);
  const undo = () => {
    if (!coming.delete(id)) return;
    clearTimeout(timer);
    drop(id);
    undone();
  };
  put({ id, text, kind: "coming", undo });
}

addEventListener("pagehide", () => {
  for (const finish of [...coming.values()]) void finish();
});

export function reason(error: unknown): string {
  if (error instanceof Refusal && error.unknown) return `It is unknown whether this happened. ${error.message}`;
  return error instanceof Error ? error.message : String(error);
}

/** Does it at once, and says what came of it. `done` is empty if everybody can see it. */
export async function act(path: string, done: string, body: object = {}): Promise<boolean> {
  try {
    await post(path, body);
    if (done) tell(done);
    return true;
  } catch (error) {
    tell(reason(error), "failed");
    return false;
  }
}

const MANY_MAX = 1000; // tasks of one request

/** Lets these tasks run again, or cancels or closes them. Returns what came of it. */
export async function many(ids: string[], act: Many, said: [string, string], more: object = {}): Promise<string> {
  let done = 0;
  const refused: { error: string }[] = [];
  for (let at = 0; at < ids.length; at += MANY_MAX) {
    const body = { ids: ids.slice(at, at + MANY_MAX), ...more };
    const answer = await post<{ done: number; refused: { error: string }[] }>(`v1/tasks/${act}`, body);
    done += answer.done;
    refused.push(...answer.refused);
  }
  if (!done && refused[0]) throw new Error(refused[0].error);
  const text = done === 1 ? `1 task ${said[0]}` : `${done.toLocaleString("en")} tasks ${said[1]}`;
  return refused[0] ? `${text}; ${refused.length} were refused: ${refused[0].error}` : text;
}

// --- live ----------------------------------------------------------------------------------------------------

let source: EventSource | null = null;

/** A browser opens only six connections to a host, for all tabs together. So only a page that is seen keeps one. */
function open(): void {
  if (source || document.hidden || (signedOut.value && !me.value)) return;
  source = new EventSource("v1/stream");
  source.onopen = () => {
    connected.value = true;
  };
  source.onerror = () => {
    connected.value = false;
    // The browser tries again by itself, unless the server refused: then our session may have ended.
    if (source?.readyState === EventSource.CLOSED) {
      source = null;
      void whoAmI().then(() => setTimeout(open, 2000));
    }
  };
  source.addEventListener("points", (event) => {
    points.value = JSON.parse(event.data);
  });
  source.addEventListener("picture", (event) => {
    const seen: Picture = JSON.parse(event.data);
    picture.value = seen;
    if (seen.point) points.value = [...points.value, seen.point].slice(-POINTS_MAX);
  });
}

function close(): void {
  source?.close();
  source = null;
}

document.addEventListener("visibilitychange", () => (document.hidden ? close() : open()));

const BACK = "oncekeeper-back";

function enter(person: Me): void {
  const isNew = !me.value;
  picture.value ??= person.picture;
  me.value = person;
  const back = sessionStorage.getItem(BACK);
  sessionStorage.removeItem(BACK);
  if (back && !location.hash) location.replace(back);
  if (!isNew) return;
  open();
  void get<{ app: string }>("v1/handlers").then((found) => {
    app.value = found.app;
  });
}

/** The provider sends people back to the first page. From there they go on to where they were. */
export function comeBackHere(): void {
  sessionStorage.setItem(BACK, location.hash);
}

export async function whoAmI(): Promise<void> {
  try {
    enter(await get<Me>("v1/me"));
  } catch (error) {
    if (error instanceof Refusal && error.status === 401) {
      me.value = null;
      signedOut.value ||= error.message;
    } else unclear.value = reason(error);
  }
}

export async function begin(): Promise<void> {
  const first: Me | Pick<Me, "provider"> = JSON.parse(document.getElementById("first")?.textContent ?? "{}");
  provider.value = first.provider;
  if (place.value.path[0] === "login") {
    const link = place.value.path[1] ?? "";
    go("", true); // the link must not stay in the address or the history
    await signIn({ link });
  } else if (!me.value && "name" in first) enter(first); // the server has written the first answer into the page
  if (me.value) return;
  open(); // if no node answers, it tries again until one does
  await whoAmI();
}

export async function signIn(by: { link: string } | { key: string }): Promise<void> {
  try {
    enter(await post<Me>("v1/login", by));
  } catch (error) {
    signedOut.value = reason(error);
  }
}

export async function signOut(): Promise<void> {
  await post("v1/logout");
  close();
  signedOut.value = "You have signed out.";
  me.value = null;
}

setInterval(() => {
  if (!document.hidden) now.value = Date.now();
}, 1000);
