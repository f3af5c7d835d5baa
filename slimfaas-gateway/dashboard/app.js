// The application shell: routing, navigation bar, search, panel, dialogs, and the connection to the gateway.
//
// A page is a module with `render(main, context)`. It is called when the page opens, fills `main`, and returns a function
// that is called after each change of the state or the URL, and at least once a second. The context has
//
//   state                    see `apply` in stream.js
//   path, query              the rest of the URL: ["default", "catalog"] and `URLSearchParams`
//   href(path, query), go(path, query)     build or open the URL of a page, such as ["functions", "default", "catalog"]
//   isAdministrator          whether the token allows actions, logs and the contents of requests
//   request(path, options)   `fetch` with the token; fails with the gateway's reason
//   load(path, version)      `{ value, error }` of a JSON document; loaded again when `version`, which may be a function of
//                            the value, differs from the last one
//   act(method, path, body)  sends a mutating request; resolves to the response, or shows the error and yields false
//   notify(text)             shows a toast for a few seconds
//   ask(title, content, action, isDangerous)   a dialog; resolves to its `FormData`, or null
//   panel(options, ...children)            shows details beside the page until an update does not call it; `options` are
//                            `id`, `title`, `symbol`, `back` (URL without the panel) and `isWide`
//   signal, panelSignal      aborted when the page, or the panel with this `id`, closes

import { make, patch, symbol } from "./dom.js";
import { plural, time } from "./format.js";
import { SignInRequired, request } from "./request.js";
import { signInForm } from "./sign-in.js";
import { follow } from "./stream.js";

/** Page titles, keyed by module name. */
const PAGES = {
  functions: "Functions", traffic: "Traffic", queues: "Queues", jobs: "Jobs", gateways: "Gateways", api: "API",
};
const REFRESH = 1000;
const NOTICE = 6000;
const ID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;

const [main, panel, dialog, search] = ["main", "panel", "dialog", "search"].map((id) => document.getElementById(id));
let page = null;          // name of the current page
let update = () => {};    // its update callback
let pageEnd = new AbortController();
let panelEnd = new AbortController();
let documents = new Map();
let refreshing, noticeEnd;

