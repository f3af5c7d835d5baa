// Jobs with their runs and schedules, and the output of a run.

import { button, lazy, make, patch, symbol } from "./dom.js";
import { duration, fromTicks, time } from "./format.js";
import { logView } from "./logs.js";
import { plainTable, section, table } from "./table.js";

/** Symbols of a run's states. */
const STATES = {
  Queued: "Asleep", Pending: "Starting", Running: "Starting", Succeeded: "Awake", Failed: "Attention",
  ImagePullBackOff: "Attention",
};
const STARTED = ["Pending", "Running", "ImagePullBackOff"];
/** Poll interval for the runs of a job, in milliseconds. */
const REFRESH = 2000;

const route = (job) => encodeURIComponent(job.Name);
const runState = (run) => (run?.Reason ? "Attention" : STATES[run?.Status] ?? "Asleep");
const runSymbol = (run) => symbol(runState(run), runState(run), run?.Status);
const isStarted = (run) => STARTED.includes(run.Status);

export function render(main, context) {
  const jobs = table("jobs", "Jobs", [["Job"], ["Running", "num"], ["Next run", "num"], ["Last run", "num"], ["", "act"]]);
  const empty = make("div.empty");
  main.append(jobs.node, empty);

  return () => {
    const { state, path: [name, run], isAdministrator } = context;
    const all = [...state.Jobs.values()].sort((a, b) => (a.Name < b.Name ? -1 : 1));
    jobs.show(all.map((job) => lazy(job.Name, [job, job.Name === name, isAdministrator],
      () => row(jobs, context, job, job.Name === name))));
    patch(empty, !all.length && [make("h2", "No jobs yet"),
      make("p", "A suspended CronJob with the annotation ", make("code", "SlimFaas/Job: \"true\""), " appears here.")]);
    const job = state.Jobs.get(name);
    if (job && run) showRun(context, job, run);
    else if (job) showJob(context, job);
  };
}

function row(jobs, context, job, isSelected) {
  const running = job.RunningJobs.filter(isStarted).length;
  const [last] = job.RunningJobs.filter((run) => !isStarted(run)).sort((a, b) => b.StartTimestamp - a.StartTimestamp);
  const next = Math.min(...job.Schedules.map((one) => one.NextExecutionTimestamp ?? Infinity));
  return jobs.row({ "aria-selected": isSelected && "true" },
    [make("a", { href: context.href(["jobs", job.Name]) }, job.Name), make("small", job.Visibility.toLowerCase())],
    running > 0 && `${running} of ${job.NumberParallelJob}`, next < Infinity && time(next * 1000),
    last && [runSymbol(last), ` ${time(fromTicks(last.StartTimestamp))}`], context.isAdministrator && runButton(context, job));
}

const loadRuns = (context, job) => context.load(`job/${route(job)}`, Math.floor(Date.now() / REFRESH));

function showJob(context, job) {
  const { value: runs, error } = loadRuns(context, job);
  const { isAdministrator } = context;
  const newestFirst = [...runs ?? []].sort((a, b) => b.InQueueTimestamp - a.InQueueTimestamp);
  // Schedules from the job's definition cannot be deleted.
  const deletable = isAdministrator ? context.load(`job-schedules/${route(job)}`, job).value ?? [] : [];
  context.panel({ id: `job ${job.Name}`, title: job.Name, back: context.href(["jobs"]) },
    make("p.sub", `${job.Visibility.toLowerCase()} · up to ${job.NumberParallelJob} at once`,
      job.Image && [" · ", make("code", job.Image)]),
    isAdministrator && make("div.actions", runButton(context, job), scheduleButton(context, job)),
    job.Problems?.map(({ Key, Message }) => make("p.problem", make("code", Key), ` ${Message}`)),
    error && make("p.error", error.message),
    section("runs", "Runs", "newest first", newestFirst.length
      ? plainTable("Runs", newestFirst.map((run) => runCells(context, job, run)))
      : make("p.muted", runs ? "None now. Runs are shown for a while after their end." : "Loading…")),
    section("schedules", "Schedules", "", job.Schedules.length > 0 && plainTable("Schedules",
      job.Schedules.map((one) => scheduleCells(context, job, one, deletable.some(({ Id }) => Id === one.Id))))));
}

