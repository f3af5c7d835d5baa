// Functions by state, each with the reason for it, and the details of one.

import { wakeButton } from "./actions.js";
import { sleepChart, sparkline, timeOf } from "./charts.js";
import { showDetails } from "./details.js";
import { lazy, make, patch, symbol } from "./dom.js";
import { age, count, duration, isKnown, number, percent, plural, rate, resources, tidy } from "./format.js";

const STATES = { Attention: "Needs attention", Starting: "Starting", Awake: "Awake", Asleep: "Asleep" };
/** Initial rows per group, and rows added by *Show more*. Every row may change each second. */
const FIRST = 50;
const PAGE = 200;
/** Redraw interval of the charts, in milliseconds. */
const CHART = 30_000;
const COLUMNS = 9;

export function render(main, context) {
  const summary = make("dl.summary");
  const filters = make("div.filters", { role: "group", "aria-label": "Show only functions that are" });
  const groups = Object.keys(STATES).map((state) => ({ state, rows: FIRST, body: make("tbody", { role: "rowgroup" }) }));
  const time = make("span");
  const table = make("table.table.functions", { role: "table" },
    make("caption.hidden", "Functions by state, with the reason for it and their replicas"),
    head(time), groups.map((group) => group.body));
  const empty = make("div.empty");
  main.append(summary, filters, table, legend(), empty);

  return () => {
    const { state, path, query } = context;
    const all = [...state.Functions.values()];
    const text = (query.get("q") ?? "").toLowerCase();
    const found = all.filter((one) => `${one.Namespace}/${one.Name}`.toLowerCase().includes(text));
    const only = query.get("state");
    const shown = only in STATES ? found.filter((one) => one.State === only) : found;
    patch(summary, all.length > 0 && state.Summary && summaryCells(state.Summary));
    patch(filters, all.length > 0 && filterLinks(context, found, only in STATES ? only : null));
    const selected = state.Functions.get(path.slice(0, 2).join("/"));
    const hasNamespaces = new Set(all.map((one) => one.Namespace)).size > 1;
    const shownTime = timeOf(all);
    patch(time, `Replicas, last ${age(shownTime)}`);
    for (const group of groups) {
      showGroup(context, group, shown.filter((one) => one.State === group.state).sort(byName), selected,
        { hasNamespaces, time: shownTime });
    }
    table.hidden = !shown.length;
    patch(empty, !shown.length && nothing(all.length));
    if (selected) showDetails(context, selected, path[2], context.href(["functions"], query));
  };
}

const byName = (a, b) => (a.Name < b.Name ? -1 : a.Name > b.Name ? 1 : a.Namespace < b.Namespace ? -1 : 1);

function head(time) {
  const column = (title, classes) => make("th", { role: "columnheader", scope: "col", class: classes }, title);
  const hour = [time, make("span.axis", { "aria-hidden": "true" }, "now")];
  return make("thead", { role: "rowgroup" }, make("tr", { role: "row" },
    column("Function and reason"), column(hour, "hour"), column("Ready", "num"), column("Req/s", "num"),
    column("p95", "num extra"), column("Errors", "num extra"), column("Queued", "num extra"),
    column("Cold start", "num extra"), column(make("span.hidden", "Actions"))));
}

function showGroup(context, group, members, selected, options) {
  const more = members.length - group.rows;
  const title = `${STATES[group.state]} · ${number(members.length)}`;
  const showMore = () => { group.rows += PAGE; };
  const moment = Math.floor(Date.now() / CHART);
  group.body.hidden = !members.length;
  patch(group.body,
    make("tr.group", { role: "row", key: "title" },
      make("th", { colspan: COLUMNS, role: "rowheader", scope: "rowgroup" }, title)),
    members.slice(0, group.rows).map((one) => {
      const href = context.href(["functions", one.Namespace, one.Name], context.query);
      const isSelected = one === selected;
      return lazy(`${one.Namespace}/${one.Name}`, [one, isSelected, moment, options.time, href, context.isAdministrator],
        () => row(context, one, href, isSelected, options));
    }),
    more > 0 && make("tr.rest", { role: "row", key: "more" }, make("td", { colspan: COLUMNS, role: "cell" },
      make("button", { type: "button", onclick: showMore }, `Show ${number(Math.min(more, PAGE))} more`))));
}

