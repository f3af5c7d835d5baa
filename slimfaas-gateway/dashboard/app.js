// The shell: routing, navigation, search, panel, dialogs and the connection.
//
// A page is a module with `render(main, context)`. It fills `main` when the page opens, and returns
// a function that runs after each change of the state or the URL, and at least once a second. The
// context has
//
// - state: see `apply` in stream.js
// - path, query: the rest of the URL, as ["default", "catalog"] and `URLSearchParams`
// - href(path, query), go(path, query): build or open the URL of a page, such as ["jobs", "mail"]
// - isAdministrator: whether the token allows actions, logs and the contents of requests
// - request(path, options): `fetch` with the token; fails with the gateway's reason
// - load(path, version): `{ value, error }` of a JSON document; loaded again when `version`, which
//   may be a function of the value, differs from the last one
// - act(method, path, body): sends a mutating request; resolves to the response, or shows the
//   error and yields false
// - notify(text): shows a brief toast
// - ask(title, content, action, style): a dialog; resolves to its `FormData`, or null
// - panel(options, ...children): shows details beside the page until an update does not call it;
//   `options` are `id`, `title`, `symbol`, `back` (URL without the panel) and `isWide`
// - signal, panelSignal: aborted when the page, or the panel with this `id`, closes

import { make, patch, symbol } from "./dom.js";
import { plural, time, withParameter } from "./format.js";
import { SignInRequired, request } from "./request.js";
import { signInForm } from "./sign-in.js";
import { follow } from "./stream.js";

/** Titles by module name. */
const PAGES = {
	groups: "Groups",
	functions: "Functions",
	traffic: "Traffic",
	queues: "Queues",
	jobs: "Jobs",
	gateways: "Gateways",
	api: "API",
};
const REFRESH_MS = 1000;
const NOTICE_MS = 6000;
const ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;

const main = document.getElementById("main");
const panel = document.getElementById("panel");
const dialog = document.getElementById("dialog");
const search = document.getElementById("search");

let page = null; // name of the current page
let update = () => {}; // its update callback
let pageEnd = new AbortController();
let panelEnd = new AbortController();
let documents = new Map();
let refreshTimer;
let noticeTimer;

