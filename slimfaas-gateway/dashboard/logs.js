// Live log output of a replica or a run.

import { lazy, make } from "./dom.js";

/** Maximum number of characters kept; the oldest are dropped. */
const LENGTH_MAX = 500_000;
const SCROLL_TOLERANCE_PX = 8;
const ANSI_ESCAPES = /\x1b\[[0-9;?]*[A-Za-z]/g;

/**
 * A child of `context.panel`, whose `id` must contain `path`: the transfer ends with that panel.
 */
export const logView = (context, path) =>
	lazy(`log ${path}`, [], () => {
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

		let length = 0;
		for (;;) {
			const { value, done } = await reader.read();
			if (done) {
				break;
			}
			note.textContent = "Following.";
			length += value.length;
			length -= append(text, value, length - LENGTH_MAX);
		}

		note.textContent = text.textContent ? "This is the end of the output." : "There is no output.";
	} catch (error) {
		if (error.name !== "AbortError") {
			note.textContent = `The output has ended: ${error.message}`;
		}
	}
}

/** Appends a chunk and drops about `excess` old characters. Returns how many it dropped. */
function append(text, chunk, excess) {
	const isAtEnd = text.scrollTop + text.clientHeight > text.scrollHeight - SCROLL_TOLERANCE_PX;
	text.append(chunk.replace(ANSI_ESCAPES, ""));

	let dropped = 0;
	while (dropped < excess && text.childNodes.length > 1) {
		dropped += text.firstChild.length;
		text.firstChild.remove();
	}

	if (isAtEnd) {
		text.scrollTop = text.scrollHeight;
	}
	return dropped;
}
