// The details panel of a function: state, last cold start, history, traffic and settings.

import { pauseButton, routeName, wakeButton } from "./actions.js";
import { sleepChart, timeOf, waterfall } from "./charts.js";
import { make, symbol } from "./dom.js";
import { age, ago, bytes, count, duration, isKnown, number, plural, rate, resources, tidy, time } from "./format.js";
import { logView } from "./logs.js";
import { facts, plainTable, section } from "./table.js";

const NEIGHBOURS = 8;
/** Number of past lines loaded when a log is opened. */
const LINES = 1000;

/** Shows the panel. `view` is "logs" or undefined; `back` is the URL without the panel. */
export function showDetails(context, one, view, back) {
  const self = ["functions", one.Namespace, one.Name];
  const icon = symbol(one.State, one.State, one.State);
  if (view === "logs") {
    showLogs(context, one, { title: one.Name, symbol: icon, back: context.href(self), isWide: true });
    return;
  }
  const { isAdministrator } = context;
  const time = timeOf([...context.state.Functions.values()]);
  const start = one.LastColdStart;
  const history = context.load(`status-function/${routeName(one)}/history`, one);
  context.panel({ id: self.join("/"), title: one.Name, symbol: icon, back },
    make("p.sub", `${one.PodType} in ${one.Namespace} · ${one.Visibility.toLowerCase()}`,
      one.Image && [" · ", make("code", one.Image)]),
    make("p.verdict", tidy(one.Reason)),
    isAdministrator && make("div.actions",
      one.State === "Asleep" && wakeButton(context, one),
      make("a.button", { href: context.href([...self, "logs"]) }, "Logs"),
      one.Queue && pauseButton(context, one, "Pause queue", "Resume queue")),
    one.Problems.map(({ Key, Message }) => make("p.problem", make("code", Key), ` ${Message}`)),
    sleepChart(one, time),
    make("p.axis-row", { "aria-hidden": "true" },
      [age(time), age(time / 2), "now"].map((text) => make("span", text))),
    section("replicas", "Replicas", `${one.NumberReady} of ${one.NumberRequested} ready`, replicas(one)),
    section("saved", "Requests saved", "", one.SavedRequests && make("p", `${resources(one.SavedRequests)} are free for other pods.`)),
    section("services", "Services", "", services(one)),
    section("start", "Last cold start", start && startNote(start), start && waterfall(start)),
    section("queue", "Queue", one.Queue?.Paused && "paused", one.Queue && queue(context, one)),
    section("protection", "Protection", "", protection(history.value?.Protection)),
    section("denied", "Denied callers", "", denied(history.value?.Denied)),
    section("why", "What happened", "", events(history)),
    section("traffic", "Traffic", `${rate(one.RequestsPerSecond)} requests/s`, traffic(context, one)),
    section("settings", "Settings", "", settings(one)));
}

function showLogs(context, one, panel) {
  const [pod, previous] = ["pod", "previous"].map((name) => context.query.get(name));
  const parameters = new URLSearchParams({ tail: LINES, follow: !previous, ...(pod && { pod }), ...(previous && { previous }) });
  const path = `status-function/${routeName(one)}/logs?${parameters}`;
  const choose = ({ currentTarget: form }) =>
    context.go(["functions", one.Namespace, one.Name, "logs"], [...new FormData(form)].filter(([, value]) => value));
  const option = (value, text) => make("option", { value, selected: value === (pod ?? "") && "" }, text);
  context.panel({ id: path, ...panel },
    make("form.actions", { onchange: choose },
      make("label", "Replica ",
        make("select", { name: "pod" }, option("", "any"), one.Pods.map(({ Name }) => option(Name, Name)))),
      make("label", make("input", { type: "checkbox", name: "previous", value: "true", checked: previous && "" }),
        " before its last restart")),
    logView(context, path));
}

const replicas = ({ Pods: pods }) => (pods.length ? plainTable("Replicas", pods.map((pod) =>
  [pod.Name, make("code", pod.Name), [pod.Ready ? "ready" : pod.Status, pod.Message && make("small", pod.Message)]])) : null);

const SERVICE_STATES = {
  Direct: "connections go straight to the pods",
  Closing: "about to sleep; a connection keeps it awake",
  Leaving: "the pods stop; a connection wakes it again",
  Held: "a connection wakes it",
  Waking: "connections go through the gateway for now",
  Proxied: "connections always go through the gateway",
};

const services = ({ Services: all }) => all && plainTable("Services", all.map(({ Name, Port, State, Reason }) =>
  [Name, [make("code", Port ? `${Name}:${Port}` : Name), make("small", Reason || SERVICE_STATES[State])],
    State === "NotUsed" ? "unused" : State.toLowerCase()]));

const startNote = (start) => `${duration(start.Milliseconds)}, of which the gateway ${duration(start.OwnMilliseconds)}`;

