// Groups, each with its sleep in the last week, sorted by what could still be saved.

import { holdButton, postButton, routeName } from "./actions.js";
import { weekChart } from "./charts.js";
import { lazy, make, patch, stateSymbol } from "./dom.js";
import { age, count, number, percent, tidy } from "./format.js";
import { filter, legend, stateRow, tile } from "./functions.js";
import { functionKey } from "./stream.js";
import { facts, section, tableHead, tableSection } from "./table.js";

const RELOAD_MS = 60_000;
const HOUR_SECONDS = 3600;
/** The memory that costs about as much as one CPU, as in `slimfaas report`. */
const GIB_PER_CPU = 8;
const COLUMNS = [
	["Group and reason"],
	[["Up to 7 days", make("span.axis", { "aria-hidden": "true" }, "now")], "hour"],
	["Freed", "num"],
	["Still requested", "num"],
	[],
];

export function render(main, context) {
	const summary = make("dl.summary");
	const filters = make("div.filters");
	const body = make("tbody");
	const table = make("table.table.functions", tableHead(COLUMNS), body);
	const empty = make("p.empty");
	const keys = legend({ ready: "awake", none: "asleep" }, "Gaps were not observed.");
	main.append(summary, filters, table, keys, empty);

	return () => {
		const { state, path, query } = context;
		const minute = Math.floor(Date.now() / RELOAD_MS);
		const { value, error } = context.load("status-report?days=7", minute);
		const weeks = new Map(value?.Groups.map((week) => [functionKey(week), week]));
		const weekOf = (group) => weeks.get(functionKey(group));

		const visible = filter(context, "groups", [...state.Groups.values()], filters);
		visible.sort((a, b) => potential(weekOf(b)) - potential(weekOf(a)));

		const selected = state.Groups.get(path.join("/"));
		const rows = visible.map((group) => {
			const href = context.href(["groups", group.Namespace, group.Name], query);
			const inputs = [group, weekOf(group), href, group === selected];
			return lazy(functionKey(group), inputs, () => row(context, ...inputs));
		});

		patch(summary, value && totals(value.Groups));
		patch(body, rows);
		patch(empty, error?.message ?? (!rows.length && "No group matches."));
		table.hidden = !rows.length;
		if (selected) {
			showGroup(context, selected, weekOf(selected));
		}
	};
}

const potential = (week) =>
	week ? week.Remaining.CpuHours * GIB_PER_CPU + week.Remaining.MemoryGibHours : 0;

/** As in `slimfaas report`, the dry run of a group that nobody has called counts in no total. */
function totals(weeks) {
	const real = weeks.filter(({ Mode }) => Mode === "Real");
	const dry = weeks.filter(({ Mode, WasCalled }) => Mode === "Dry" && WasCalled);
	return [
		real.length > 0 && tile("Freed on average", ...averages(real, "Released")),
		dry.length > 0 && tile("Dry runs would free", ...averages(dry, "Released")),
		tile("Still requested", ...averages([...real, ...dry], "Remaining")),
	];
}

/** Adds up the average requests of groups, which say as much after minutes as after days. */
function averages(weeks, field) {
	const sum = (unit) =>
		weeks.reduce(
			(total, week) => total + (week[field][unit] * HOUR_SECONDS) / (week.ObservedSeconds || 1),
			0,
		);
	const format = (value) => (value < 10 ? value.toFixed(2) : number(value));
	return [`${format(sum("CpuHours"))} CPU`, `${format(sum("MemoryGibHours"))} GiB`];
}

function row(context, group, week, href, isSelected) {
	const link = make(
		"a",
		{ href },
		make("span", group.Name),
		group.Namespace !== group.Name && make("small", group.Namespace),
		group.RunMode === "Dry" && make("span.tag", "dry run"),
	);

	return stateRow(group, isSelected, link, [
		make("td.hour", week && weekChart(week)),
		make("td.num.ready", percent(week?.FreedShare ?? null)),
		make("td.num", week && averages([week], "Remaining").map((text) => make("div", text))),
		make("td.act", canAct(context, group) && scaleButton(context, group)),
	]);
}

const canAct = (context, group) => context.isAdministrator && group.RunMode !== "Dry";

function scaleButton(context, group) {
	const verb = ["Starting", "Awake"].includes(group.Phase) ? "Sleep" : "Wake";
	const path = `${verb.toLowerCase()}-group/${routeName(group)}`;
	return postButton(context, verb, path, `${verb} group ${group.Name}`);
}

function showGroup(context, group, week) {
	const actions = [scaleButton(context, group), holdButton(context, "group", group)];
	const members = group.Members.map(({ Name, State }) => {
		const href = context.href(["functions", group.Namespace, Name]);
		return [Name, make("a.link", { href }, Name), State];
	});

	const back = context.href(["groups"], context.query);
	context.panel(
		{ id: functionKey(group), title: group.Name, symbol: stateSymbol(group.State), back },
		make("p.verdict", tidy(group.Reason)),
		canAct(context, group) && make("div.actions", actions),
		week && weekSections(week),
		tableSection("Members", members, group.Namespace),
	);
}

function weekSections(week) {
	const figures = facts([
		[week.Mode === "Dry" ? "Would free" : "Frees", averages([week], "Released").join(", ")],
		["In the way", week.Obstacle],
		["Wakes", count(week.Wakes)],
		["Not observed", week.UnobservedSeconds && age(week.UnobservedSeconds)],
	]);
	const causes = week.KeptAwakeBy.map(({ Cause, Seconds, Remedy }) => [
		Cause,
		[Cause, make("small", Remedy)],
		age(Seconds),
	]);
	const warnings = week.Warnings.map((text) => [text, text]);

	return [
		weekChart(week),
		section("Last 7 days", figures),
		tableSection("Kept awake by", causes),
		tableSection("Warnings", warnings),
	];
}