function row(context, one, href, isSelected, { hasNamespaces, time }) {
  const cell = (classes, content) => make("td", { class: classes, role: "cell" }, content);
  const { Ready = 0, Running = 0, Waiting = 0 } = one.Queue ?? {};
  const hasReplicas = one.NumberRequested > 0 || one.NumberReady > 0;
  return make("tr.row", { class: `is-${one.State}`, role: "row", "aria-selected": isSelected && "true" },
    make("th.who-cell", { role: "rowheader", scope: "row" }, make("div.who",
      symbol(one.State, `state ${one.State}`, STATES[one.State]),
      make("a", { href }, make("span", one.Name), hasNamespaces && make("small", one.Namespace),
        one.Visibility === "Private" && symbol("private", "", "private")),
      make("span.why", { title: one.Reason }, tidy(one.Reason)))),
    cell("hour", sleepChart(one, time)),
    cell("num ready", hasReplicas ? `${one.NumberReady} / ${one.NumberRequested}` : make("span.zero", "0")),
    cell("num", rate(one.RequestsPerSecond)),
    cell("num extra", duration(one.P95Milliseconds)),
    cell(`num extra ${one.ErrorRatio >= 0.01 ? "bad" : ""}`, one.RequestsPerSecond ? percent(one.ErrorRatio) : "–"),
    cell("num extra", count(Ready + Running + Waiting)),
    cell("num extra", duration(one.LastColdStart?.Milliseconds)),
    cell("act", one.State === "Asleep" && context.isAdministrator && wakeButton(context, one)));
}

function summaryCells(sum) {
  // A value and its unit have different font sizes.
  const cell = (title, text, more, chart) => {
    const [value, ...unit] = text.split(/[\s\u00a0]/);
    return make("div", make("dt", title),
      make("dd.value", value, " ", make("small", unit.join(" "))), make("dd.more", more), chart);
  };
  const hasTraffic = sum.RequestsPerSecond >= 0.05;  // otherwise it is shown as 0
  const attention = sum.Attention === 1 ? "1 needs attention" : `${number(sum.Attention)} need attention`;
  const dead = sum.DeadLetters ? plural(sum.DeadLetters, "dead letter") : "nothing waits";
  return [
    cell("Functions", `${number(sum.Ready)} of ${number(sum.Functions)} ready`, sum.Attention ? attention : "all is well"),
    cell("Requests", `${number(sum.RequestsPerSecond)} /s`, hasTraffic ? `${percent(sum.InsideRatio)} from inside` : "none now",
      sum.Requests.some(Boolean) && sparkline(sum.Requests)),
    cell("Duration, p95", duration(sum.P95Milliseconds), plural(sum.ColdStarts, "cold start")),
    cell("Errors", percent(hasTraffic ? sum.ErrorRatio : 0), `${number(sum.Errors)} in the last minute`),
    cell("Queued", number(sum.Queued), isKnown(sum.OldestSeconds) ? `oldest: ${age(sum.OldestSeconds)}` : dead),
    cell("Saved in 24 h", `${number(sum.SavedPodHours)} pod-hours`, [`${percent(sum.AsleepRatio)} asleep`,
      sum.SavedRequests && make("div", `now ${resources(sum.SavedRequests)}`)]),
  ];
}

function filterLinks(context, found, only) {
  const link = (state, title, total) => {
    const query = new URLSearchParams(context.query);
    query.delete("state");
    if (state) query.set("state", state);
    const href = context.href(["functions", ...context.path], query);
    return make("a", { href, "aria-current": state === only && "true" },
      state && symbol(state, state), title, " ", make("b", number(total)));
  };
  const total = (state) => found.filter((one) => one.State === state).length;
  return [link(null, "All", found.length), Object.entries(STATES).map(([state, title]) => link(state, title, total(state)))];
}

function legend() {
  const keys = { ready: "ready", wanted: "requested, not ready", failed: "cannot start", none: "asleep" };
  return make("p.legend", Object.entries(keys).map(([kind, title]) => make("span", make("i.key", { class: kind }), title)),
    make("span.note", "Bars grow with the number of replicas."));
}

function nothing(total) {
  if (total) {
    return [make("h2", "No function matches"), make("p", make("a", { href: "#/functions" }, `Show all ${number(total)}`))];
  }
  return [make("h2", "No functions yet"),
    make("p", "Add this annotation to the pods of a Deployment or StatefulSet, and it appears here within a second:"),
    make("pre", { tabindex: 0 }, "metadata:\n  annotations:\n    SlimFaas/Function: \"true\"")];
}
