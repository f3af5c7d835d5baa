// Queued requests: the backlog of each function, dead letters, and the timeline of one request.

import { cancelButton, deleteButton, pauseButton, replayButton, routeName } from "./actions.js";
import { lazy, make, patch, symbol } from "./dom.js";
import { age, bytes, count, duration, number, plural, time } from "./format.js";
import { facts, plainTable, section, table } from "./table.js";

/** Number of dead letters listed with their method and path. */
const DESCRIBED = 20;

export function render(main, context) {
  const note = make("p.intro");
  const queues = table("queues", "Queued requests of each function", [["Function"], ["Ready", "num"], ["Running", "num"],
    ["Will be retried", "num extra"], ["Deferred", "num"], ["Oldest", "num"], ["Dead letters", "num"], ["Size", "num extra"], ["", "act"]]);
  const empty = make("div.empty");
  main.append(note, queues.node, empty);

  return () => {
    const { state, path, isAdministrator } = context;
    const all = [...state.Functions.values()].filter((one) => one.Queue).flatMap(withCallbacks);
    const selected = all.find((one) => `${one.Namespace}/${one.Name}` === path.join("/"));
    const used = all.filter((one) => one === selected || isUsed(one.Queue)).sort(byUrgency);
    const others = all.length - used.length;
    patch(note, used.length > 0 && others > 0 && `The queues of ${plural(others, "other function")} are empty.`);
    queues.show(used.map((one) => lazy(`${one.Namespace}/${one.Name}`, [one, one === selected, isAdministrator],
      () => row(queues, context, one, one === selected))));
    patch(empty, !used.length && [make("h2", "All queues are empty"), make("p", "A request to ",
      make("code", "/async-function/…"), " is stored, answered at once, and delivered as soon as the function can take it.")]);
    if (path[0] === "-") showRequest(context, path[1]);
    else if (selected?.Queue) showDeadLetters(context, selected);
  };
}

const CALLBACKS = "~callbacks";

/** A function's callbacks to other servers have a queue of their own, which is shown like that of another function. */
const withCallbacks = (one) =>
  (one.Queue.Callbacks ? [one, { ...one, Name: one.Name + CALLBACKS, Owner: one.Name, Queue: one.Queue.Callbacks }] : [one]);

const deferred = (queue) => queue.Delayed + queue.Blocked;

const isUsed = (queue) => queue.Ready || queue.Running || queue.Waiting || deferred(queue) || queue.Dead || queue.Paused;

const byUrgency = ({ Queue: a, Name: name }, { Queue: b, Name: other }) =>
  b.Dead - a.Dead || b.Ready - a.Ready || (name < other ? -1 : 1);

function row(queues, context, one, isSelected) {
  const { Ready, Running, Waiting, Dead, OldestSeconds, Bytes, Paused } = one.Queue;
  const href = context.href(["queues", one.Namespace, one.Name]);
  return queues.row({ "aria-selected": isSelected && "true" },
    [make("a", { href }, one.Name), Paused && make("span.tag", "paused")],
    count(Ready), count(Running), count(Waiting), count(deferred(one.Queue)), age(OldestSeconds),
    Dead > 0 && make("span.bad", number(Dead)), bytes(Bytes),
    context.isAdministrator && pauseButton(context, one));
}

function showDeadLetters(context, one) {
  const name = routeName(one);
  const { value, error } = context.load(`async-functions/${name}/dead-letters`, one);
  const letters = value?.DeadLetters ?? [];
  const { Dead: dead, Paused: isPaused } = one.Queue;
  const verdict = dead ? `${plural(dead, "request")} failed permanently.`
    : isPaused ? "The queue is paused: requests are stored and not delivered." : "No request has failed permanently.";
  const order = dead > letters.length ? `the oldest ${number(letters.length)}` : "oldest first";
  const icon = symbol(one.State, one.State, one.State);
  context.panel({ id: `queue ${name}`, title: one.Name, symbol: icon, back: context.href(["queues"]) },
    make("p.verdict", verdict),
    make("div.actions", functionLink(context, one, "Function"), context.isAdministrator && [
      pauseButton(context, one, "Pause queue", "Resume queue"),
      dead > 0 && [replayButton(context, one), deleteButton(context, one)]]),
    error && make("p.error", error.message),
    facts([["Results kept", count(one.Queue.Results)], ["Idempotency keys", count(one.Queue.IdempotencyKeys)]]),
    deferred(one.Queue) > 0 && deferredSection(context, one),
    section("letters", "Dead letters", order, letters.length > 0 &&
      make("ul.letters", letters.map((letter, index) => letterRow(context, one, letter, index < DESCRIBED)))));
}

/** Lists the first requests that wait for their start time or their ordering key. */
function deferredSection(context, one) {
  const { value = [] } = context.load(`async-functions/${routeName(one)}/deferred`, one);
  const note = deferred(one.Queue) > value.length && `the first ${number(value.length)}`;
  return section("deferred", "Deferred requests", note, value.length > 0 && make("ul.letters", value.map(({ Id, State, NotBefore }) =>
    make("li", { key: Id }, make("a.link", { href: context.href(["queues", "-", Id]) }, Id),
      make("span.outcomes", State === "Blocked" ? "behind an earlier request with its ordering key" : `starts ${time(NotBefore)}`),
      context.isAdministrator && make("div.actions", cancelButton(context, one, Id))))));
}