const context = {
  state: null,
  path: [],
  query: new URLSearchParams(),
  get isAdministrator() { return context.state?.Access === "Administrator"; },
  get signal() { return pageEnd.signal; },
  get panelSignal() { return panelEnd.signal; },

  href(path, query = "") {
    const text = new URLSearchParams(query).toString();
    return `#/${path.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
  },
  go(path, query) { location.hash = context.href(path, query); },

  request: (path, options) => request(path, options).catch((error) => {
    if (error instanceof SignInRequired) showSignIn();
    throw error;
  }),

  load(path, version) {
    const known = documents.get(path) ?? { value: undefined, error: undefined };
    documents.set(path, known);
    const wanted = typeof version === "function" ? version(known.value) : version;
    if (known.version === wanted || known.isLoading) return known;
    Object.assign(known, { version: wanted, isLoading: true });
    const { signal } = pageEnd;
    context.request(path, { signal }).then((response) => response.json())
      .then((value) => Object.assign(known, { value, error: undefined }), (error) => Object.assign(known, { error }))
      .then(() => {
        known.isLoading = false;
        if (!signal.aborted) refresh();
      });
    return known;
  },

  async act(method, path, body) {
    try {
      const json = { "Content-Type": "application/json" };
      const response = await context.request(path, { method, ...(body && { body: JSON.stringify(body), headers: json }) });
      return response;
    } catch (error) {
      context.notify(error.message);
      return false;
    }
  },

  notify(text) {
    const toast = document.getElementById("toast");
    toast.textContent = text;
    clearTimeout(noticeEnd);
    noticeEnd = setTimeout(() => toast.replaceChildren(), NOTICE);
  },

  ask: (title, content, action, isDangerous = false) => new Promise((resolve) => {
    let answer = null;
    const onsubmit = (event) => {
      event.preventDefault();
      answer = new FormData(event.target);
      dialog.close();
    };
    dialog.replaceChildren(make("form", { onsubmit }, make("h2", { id: "dialog-title" }, title), content,
      make("div.actions",
        make("button.button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
        make("button", { class: `button ${isDangerous ? "danger" : "primary"}` }, action))));
    dialog.onclose = () => resolve(answer);
    dialog.showModal();
  }),

  panel({ id, title, symbol: icon, back, isWide }, ...children) {
    const isNew = panel.dataset.id !== id;
    if (isNew) {
      endPanel();
      panel.replaceChildren();
      panel.dataset.id = id;
    }
    panel.isCurrent = true;
    panel.hidden = false;
    panel.classList.toggle("is-wide", Boolean(isWide));
    patch(panel, make("header", { key: "header" }, icon, make("h2", title),
      make("a.icon", { id: "close", href: back, "aria-label": "Close" }, symbol("close"))), children);
    if (isNew) {
      panel.scrollTop = 0;
      // Move the focus into the panel when it covers the page.
      if (getComputedStyle(panel).position === "fixed") panel.focus({ preventScroll: true });
    }
  },
};

function endPanel() {
  panelEnd.abort();
  panelEnd = new AbortController();
  delete panel.dataset.id;
}

/** Renders the current state and URL. */
function refresh() {
  clearTimeout(refreshing);
  refreshing = setTimeout(refresh, REFRESH);
  if (!context.state || document.hidden) return;
  panel.isCurrent = false;
  update();
  if (panel.isCurrent || panel.hidden) return;
  endPanel();
  panel.hidden = true;
  panel.replaceChildren();
}

async function navigate() {
  const [address, query] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, ...path] = address.split("/").map((part) => { try { return decodeURIComponent(part); } catch { return part; } });
  Object.assign(context, { path, query: new URLSearchParams(query) });
  if (search !== document.activeElement) search.value = context.query.get("q") ?? "";
  const wanted = name in PAGES ? name : "functions";
  if (!context.state) return;
  if (wanted !== page) {
    page = wanted;
    pageEnd.abort();
    pageEnd = new AbortController();
    documents = new Map();
    update = () => {};
    refresh();
    showBar();
    document.querySelector("nav [aria-current]").scrollIntoView({ block: "nearest", inline: "center" });
    document.title = `${PAGES[page]} · SlimFaas`;
    try {
      const { render } = await import(`./${page}.js`);
      if (page !== wanted) return;
      main.className = page;
      main.replaceChildren(make("h1.hidden", PAGES[page]));
      scrollTo(0, 0);
      update = render(main, context) ?? (() => {});
    } catch (error) {
      main.replaceChildren(make("p.empty", `This page could not be loaded: ${error.message}`));
    }
  }
  refresh();
}

/** Renders the navigation bar. `lostAt` and `reason` are set while disconnected. */
function showBar(lostAt, reason) {
  if (!context.state && !lostAt) return;
  const { Functions, Gateways, Summary } = context.state ?? {};
  const dead = Summary?.DeadLetters;
  const count = dead > 0 && make("span.count", { "aria-label": plural(dead, "dead letter") }, dead > 99 ? "99+" : dead);
  patch(document.getElementById("pages"), Object.entries(PAGES).map(([name, title]) =>
    make("a", { href: `#/${name}`, "aria-current": name === page && "page" }, title, name === "queues" && count)));
  const leader = [...Gateways?.values() ?? []].find((gateway) => gateway.Role === "Leader");
  const gateways = leader && ` · ${leader.Name} leads${Gateways.size > 1 ? ` ${Gateways.size} gateways` : ""}`;
  const state = lostAt ? "Attention" : "Awake";
  const live = document.getElementById("live");
  live.title = reason ?? "";
  patch(live, symbol(state, state), make("span", lostAt ? `No connection since ${time(lostAt)}` : "Live",
    !lostAt && gateways && make("span.wide", gateways)));
  document.body.classList.toggle("is-stale", Boolean(lostAt && Functions));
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

/** Opens a request or run by its ID, or filters functions by name. */
function find(isEntered) {
  const text = search.value.trim();
  if (!context.state) return;
  if (ID.test(text)) {
    const job = [...context.state.Jobs.values()].find((one) => one.RunningJobs?.some((run) => run.ElementId === text));
    return job ? context.go(["jobs", job.Name, text]) : context.go(["queues", "-", text]);
  }
  const query = new URLSearchParams(page === "functions" ? context.query : "");
  if (text) query.set("q", text);
  else query.delete("q");
  const first = isEntered && text && page === "functions" && main.querySelector("tr.row a");
  if (first) location.hash = first.hash;
  // Typing adds no browser history entries.
  else if (text || page === "functions") location.replace(context.href(["functions"], query));
}

search.addEventListener("input", () => find(false));
document.getElementById("find").addEventListener("submit", (event) => {
  event.preventDefault();
  find(true);
});
document.addEventListener("keydown", (event) => {
  if (dialog.open || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "/" && !event.target.matches("input, textarea, select")) {
    event.preventDefault();
    search.select();
  }
  if (event.key === "Escape" && !panel.hidden) document.getElementById("close").click();
});
document.getElementById("theme").addEventListener("click", () => {
  const isDark = getComputedStyle(document.documentElement).getPropertyValue("color-scheme") === "dark"
    || (!document.documentElement.dataset.theme && matchMedia("(prefers-color-scheme: dark)").matches);
  localStorage.setItem("slimfaas-theme", document.documentElement.dataset.theme = isDark ? "light" : "dark");
});
const theme = localStorage.getItem("slimfaas-theme");
if (theme) document.documentElement.dataset.theme = theme;
addEventListener("hashchange", navigate);

main.replaceChildren(make("p.empty.is-late", "Connecting to the gateway…"));
showBar();
follow((state) => {
  const isFirst = !context.state;
  context.state = state;
  showBar();
  if (isFirst) navigate();
  else refresh();
}, (lostAt, reason) => {
  showBar(lostAt, reason);
  if (!context.state) main.replaceChildren(make("p.empty", `${reason} Trying again…`));
}).catch((error) => {
  if (!(error instanceof SignInRequired)) throw error;
  showSignIn();
});
