// Requests to the console's server. All URLs are relative, so the page also works below a path of a proxy.

/** A number that JavaScript would round. It is shown as it was written. */
export class Exact {
  constructor(readonly text: string) {}
}

export class Refusal extends Error {
  constructor(
    readonly status: number,
    message: string,
    readonly unknown = false,
  ) {
    super(message);
  }
}

function keepExact(_: string, value: unknown, context?: { source?: string }): unknown {
  const isRounded = typeof value === "number" && context?.source !== undefined && String(value) !== context.source;
  return isRounded ? new Exact(context.source as string) : value;
}

async function ask<T>(path: string, options: RequestInit): Promise<T> {
  let answer: Response;
  try {
    answer = await fetch(path, options);
  } catch {
    throw new Refusal(0, "The console does not answer. Was it stopped?", options.method === "POST");
  }
  const text = await answer.text();
  const content = JSON.parse(text || "{}", keepExact as (key: string, value: unknown) => unknown);
  if (!answer.ok) throw new Refusal(answer.status, content.error ?? answer.statusText, content.unknown === true);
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