function runCells(context, job, run) {
  const href = context.href(["jobs", job.Name, run.Id]);
  return [run.Id, [runSymbol(run), " ", make("a.link", { href }, time(fromTicks(run.InQueueTimestamp)))],
    [run.Status, run.Reason && make("small", run.Reason)], context.isAdministrator && stopButton(context, job, run)];
}

function scheduleCells(context, job, { Id, Schedule, TimeZone = "UTC", NextExecutionTimestamp: next }, isDeletable) {
  const remove = () => context.act("DELETE", `job-schedules/${route(job)}/${Id}`);
  return [Id, [make("code", Schedule), make("small", TimeZone)], next ? `next: ${time(next * 1000)}` : "never",
    isDeletable && button("Delete", remove)];
}

function showRun(context, job, id) {
  const { value: runs } = loadRuns(context, job);
  const run = runs?.find((one) => one.Id === id);
  const { isAdministrator } = context;
  const path = `job/${route(job)}/${encodeURIComponent(id)}/logs?follow=true`;
  // A run has no output before its process runs.
  const hasOutput = Boolean(run) && run.Status !== "Queued" && run.Status !== "Pending";
  const verdict = !runs ? "Loading…" : run ? describe(run) : "This run ended some time ago, or was deleted.";
  const back = context.href(["jobs", job.Name]);
  context.panel({ id: `${path} ${hasOutput}`, title: job.Name, symbol: runSymbol(run), back, isWide: true },
    make("p.sub", "run ", make("code", id)),
    make("p.verdict", verdict),
    isAdministrator && run && make("div.actions", stopButton(context, job, run)),
    isAdministrator && hasOutput && logView(context, path));
}

function describe(run) {
  const before = run.PositionInQueue;
  if (run.Status === "Queued" && !run.Reason) return before > 0 ? `Queued: ${before} before it.` : "Queued: it is the next one.";
  const lasts = isStarted(run) ? ` for ${duration(Date.now() - fromTicks(run.StartTimestamp))}` : "";
  return `${run.Status}${lasts}${run.Reason ? `: ${run.Reason}` : ""}`;
}

/** Returns the button that stops a run, unless the run has ended. */
function stopButton(context, job, run) {
  const isQueued = run.Status === "Queued";
  if (!isQueued && !isStarted(run)) return null;
  return button(isQueued ? "Remove" : "Stop", () => context.act("DELETE", `job/${route(job)}/${run.Id}`));
}

/** A labelled field of a dialog. */
const field = (name, title, hint, attributes, tag = "input") => [make("label", { for: name }, title),
  make(tag, { id: name, name, autocomplete: "off", spellcheck: "false", "aria-describedby": `${name}-hint`, ...attributes }),
  make("p.muted", { id: `${name}-hint` }, hint)];
const argumentsField = () =>
  field("args", "Arguments", "One on each line. Without any, the job's own apply.", { rows: 4 }, "textarea");

function argumentsOf(form) {
  const Args = form.get("args").split(/\r?\n/).filter((line) => line !== "");
  return Args.length ? { Args } : {};
}

const runButton = (context, job) => button("Run…", async () => {
  const form = await context.ask(`Run ${job.Name}`, argumentsField(), "Run");
  const response = form && await context.act("POST", `job/${route(job)}`, argumentsOf(form));
  if (response) context.go(["jobs", job.Name, (await response.json()).Id]);
}, { "aria-label": `Run… ${job.Name}` });

const scheduleButton = (context, job) => button("Schedule…", async () => {
  const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
  const example = "Minute, hour, day, month and weekday. 0 4 * * 1-5 is every working day at 04:00.";
  const form = await context.ask(`Schedule ${job.Name}`, [
    field("schedule", "Cron expression", example, { required: "" }),
    field("zone", "Time zone", "Such as Europe/Paris.", { value: timeZone, required: "" }), argumentsField()], "Schedule");
  if (!form) return;
  const schedule = { Schedule: form.get("schedule"), TimeZone: form.get("zone"), ...argumentsOf(form) };
  await context.act("POST", `job-schedules/${route(job)}`, schedule);
});
