// Requests to `clusterctl ui`. The token of its link goes into a header, so that other pages cannot send such requests.

const KEY = "landbridge-token";
const RETRY_MILLIS = 1000;

/** Takes the token out of the address, where others could see it, and keeps it for reloads of this page. */
export function takeToken(): void {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) {
    localStorage.setItem(KEY, token);
    history.replaceState(null, "", location.pathname + location.search);
  }
}

export class Refused extends Error {}

async function request(path: string, signal: AbortSignal): Promise<Response> {
  const authorization = `Bearer ${localStorage.getItem(KEY) ?? ""}`;
  const response = await fetch(path, { signal, headers: { authorization }, cache: "no-store" });
  if (response.status === 401) throw new Refused(await response.text());
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  return response;
}

/** Yields one object for each line of the response. */
export async function* lines<T>(path: string, signal: AbortSignal): AsyncGenerator<T> {
  const response = await request(path, signal);
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  while (reader) {
    const { done, value } = await reader.read();
    if (done) return;
    const complete = (rest + value).split("\n");
    rest = complete.pop() ?? "";
    for (const line of complete) if (line) yield JSON.parse(line) as T;
  }
}

export async function getAll<T>(path: string, signal: AbortSignal): Promise<T[]> {
  const all: T[] = [];
  for await (const line of lines<T>(path, signal)) all.push(line);
  return all;
}

export type Connection = "connecting" | "live" | "lost" | "refused";

/** Calls `receive` for each message until `signal`. Connects again after a failure, but not if the token is wrong. */
export async function follow<T>(
  path: string,
  signal: AbortSignal,
  receive: (message: T) => void,
  report: (connection: Connection) => void,
): Promise<void> {
  while (!signal.aborted) {
    try {
      for await (const message of lines<T>(path, signal)) {
        report("live");
        receive(message);
      }
    } catch (error) {
      if (error instanceof Refused) return report("refused");
    }
    if (signal.aborted) return;
    report("lost");
    await new Promise((resolve) => setTimeout(resolve, RETRY_MILLIS));
  }
}
