// Groups: the workloads that sleep and wake as one.

import { holdButton, routeName } from "./actions.js";
import { button, lazy, make, stateSymbol } from "./dom.js";
import { number, plural, resources, tidy } from "./format.js";
import { functionKey } from "./stream.js";

const CARDS_MAX = 12;

export const groupOf = ({ state }, { Namespace, Group }) =>
	Group && state.Groups.get(`${Namespace}/${Group.Name}`);

/** Returns a card for each group that has one of `functions` as a member. */
export function groupCards(context, functions) {
	const groups = new Set(functions.map((fn) => groupOf(context, fn)).filter(Boolean));
	const cards = [...groups]
		.slice(0, CARDS_MAX)
		.map((group) => lazy(functionKey(group), [group], () => card(context, group)));
	const omitted = groups.size - cards.length;
	return [cards, omitted > 0 && make("p.intro", `Search to see ${plural(omitted, "more group")}.`)];
}

function card(context, group) {
	const { Name, Namespace, Phase, SavedRequests, RelayedConnections } = group;
	const isPartlyUp = Phase === "Asleep" && group.State === "Awake";
	const figures = [
		`${isPartlyUp ? "Idle" : Phase} in ${Namespace}`,
		`slept ${number(group.HoursSlept)} of 24 h`,
		SavedRequests && `saves ${resources(SavedRequests)}`,
		RelayedConnections && plural(RelayedConnections, "relayed connection"),
	];
	const title = make("h2", stateSymbol(group.State), ` ${Name}`);
	const members = group.Members.map((member) => {
		const href = context.href(["functions", Namespace, member.Name]);
		return make("a", { href, title: member.Reason }, stateSymbol(member.State), member.Name);
	});
	const actions = [holdButton(context, "group", group), scaleButton(context, group)];

	return make(
		"article",
		make("header", title, context.isAdministrator && actions),
		make("p", tidy(group.Reason)),
		make("div.actions", members),
		make("small", figures.filter(Boolean).join(" · ")),
	);
}

function scaleButton(context, group) {
	const verb = ["Starting", "Awake"].includes(group.Phase) ? "Sleep" : "Wake";
	const path = `${verb.toLowerCase()}-group/${routeName(group)}`;
	const attributes = { "aria-label": `${verb} group ${group.Name}` };
	return button(verb, () => context.act("POST", path), attributes);
}