const context = {
	state: null,
	path: [],
	query: new URLSearchParams(),
	get isAdministrator() {
		return context.state?.Access === "Administrator";
	},
	get signal() {
		return pageEnd.signal;
	},
	get panelSignal() {
		return panelEnd.signal;
	},

	href(path, query = "") {
		const text = new URLSearchParams(query).toString();
		return `#/${path.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
	},
	go(path, query) {
		location.hash = context.href(path, query);
	},

	request: (path, options) =>
		request(path, options).catch((error) => {
			if (error instanceof SignInRequired) {
				showSignIn();
			}
			throw error;
		}),

	load(path, version) {
		const entry = documents.get(path) ?? {};
		documents.set(path, entry);

		const wanted = typeof version === "function" ? version(entry.value) : version;
		if (entry.version !== wanted && !entry.isLoading) {
			entry.version = wanted;
			reload(entry, path);
		}
		return entry;
	},

	async act(method, path, body) {
		const options = { method };
		if (body) {
			options.body = JSON.stringify(body);
			options.headers = { "Content-Type": "application/json" };
		}

		try {
			return await context.request(path, options);
		} catch (error) {
			context.notify(error.message);
			return false;
		}
	},

	notify(text) {
		const toast = document.getElementById("toast");
		toast.textContent = text;
		clearTimeout(noticeTimer);
		noticeTimer = setTimeout(() => toast.replaceChildren(), NOTICE_MS);
	},

	ask: (title, content, action, style = "primary") =>
		new Promise((resolve) => {
			let answer = null;
			const onsubmit = (event) => {
				event.preventDefault();
				answer = new FormData(event.target);
				dialog.close();
			};

			const heading = make("h2", { id: "dialog-title" }, title);
			const actions = make(
				"div.actions",
				make("button.button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
				make("button.button", { class: style }, action),
			);
			dialog.replaceChildren(make("form", { onsubmit }, heading, content, actions));
			dialog.onclose = () => resolve(answer);
			dialog.showModal();
		}),

	panel({ id, title, symbol: icon, back, isWide }, ...children) {
		const isNew = panel.dataset.id !== id;
		if (isNew) {
			endPanel();
			panel.dataset.id = id;
		}

		panel.isCurrent = true;
		panel.hidden = false;
		panel.classList.toggle("is-wide", Boolean(isWide));
		const close = make(
			"a.icon",
			{ id: "close", href: back, "aria-label": "Close" },
			symbol("close"),
		);
		patch(panel, make("header", { key: "header" }, icon, make("h2", title), close), children);

		if (isNew) {
			panel.scrollTop = 0;
			// Move the focus into the panel when it covers the page.
			if (getComputedStyle(panel).position === "fixed") {
				panel.focus({ preventScroll: true });
			}
		}
	},
};

async function reload(entry, path) {
	const { signal } = pageEnd;
	entry.isLoading = true;
	try {
		const response = await context.request(path, { signal });
		entry.value = await response.json();
		entry.error = undefined;
	} catch (error) {
		entry.error = error;
	}
	entry.isLoading = false;

	if (!signal.aborted) {
		refresh();
	}
}

function endPanel() {
	panelEnd.abort();
	panelEnd = new AbortController();
	delete panel.dataset.id;
	panel.replaceChildren();
}

/** Renders the current state and URL. */
function refresh() {
	clearTimeout(refreshTimer);
	refreshTimer = setTimeout(refresh, REFRESH_MS);
	if (!context.state || document.hidden) {
		return;
	}

	// The panel closes unless the update shows it again.
	panel.isCurrent = false;
	update();
	if (!panel.isCurrent && !panel.hidden) {
		endPanel();
		panel.hidden = true;
	}
}

function decodeSegment(segment) {
	try {
		return decodeURIComponent(segment);
	} catch {
		return segment;
	}
}

const homePage = () => (context.state?.Groups.size ? "groups" : "functions");

function navigate() {
	const [address, query] = location.hash.replace(/^#\/?/, "").split("?");
	const [name, ...path] = address.split("/").map(decodeSegment);
	context.path = path;
	context.query = new URLSearchParams(query);
	if (search !== document.activeElement) {
		search.value = context.query.get("q") ?? "";
	}
	if (!context.state) {
		return;
	}

	// The link that skips to the content must not leave the page.
	const fallback = name === "main" && page ? page : homePage();
	const wanted = name in PAGES ? name : fallback;
	if (wanted === page) {
		refresh();
	} else {
		openPage(wanted);
	}
}

function closePage() {
	pageEnd.abort();
	pageEnd = new AbortController();
	documents = new Map();
	update = () => {};
	refresh();
}

async function openPage(name) {
	page = name;
	closePage();
	showBar();
	document
		.querySelector("nav [aria-current]")
		.scrollIntoView({ block: "nearest", inline: "center" });
	document.title = `${PAGES[page]} · SlimFaas`;

	try {
		const { render } = await import(`./${page}.js`);
		if (page !== name) {
			return; // another page was opened meanwhile
		}

		main.className = page;
		main.replaceChildren(make("h1.hidden", PAGES[page]));
		scrollTo(0, 0);
		update = render(main, context);
	} catch (error) {
		main.replaceChildren(make("p.empty", `This page could not be loaded: ${error.message}`));
	}
	refresh();
}

/** Renders the navigation bar. `lostAt` and `reason` are set while disconnected. */
function showBar(lostAt, reason) {
	patch(document.getElementById("pages"), Object.entries(PAGES).map(pageLink));

	const missing = context.state?.Summary?.MissingGateways?.join(", ");
	const problem = lostAt ? `No connection since ${time(lostAt)}` : missing && `Not counted: ${missing}`;
	const live = document.getElementById("live");
	live.title = reason ?? "";
	patch(live, symbol(problem ? "Attention" : "Awake"), make("span", problem ?? ["Live", leaderNote()]));
	document.body.classList.toggle("is-stale", Boolean(lostAt && context.state));
}

function pageLink([name, title]) {
	if (name === "groups" && name !== page && name !== homePage()) {
		return null;
	}

	const link = make("a", { href: `#/${name}`, "aria-current": name === page && "page" }, title);
	const dead = context.state?.Summary?.DeadLetters;
	if (name === "queues" && dead > 0) {
		const label = plural(dead, "dead letter");
		link.append(make("span.count", { "aria-label": label }, dead > 99 ? "99+" : dead));
	}
	return link;
}

function leaderNote() {
	const gateways = [...context.state.Gateways.values()];
	const leader = gateways.find(({ Role }) => Role === "Leader");
	const total = gateways.length > 1 ? ` ${gateways.length} gateways` : "";
	return leader && make("span.wide", ` · ${leader.Name} leads${total}`);
}

function showSignIn() {
	context.state = null;
	panel.hidden = true;
	document.body.classList.add("is-signed-out");
	document.title = "Sign in · SlimFaas";
	main.className = "sign-in";
	main.replaceChildren(signInForm());
	document.getElementById("token").focus();
}

/** Opens a request or run by its ID, or filters groups or functions by name. */
function find(event) {
	const text = search.value.trim();
	if (!context.state) {
		return;
	}
	if (ID.test(text)) {
		openById(text);
		return;
	}

	const list = page === "groups" ? page : "functions";
	const firstMatch = text && page === list && main.querySelector("tr.row a");
	if (event.type === "submit" && firstMatch) {
		location.hash = firstMatch.hash;
	} else if (text || page === list) {
		// Typing adds no browser history entries.
		const query = withParameter(page === list ? context.query : "", "q", text);
		location.replace(context.href([list], query));
	}
}

function openById(id) {
	const jobs = [...context.state.Jobs.values()];
	const owner = jobs.find((job) => job.RunningJobs?.some((run) => run.ElementId === id));
	context.go(owner ? ["jobs", owner.Name, id] : ["queues", "-", id]);
}

search.addEventListener("input", find);
document.getElementById("find").addEventListener("submit", (event) => {
	event.preventDefault();
	find(event);
});

document.addEventListener("keydown", (event) => {
	if (dialog.open || event.ctrlKey || event.metaKey || event.altKey) {
		return;
	}
	if (event.key === "/" && !event.target.matches("input, textarea, select")) {
		event.preventDefault();
		search.select();
	}
	if (event.key === "Escape" && !panel.hidden) {
		document.getElementById("close").click();
	}
});

const root = document.documentElement;
document.getElementById("theme").addEventListener("click", () => {
	const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
	root.dataset.theme = (root.dataset.theme ?? preferred) === "dark" ? "light" : "dark";
	localStorage.setItem("slimfaas-theme", root.dataset.theme);
});
const theme = localStorage.getItem("slimfaas-theme");
if (theme) {
	root.dataset.theme = theme;
}

function onState(state) {
	const isFirst = !context.state;
	context.state = state;
	showBar();
	if (isFirst) {
		navigate();
	} else {
		refresh();
	}
}

function onLoss(lostAt, reason) {
	showBar(lostAt, reason);
	if (!context.state) {
		main.replaceChildren(make("p.empty", `${reason} Trying again…`));
	}
}

addEventListener("hashchange", navigate);
main.replaceChildren(make("p.empty.is-late", "Connecting to the gateway…"));
follow(onState, onLoss).catch((error) => {
	if (!(error instanceof SignInRequired)) {
		throw error;
	}
	showSignIn();
});
