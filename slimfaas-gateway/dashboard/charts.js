// The charts: a function's replicas and cold start, and a group's week.

import { make } from "./dom.js";
import { age, duration } from "./format.js";

const TEN_MINUTES = 600;
const HOUR = 3600;
const WIDTH = 240;
const HEIGHT = 24;
const BAR_WIDTH_MIN = 2;
const STATES = {
	none: "asleep",
	ready: "awake",
	wanted: "starting",
	failed: "unable to start",
};

/** Height of a bar: it grows with the logarithm of the number of replicas. */
const barHeight = (replicas) => Math.min(HEIGHT - 2, 8 + 4.6 * Math.log2(replicas));

const historySeconds = (fn) => (fn.Steps[0]?.[0] ?? 0) + (Date.now() - fn.receivedAt) / 1000;

/** Returns the chart range in seconds: ten minutes, or an hour if any history is longer. */
export function chartRange(functions) {
	return functions.some((fn) => historySeconds(fn) > TEN_MINUTES) ? HOUR : TEN_MINUTES;
}

/**
 * Replicas in the last `time` seconds: a thin line while asleep, bars while awake, and nothing
 * where they are unknown. `Steps` are `[seconds ago, requested, ready, failing]`, each until the
 * next, as of `receivedAt`.
 */
export function sleepChart(fn, time) {
	const { areas, edges, seconds } = plotSteps(fn, time);
	const parts = Object.keys(STATES)
		.filter((kind) => seconds[kind] >= 1)
		.map((kind) => `${STATES[kind]} for ${age(seconds[kind])}`);

	const label = `In the last ${age(time)} ${parts.join(", ") || "unknown"}`;
	return strip(WIDTH, label, paths("area", areas), paths("edge", edges));
}

/** A bar for each hour of `Timeline`: from `0` (awake) to `9` (asleep), or `-` (not observed). */
export function weekChart({ Timeline, AsleepSeconds }) {
	// The chart begins with the first observed hour, so that a new group fills it too.
	const hours = Timeline.replace(/^-+(?=.)/, "");
	const bars = { none: "", ready: "" };
	for (const { 0: digit, index } of hours.matchAll(/\d/g)) {
		bars[digit === "9" ? "none" : "ready"] += `M${index} ${HEIGHT}h1v-${1 + (9 - digit) * 2}h-1z`;
	}

	const label = AsleepSeconds ? `Asleep for ${age(AsleepSeconds)}` : "Never asleep";
	return strip(hours.length, label, paths("hours", bars));
}

function strip(width, label, ...content) {
	const attributes = {
		viewBox: `0 0 ${width} ${HEIGHT}`,
		preserveAspectRatio: "none",
		role: "img",
		"aria-label": label,
	};
	return make("svg.strip", attributes, content);
}

const paths = (type, byKind) =>
	Object.entries(byKind).map(([kind, d]) => d && make("path", { class: `${kind} ${type}`, d }));

function plotSteps({ Steps: steps, receivedAt }, time) {
	const passed = (Date.now() - receivedAt) / 1000;
	const plot = {
		areas: { none: "", ready: "", wanted: "", failed: "" },
		edges: { ready: "", wanted: "", failed: "" },
		seconds: { none: 0, ready: 0, wanted: 0, failed: 0 },
	};

	// Draw newest first. Short steps are widened to the left so that they stay visible.
	let end = 0;
	let right = WIDTH;
	for (const [ago, requested, ready, isFailing] of steps.toReversed()) {
		const begin = Math.min(ago + passed, time);
		// Several steps can begin in the same second.
		if (begin <= end) {
			continue;
		}

		const kind = isFailing ? "failed" : stepKind(requested, ready);
		const maxX = kind === "none" ? right : right - BAR_WIDTH_MIN;
		const x = Math.max(Math.min(WIDTH * (1 - begin / time), maxX), 0);
		addBar(plot, kind, x, right - x, Math.max(requested, ready));
		if (kind === "wanted" && ready > 0) {
			addBar(plot, "ready", x, right - x, ready);
		}

		plot.seconds[kind] += begin - end;
		end = begin;
		right = x;
	}
	return plot;
}

function stepKind(requested, ready) {
	if (requested > ready) {
		return "wanted";
	}
	return ready > 0 ? "ready" : "none";
}

function addBar({ areas, edges }, kind, x, width, replicas) {
	const move = `M${x.toFixed(1)} `;
	const right = `h${width.toFixed(1)}`;
	const left = `h${(-width).toFixed(1)}z`;

	if (kind === "none") {
		areas.none += `${move}${HEIGHT - 1}${right}v1${left}`;
	} else {
		const height = barHeight(replicas).toFixed(1);
		areas[kind] += `${move}${HEIGHT}v-${height}${right}v${height}z`;
		edges[kind] += `${move}${(HEIGHT - height).toFixed(1)}${right}v2${left}`;
	}
}

/** Label and responsible component of each phase of a cold start. */
const PARTS = {
	decision: ["Decision", "gateway"],
	dependencies: ["Dependencies", "function"],
	scale: ["Scale request", "cluster"],
	scheduled: ["Scheduling", "cluster"],
	started: ["Process start", "node"],
	listening: ["Startup", "function"],
	forwarded: ["Forwarding", "gateway"],
};

export function waterfall({ Milliseconds: total, Parts: parts }) {
	const rows = [];
	let elapsed = 0;
	for (const { Name: name, Milliseconds: time } of parts) {
		if (name !== "dependencies" || time) {
			rows.push(phaseRow(name, elapsed, time, total));
		}
		elapsed += time;
	}

	const caption = make("caption.hidden", `Parts of a cold start of ${duration(total)}`);
	return make("table.waterfall", caption, make("tbody", rows));
}

function phaseRow(name, start, time, total) {
	const [title, owner] = PARTS[name] ?? [name, ""];
	const x = Math.min((start / total) * 100, 99);
	const width = Math.max(Math.min((time / total) * 100, 100 - x), 1);
	const bar = make(
		"svg",
		{ viewBox: "0 0 100 10", preserveAspectRatio: "none", "aria-hidden": "true" },
		make("rect", { class: `of-${owner}`, x, width, height: 10 }),
	);

	return make(
		"tr",
		make("th", { scope: "row" }, title),
		make("td.by", owner),
		make("td", bar),
		make("td.num", duration(time)),
	);
}

/** Draws recent values as a line without axes. */
export function sparkline(values) {
	const most = Math.max(...values, 1e-9);
	const step = 72 / Math.max(values.length - 1, 1);
	const points = values.map((value, index) => `${index * step} ${26 - (value / most) * 24}`);
	return make(
		"svg.spark",
		{ viewBox: "0 0 72 28", "aria-hidden": "true" },
		make("path", { d: `M${points.join("L")}` }),
	);
}
