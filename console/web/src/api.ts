// Requests to the console's server. All URLs are relative, so the page also works below a path of a proxy.

/** A number in a task's arguments or result that JavaScript would write in another way, such as 152.0 or 2**63. */
export class Exact {
  constructor(readonly text: string) {}
}

export class Refusal extends Error {
  constructor(
    readonly status: number,
    message: string,
    readonly unknown = false,
    readonly field: string | null = null,
  ) {
    super(message);
  }
}

function keepExact(_: string, value: unknown, context?: { source?: string }): unknown {
  const isRounded = typeof value === "number" && context?.source !== undefined && String(value) !== context.source;
  return isRounded ? new Exact(context.source as string) : value;
}

/** The fields whose values come from the application, and are shown as they were written. */
const AS_WRITTEN = new Set(["body", "result", "arguments"]);

/** Turns each Exact outside of these fields into a number again, because the page computes with those. */
function withNumbers(value: unknown): unknown {
  if (value instanceof Exact) return Number(value.text);
  if (value === null || typeof value !== "object") return value;
  const fields = value as Record<string, unknown>;
  for (const name of Object.keys(fields)) if (!AS_WRITTEN.has(name)) fields[name] = withNumbers(fields[name]);
  return value;
}

async function ask<T>(path: string, options: RequestInit): Promise<T> {
  let answer: Response;
  try {
    answer = await fetch(path, options);
  } catch {
    throw new Refusal(0, "Cannot reach the console's server. Was it stopped?", options.method === "POST");
  }
  const text = await answer.text();
  let content: { error?: string; unknown?: boolean; field?: string | null };
  try {
    content = withNumbers(JSON.parse(text || "{}", keepExact as (key: string, value: unknown) => unknown)) as object;
  } catch {
    // For example, a proxy has sent its own error page.
    throw new Refusal(answer.status, `The server answered with HTTP ${answer.status}, and no JSON.`, options.method === "POST");
  }
  if (!answer.ok) throw new Refusal(answer.status, content.error ?? `HTTP ${answer.status}`, content.unknown === true, content.field);
  return content as T;
}

export function get<T>(path: string, query: Record<string, string | number | undefined> = {}): Promise<T> {
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== "");
  const params = new URLSearchParams(given.map(([name, value]) => [name, String(value)]));
  return ask<T>(given.length ? `${path}?${params}` : path, {});
}

export function post<T>(path: string, body: object = {}): Promise<T> {
  return postText(path, JSON.stringify(body));
}

export function postText<T>(path: string, body: string): Promise<T> {
  return ask<T>(path, {
    method: "POST",
    headers: { "Content-Type": "application/json", "X-Oncekeeper": "1" },
    body,
    keepalive: document.visibilityState === "hidden", // an act whose time to undo ends because the page is closed
  });
}

export const part = encodeURIComponent;
