// Actions on functions and their queues. An action is shown as done only once the gateway confirms it.

import { button } from "./dom.js";
import { plural } from "./format.js";

/** The name of a function in the gateway's routes. */
export const routeName = ({ Name, Namespace }) => encodeURIComponent(`${Name}.${Namespace}`);

export const wakeButton = (context, one) =>
  button("Wake", () => context.act("POST", `wake-function/${routeName(one)}`), { "aria-label": `Wake ${one.Name}` });

export function pauseButton(context, one, pause = "Pause", resume = "Resume") {
  const [text, verb] = one.Queue.Paused ? [resume, "resume"] : [pause, "pause"];
  const act = () => context.act("POST", `async-functions/${routeName(one)}/${verb}`);
  return button(text, act, { "aria-label": `${text.split(" ")[0]} queue of ${one.Name}` });
}

/** Returns a button that replays the dead letter `id`, or all of them. */
export const replayButton = (context, one, id) => button(id ? "Replay" : "Replay all", () =>
  context.act("POST", `async-functions/${routeName(one)}/dead-letters/${id ? `${id}/` : ""}replay`));

export const deleteButton = (context, one, id) => button(id ? "Delete" : "Delete all…", async () => {
  const [what, them] = id || one.Queue.Dead === 1 ? ["this request", "it"] : [plural(one.Queue.Dead, "request"), "them"];
  const answer = await context.ask(`Delete ${what}?`, `${one.Name} will never get ${them}.`, `Delete ${what}`, true);
  return answer && context.act("DELETE", `async-functions/${routeName(one)}/dead-letters${id ? `/${id}` : ""}`);
});

export const cancelButton = (context, one, id) => button("Cancel…", async () => {
  const answer = await context.ask("Cancel this request?", `No further attempt reaches ${one.Name}.`, "Cancel request", true);
  return answer && context.act("DELETE", `async-functions/${routeName(one)}/elements/${id}`);
});
