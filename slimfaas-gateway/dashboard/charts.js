// The charts of a function: its replicas in the last hour, and what a cold start waited for.

import { make } from "./dom.js";
import { age, duration } from "./format.js";

const [SHORT, HOUR] = [600, 3600];
const [WIDTH, HEIGHT] = [240, 24];
const STATES = {
  none: "asleep", ready: "awake", wanted: "starting", failed: "unable to start",
};

/** Height of a bar: it grows with the logarithm of the number of replicas. */
const tall = (replicas) => Math.min(HEIGHT - 2, 8 + 4.6 * Math.log2(replicas));

/** Returns the chart range in seconds: ten minutes, or an hour if any history is longer. */
export function timeOf(functions) {
  const known = (one) => (one.Steps[0]?.[0] ?? 0) + (Date.now() - one.receivedAt) / 1000;
  return functions.some((one) => known(one) > SHORT) ? HOUR : SHORT;
}

/**
 * Replicas in the last `time` seconds: a thin line while asleep, bars while awake, and nothing where they are unknown.
 * `steps` are `[seconds ago, requested, ready, failing]`, each until the next, as of `receivedAt`.
 */
export function sleepChart({ Steps: steps, receivedAt }, time) {
  const passed = (Date.now() - receivedAt) / 1000;
  const areas = { none: "", ready: "", wanted: "", failed: "" };
  const edges = { ready: "", wanted: "", failed: "" };
  const seconds = { none: 0, ready: 0, wanted: 0, failed: 0 };
  const bar = (kind, x, width, replicas) => {
    const move = `M${x.toFixed(1)} `, right = `h${width.toFixed(1)}`, left = `h${(-width).toFixed(1)}z`;
    if (kind === "none") areas.none += `${move}${HEIGHT - 1}${right}v1${left}`;
    else {
      const height = tall(replicas).toFixed(1);
      areas[kind] += `${move}${HEIGHT}v-${height}${right}v${height}z`;
      edges[kind] += `${move}${(HEIGHT - height).toFixed(1)}${right}v2${left}`;
    }
  };
  // Draw newest first. Short steps are widened to the left so that they stay visible.
  let [end, right] = [0, WIDTH];
  for (const [ago, requested, ready, isFailing] of steps.toReversed()) {
    const begin = Math.min(ago + passed, time);
    if (begin <= end) break;
    const kind = isFailing ? "failed" : requested > ready ? "wanted" : ready > 0 ? "ready" : "none";
    seconds[kind] += begin - end;
    const x = Math.max(Math.min(WIDTH * (1 - begin / time), right - (kind === "none" ? 0 : 2)), 0);
    bar(kind, x, right - x, Math.max(requested, ready));
    if (kind === "wanted" && ready > 0) bar("ready", x, right - x, ready);
    [end, right] = [begin, x];
  }
  const parts = Object.entries(seconds).filter(([, time]) => time >= 1).map(([kind, time]) => `${STATES[kind]} for ${age(time)}`);
  const paths = (type, all) => Object.entries(all).map(([kind, d]) => d && make("path", { class: `${kind} ${type}`, d }));
  const label = `In the last ${age(time)} ${parts.join(", ") || "unknown"}`;
  return make("svg.strip", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
    paths("area", areas), paths("edge", edges));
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
  let before = 0;
  const rows = parts.filter((part) => part.Name !== "dependencies" || part.Milliseconds).map(({ Name: name, Milliseconds: time }) => {
    const [title, owner] = PARTS[name] ?? [name, ""];
    const x = Math.min(before / total * 100, 99), width = Math.max(Math.min(time / total * 100, 100 - x), 1);
    before += time;
    return make("tr", make("th", { scope: "row" }, title), make("td.by", owner),
      make("td", make("svg", { viewBox: "0 0 100 10", preserveAspectRatio: "none", "aria-hidden": "true" },
        make("rect", { class: `of-${owner}`, x: x.toFixed(2), width: width.toFixed(2), height: 10 }))),
      make("td.num", duration(time)));
  });
  return make("table.waterfall", make("caption.hidden", `Parts of a cold start of ${duration(total)}`), make("tbody", rows));
}

/** Draws recent values as a line without axes. */
export function sparkline(values) {
  const most = Math.max(...values, 1e-9);
  const step = 72 / Math.max(values.length - 1, 1);
  const points = values.map((value, index) => `${(index * step).toFixed(1)} ${(26 - value / most * 24).toFixed(1)}`);
  return make("svg.spark", { viewBox: "0 0 72 28", "aria-hidden": "true" }, make("path", { d: `M${points.join("L")}` }));
}

