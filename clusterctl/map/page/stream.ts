// This module sends requests to `clusterctl ui`. Each request carries the access token in a header, so that other web
// pages cannot forge requests.

const TOKEN_STORAGE_KEY = "landbridge-token";
const RETRY_MILLIS = 1000;

/** Moves the access token from the URL, where others could see it, to local storage, where it survives reloads. */
export function takeToken(): void {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token) {
    localStorage.setItem(TOKEN_STORAGE_KEY, token);
    history.replaceState(null, "", location.pathname + location.search);
  }
}

export class Refused extends Error {}

async function request(path: string, signal: AbortSignal): Promise<Response> {
  const authorization = `Bearer ${localStorage.getItem(TOKEN_STORAGE_KEY) ?? ""}`;
  const response = await fetch(path, { signal, headers: { authorization }, cache: "no-store" });
  if (response.status === 401) throw new Refused(await response.text());
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  return response;
}

/** Yields one object for each line of the response. */
export async function* lines<T>(path: string, signal: AbortSignal): AsyncGenerator<T> {
  const response = await request(path, signal);
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let partialLine = "";

  while (reader) {
    const { done, value } = await reader.read();
    if (done) return;

    const completeLines = (partialLine + value).split("\n");
    partialLine = completeLines.pop() ?? "";
    for (const line of completeLines) if (line) yield JSON.parse(line) as T;
  }
}

export async function getAll<T>(path: string, signal: AbortSignal): Promise<T[]> {
  const messages: T[] = [];
  for await (const line of lines<T>(path, signal)) messages.push(line);
  return messages;
}

export type Connection = "connecting" | "live" | "lost" | "refused";

/**
 * Calls `onMessage` for each message of a stream until `signal` is aborted. Reconnects after a failure, unless the
 * server rejected the token.
 */
export async function follow<T>(
  path: string,
  signal: AbortSignal,
  onMessage: (message: T) => void,
  onConnectionState: (connection: Connection) => void,
): Promise<void> {
  while (!signal.aborted) {
    try {
      for await (const message of lines<T>(path, signal)) {
        onConnectionState("live");
        onMessage(message);
      }
    } catch (error) {
      if (error instanceof Refused) return onConnectionState("refused");
    }

    if (signal.aborted) return;

    onConnectionState("lost");
    await new Promise((resolve) => setTimeout(resolve, RETRY_MILLIS));
  }
}