function queue(context, one) {
  const { Ready, Running, Waiting, Delayed, Blocked, Dead, OldestSeconds, Bytes, Results, IdempotencyKeys } = one.Queue;
  const parts = [Ready && `${number(Ready)} ready`, Running && `${number(Running)} running`,
    Waiting && `${number(Waiting)} will be retried`, Delayed && `${number(Delayed)} delayed`,
    Blocked && `${number(Blocked)} blocked by order`, Dead && plural(Dead, "dead letter"), Results && plural(Results, "result"),
    IdempotencyKeys && plural(IdempotencyKeys, "idempotency key")].filter(Boolean);
  if (!parts.length) return null;
  return make("p", make("a.link", { href: context.href(["queues", one.Namespace, one.Name]) }, parts.join(", ")),
    isKnown(OldestSeconds) && ` · oldest: ${age(OldestSeconds)}`, ` · ${bytes(Bytes)}`);
}

const protection = (status) => status && make(status.State === "Unprotected" ? "p.problem" : "p", status.Message);

const denied = (callers) => (callers?.length ? plainTable("Denied callers", callers.map(({ Caller, Reason, Count, At }) =>
  [`${Caller} ${Reason}`, make("code", Caller), [Reason, make("small", `${plural(Count, "attempt")}, last at ${time(At)}`)]])) : null);

function events({ value, error }) {
  if (error) return make("p.error", `The history could not be loaded: ${error.message}`);
  if (!value?.Entries.length) return make("p.muted", value ? "Nothing yet." : "Loading…");
  return make("ol.log", value.Entries.map(({ At, Count, Kind, Text, Details }) => make("li", { class: `is-${Kind}` },
    make("time", { datetime: new Date(At).toISOString() }, time(At)),
    make("div", tidy(Text), Count > 1 && ` (${number(Count)} times)`, Details && make("small", tidy(Details))))));
}

function traffic(context, one) {
  const name = `${one.Namespace}/${one.Name}`;
  const edges = [...context.state.Edges.values()].sort((a, b) => b.RequestsPerSecond - a.RequestsPerSecond);
  const neighbour = (edge, other) => {
    const text = other.replace(`${one.Namespace}/`, "");
    const href = context.state.Functions.has(other) && context.href(["functions", ...other.split("/")]);
    return make("li", { key: other }, href ? make("a.link", { href }, text) : make("span", text),
      make("span", edge.RequestsPerSecond ? `${rate(edge.RequestsPerSecond)}/s` : ago(edge.LastSeconds)));
  };
  const list = (title, found, end) => make("div", make("h4", title),
    make("ul", found.length ? found.slice(0, NEIGHBOURS).map((edge) => neighbour(edge, edge[end])) : make("li.muted", "none")),
    found.length > NEIGHBOURS && make("a.link", { href: "#/traffic" }, `${found.length - NEIGHBOURS} more`));
  const callers = edges.filter((edge) => edge.Target === name);
  const called = edges.filter((edge) => edge.Source === name);
  if (!callers.length && !called.length) return null;
  return make("div.edges", list("Called by", callers, "Source"), list("Calls", called, "Target"));
}

const scheduled = ({ Schedule, TimeZone = "UTC", Method = "POST", Path = "/", ConcurrencyPolicy }) =>
  `${Method} ${Path} at ${Schedule} ${TimeZone}${ConcurrencyPolicy === "Forbid" ? ", without overlap" : ""}`;

function settings(one) {
  const most = one.Scale?.ReplicaMax;
  const { WakeUp: wakeUps = [] } = one.Schedule?.Default ?? {};
  const path = ({ Path, Visibility }) => `${Path} ${Visibility ? "private" : "public"}`;
  return facts([
    ["Replicas", `at least ${one.ReplicasMin}, ${one.ReplicasAtStart} at the start${most ? `, at most ${most}` : ""}`],
    ["Sleeps after", age(one.TimeoutSecondBeforeSetReplicasMin)],
    ["Asynchronous concurrency", `${count(one.NumberParallelRequest)}, ${count(one.NumberParallelRequestPerPod)} for each replica`],
    ["Depends on", one.DependsOn.join(", ")],
    ["Woken at", wakeUps.length > 0 && `${wakeUps.join(", ")} ${one.Schedule.TimeZoneID}`],
    ["Keeps results for", one.Durable?.ResultTtlSeconds > 0 && age(one.Durable.ResultTtlSeconds)],
    ["Callbacks to", one.Durable?.CallbackTargets.join(", ")],
    ["Scheduled calls", one.Durable?.Schedules.map(scheduled).join("; ")],
    ["Events", one.SubscribeEvents.map((event) => event.Name).join(", ")],
    ["Other paths", one.PathsStartWithVisibility.map(path).join(", ")],
  ]);
}