const functionLink = (context, one, text) =>
  make("a.button", { href: context.href(["functions", one.Namespace, one.Owner ?? one.Name]) }, text);

function letterRow(context, one, letter, isDescribed) {
  const { isAdministrator } = context;
  const content = isDescribed && isAdministrator ? contentOf(context, one, letter.Id) : null;
  const title = content ? `${content.Method} ${content.PathAndQuery}` : letter.Id;
  return make("li", { key: letter.Id },
    make("a.link", { href: context.href(["queues", "-", letter.Id]) }, title),
    make("span.outcomes", `${time(letter.EnqueuedAt)} · ${letter.Attempts.map(outcome).join(", ")}`),
    isAdministrator && make("div.actions", replayButton(context, one, letter.Id), deleteButton(context, one, letter.Id)));
}

/** Loads a dead letter's request, only once since it never changes. */
const contentOf = (context, one, id) =>
  context.load(`async-functions/${routeName(one)}/dead-letters/${id}`, true).value?.Request;

const OUTCOMES = {
  TimedOut: "timed out", Failed: "connection failed", Returned: "not delivered", GatewayLost: "gateway lost",
  NoCallback: "no callback", CallbackFailed: "reported a failure", CalledBack: "reported success",
};
const outcome = ({ Outcome, Status }) => (Outcome === "Status" ? String(Status) : OUTCOMES[Outcome] ?? Outcome);

/** Symbol and meaning of each state of a request. */
const PHASES = {
  Delayed: ["Asleep", "Waits for its start time."],
  Blocked: ["Asleep", "Waits for an earlier request with its ordering key."],
  Ready: ["Starting", "Waits for delivery."],
  Running: ["Starting", "Is being processed."],
  Accepted: ["Starting", "The function has accepted it, and reports the result later."],
  Waiting: ["Starting", "The last attempt failed. Another one follows."],
  Dead: ["Attention", "Failed permanently."],
  Succeeded: ["Awake", "Done."],
  Failed: ["Attention", "Failed permanently."],
  Deleted: ["Asleep", "Deleted."],
};
const ENDED = ["Succeeded", "Failed", "Deleted"];

/** Shows the timeline of the request with this id. */
function showRequest(context, id) {
  const path = `async-functions/-/elements/${encodeURIComponent(id)}`;
  const second = Math.floor(Date.now() / 1000);
  const { value, error } = context.load(path, (known) => (ENDED.includes(known?.State) ? known.State : second));
  const [icon, meaning] = PHASES[value?.State] ?? ["Asleep", value?.State ?? "Loading…"];
  const unknown = "No request with this id is known. Requests are remembered for a while after their end.";
  const verdict = !error ? meaning : error.status === 404 ? unknown : error.message;
  context.panel({ id: path, title: "Request", symbol: symbol(icon, icon), back: context.href(["queues"]), isWide: true },
    make("p.sub", make("code", id)), make("p.verdict", verdict), !error && value && requestParts(context, id, value));
}

function requestParts(context, id, { Function: name, Namespace: namespace, ...queued }) {
  const owner = context.state.Functions.get(`${namespace}/${name.replace(CALLBACKS, "")}`);
  const one = owner && { ...owner, Name: name, Owner: owner.Name };
  const canCancel = context.isAdministrator && ![...ENDED, "Dead"].includes(queued.State);
  const canChange = one && queued.State === "Dead" && context.isAdministrator;
  const content = canChange && contentOf(context, one, id);
  const took = ({ StartedAt, EndedAt }) => duration(new Date(EndedAt) - new Date(StartedAt));
  const note = (attempt) => attempt.Error ?? (attempt.RetryAfterSeconds && `Retry-After: ${attempt.RetryAfterSeconds} s`);
  const attempts = queued.Attempts.map((attempt, index) =>
    [index, time(attempt.StartedAt), [outcome(attempt), note(attempt) && make("small", note(attempt))], took(attempt)]);
  return [
    one && make("div.actions", functionLink(context, one, one.Owner), canCancel && cancelButton(context, one, id),
      canChange && [replayButton(context, one, id), deleteButton(context, one, id)]),
    facts([["Stored", time(queued.EnqueuedAt)], ["Not before", queued.NotBefore && time(queued.NotBefore)],
      ["Size", bytes(queued.Bytes)], ["Attempts", count(queued.Tries)]]),
    section("attempts", "Attempts", "", attempts.length > 0 && plainTable("Attempts", attempts)),
    section("content", "Content", content && bytes(content.BodyBytes),
      content && make("pre.output", { tabindex: 0 }, asText(content))),
  ];
}

const asText = ({ Method, PathAndQuery, Headers, Body }) =>
  [`${Method} ${PathAndQuery}`, ...Headers.map(([name, value]) => `${name}: ${value}`), "", Body ?? "(not text)"].join("\n");
