// Live log output of a replica or a run.

import { lazy, make } from "./dom.js";

/** Maximum number of characters kept; the oldest are dropped. */
const KEPT = 500_000;
const ESCAPES = /\x1b\[[0-9;?]*[A-Za-z]/g;  // ANSI escape sequences

/** A child of `context.panel`, whose `id` must contain `path`: the transfer ends with that panel. */
export const logView = (context, path) => lazy(`log ${path}`, [], () => {
  const text = make("pre.output", { tabindex: 0, "aria-label": "Output" });
  const note = make("p.muted", { role: "status" }, "Loading…");
  read(context, path, text, note);
  return make("div", text, note);
});

async function read(context, path, text, note) {
  try {
    const response = await context.request(path, { signal: context.panelSignal });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    note.textContent = "Waiting for output…";
    for (let length = 0; ;) {
      const { value, done } = await reader.read();
      if (done) break;
      note.textContent = "Following.";
      const isAtEnd = text.scrollTop + text.clientHeight > text.scrollHeight - 8;
      text.append(value.replace(ESCAPES, ""));
      for (length += value.length; length > KEPT && text.childNodes.length > 1;) {
        length -= text.firstChild.length;
        text.firstChild.remove();
      }
      if (isAtEnd) text.scrollTop = text.scrollHeight;
    }
    note.textContent = text.textContent ? "This is the end of the output." : "There is no output.";
  } catch (error) {
    if (error.name !== "AbortError") note.textContent = `The output has ended: ${error.message}`;
  }
}
