// The gateway's status stream: the full state first, then deltas.

import { SignInRequired, request } from "./request.js";

/** Key function of each list in the state. Entries are replaced, never mutated. */
const LISTS = {
  Functions: (entry) => `${entry.Namespace}/${entry.Name}`,
  Edges: (entry) => `${entry.Source} ${entry.Target}`,
  Gateways: (entry) => entry.Name,
  Jobs: (entry) => entry.Name,
};
const SILENCE = 40_000;  // the gateway sends something every 15 seconds
const HIDDEN = 30_000;
const PAUSES = [1000, 2000, 5000, 10_000];

/** Applies a message to the state. `Functions`, `Edges`, `Gateways` and `Jobs` become maps by name. */
export function apply(state, event, message) {
  const isWhole = event === "state";
  const next = { ...state, ...message };
  for (const [list, name] of Object.entries(LISTS)) {
    next[list] = isWhole ? new Map() : state[list];
    for (const removed of message.Removed?.[list] ?? []) next[list].delete([removed].flat().join(" "));
    for (const entry of message[list] ?? []) next[list].set(name(entry), Object.assign(entry, { receivedAt: Date.now() }));
  }
  return next;
}

/**
 * Follows the stream until sign-in is required. `onState` receives each state. `onLoss` receives the time and
 * reason of the disconnect, before each backoff.
 */
export async function follow(onState, onLoss) {
  let state = {}, lostAt = null, failures = 0;
  for (;;) {
    const connection = new AbortController();
    const hide = () => {
      clearTimeout(hide.timer);
      // Browsers allow six connections to a server, for all tabs together.
      if (document.hidden) hide.timer = setTimeout(() => connection.abort(), HIDDEN);
    };
    document.addEventListener("visibilitychange", hide);
    // A page in the back/forward cache would keep its connection open.
    addEventListener("pagehide", () => connection.abort(), { signal: connection.signal });
    let reason = "The gateway has closed the connection.";
    try {
      const response = await request("status-functions-stream?changes=true", { signal: connection.signal });
      await read(response.body, connection, (event, message) => {
        [lostAt, failures] = [null, 0];
        state = apply(state, event, message);
        onState(state);
      });
    } catch (error) {
      if (error instanceof SignInRequired) throw error;
      reason = error.status ? error.message : "The gateway cannot be reached.";
    }
    connection.abort();
    document.removeEventListener("visibilitychange", hide);
    clearTimeout(hide.timer);
    if (document.hidden) await new Promise((wake) => document.addEventListener("visibilitychange", wake, { once: true }));
    else {
      lostAt ??= Date.now();
      onLoss(lostAt, reason);
      await new Promise((wake) => setTimeout(wake, PAUSES[Math.min(failures++, PAUSES.length - 1)]));
    }
  }
}

/** Reads server-sent events; `EventSource` cannot send the token. */
async function read(body, connection, onEvent) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const silence = setTimeout(() => connection.abort(), SILENCE);
    const { value, done } = await reader.read().finally(() => clearTimeout(silence));
    if (done) return;
    const events = (text + value).split("\n\n");
    text = events.pop();
    for (const lines of events) {
      // The gateway writes each field on one line.
      const field = (name) => lines.split("\n").find((line) => line.startsWith(name))?.slice(name.length);
      const data = field("data:");
      if (data) onEvent(field("event:").trim(), JSON.parse(data));
    }
  }
}
