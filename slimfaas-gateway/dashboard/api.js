// The operations of all functions, from the gateway's OpenAPI document, and a form that calls one of them.

import { wakeButton } from "./actions.js";
import { button, lazy, make, patch, symbol } from "./dom.js";
import { bytes, duration, plural } from "./format.js";
import { bodySample, control, resolve, schemaTree } from "./schema.js";
import { section, table } from "./table.js";

const METHODS = ["get", "post", "put", "patch", "delete", "head", "options", "trace"];
/** Operation count above which only one function is expanded. */
const ROWS = 200;
/** Maximum number of response characters shown. */
const SHOWN = 100_000;

export function render(main, context) {
  const intro = make("p.intro");
  const operations = table("operations", "Operations", [["Operation"], ["Summary", "extra"]]);
  const missing = table("missing", "Functions without a document", [["Functions without an API document"], ["", "act"]]);
  const empty = make("div.empty");
  main.append(intro, operations.node, missing.node, empty);

  return () => {
    // A function that has started may have a new document.
    const functions = [...context.state.Functions.values()];
    const running = functions.filter((one) => one.State === "Awake").map(({ Name }) => Name).join();
    const { value: api, error } = context.load("openapi.json", running);
    if (!api) {
      patch(empty, make("p", error ? error.message : "Reading the documents of the functions…"));
      return;
    }
    const all = operationsOf(api);
    const [name, address] = context.path;
    const groups = [...new Set(all.map((one) => one.name))];
    patch(intro, all.length > 0 && [`${plural(all.length, "operation")} of ${plural(groups.length, "function")}, also at `,
      make("code", "/openapi.json"), " for generators and Swagger UI."]);
    operations.show(groups.map((group) => {
      const own = functionOf(context, group);
      const rows = all.length > ROWS && name !== group ? [] : all.filter((one) => one.name === group);
      return [groupRow(context, api, group, own), rows.map((one) =>
        lazy(`${group} ${one.address}`, [api, name === group && address === one.address], () =>
          operationRow(operations, context, one, name === group && address === one.address)))];
    }).flat());
    const reasons = Object.entries(api["x-slimfaas-missing"] ?? {});
    missing.show(reasons.map(([group, reason]) => missingRow(missing, context, group, reason)));
    patch(empty, !all.length && !reasons.length && [make("h2", "No API documents yet"),
      make("p", "The operations of each function appear here if it serves an OpenAPI document, as most frameworks do.")]);
    const selected = all.find((one) => one.name === name && one.address === address);
    if (selected) showOperation(context, api, selected);
  };
}

function operationsOf(api) {
  return Object.entries(api.paths).flatMap(([path, item]) => METHODS.filter((method) => item[method]).map((method) => {
    const [, , name] = path.split("/");
    const inner = path.slice(`/function/${name}`.length);
    return { name, path, inner, method: method.toUpperCase(), common: item.parameters, address: `${method} ${inner}`, ...item[method] };
  }));
}

/** Finds a function by name; the document omits the gateway's own namespace. */
const functionOf = (context, name) =>
  [...context.state.Functions.values()].find((one) => one.Name === name || `${one.Name}.${one.Namespace}` === name);

const stateOf = (own) => own && symbol(own.State, own.State, own.State);

const groupRow = (context, api, group, own) => make("tr.group", { key: group, role: "row" },
  make("th", { colspan: 2, role: "rowheader", scope: "rowgroup" }, stateOf(own),
    make("a", { href: context.href(["api", group]) }, group),
    make("small", api.tags.find((tag) => tag.name === group)?.description)));

const operationRow = (operations, context, one, isSelected) => operations.row({ "aria-selected": isSelected && "true" },
  [method(one), make("a", { href: context.href(["api", one.name, one.address]) }, one.inner)],
  [one.summary, one.deprecated && make("span.tag", "deprecated")]);

const method = (one) => make("span.method", { class: one.method }, one.method);

function missingRow(missing, context, name, reason) {
  const own = functionOf(context, name);
  const canWake = own?.State === "Asleep" && context.isAdministrator;
  return missing.row({ key: name }, [stateOf(own), name, make("small", reason)], canWake && wakeButton(context, own));
}

function showOperation(context, api, one) {
  const own = functionOf(context, one.name);
  const isAsleep = own?.State === "Asleep" && context.isAdministrator;
  const id = `api ${one.name} ${one.address}`;
  context.panel({ id, title: one.summary || one.inner, symbol: stateOf(own), back: context.href(["api"]), isWide: true },
    make("p.sub", method(one), make("code", one.path)),
    one.description && make("p.prose", one.description),
    isAsleep && make("p.muted", { key: "asleep" }, `${one.name} is asleep. A request wakes it.`),
    // Built once, so that updates never overwrite user input.
    lazy("form", [context.isAdministrator], () => form(context, api, one)),
    lazy("schemas", [], () => make("div", schemas(api, one))));
}

function schemas(api, one) {
  const part = (title, { description, content }) => {
    const [type, media] = Object.entries(content ?? {})[0] ?? [];
    return section(title, title, type ?? "", [description && make("p.muted", description), schemaTree(api, media?.schema)]);
  };
  return [one.requestBody && part("Request", resolve(api, one.requestBody)),
    Object.entries(one.responses).map(([status, value]) => part(status, resolve(api, value)))];
}

function form(context, api, one) {
  // Parameters of the operation override those of its path. OpenAPI describes `Authorization` as security.
  const parameters = new Map([...one.common ?? [], ...one.parameters ?? []].map((parameter) => resolve(api, parameter))
    .filter((parameter) => parameter.in !== "cookie").map((parameter) => [`${parameter.in}-${parameter.name}`, parameter]));
  if (one.security?.length) parameters.set("authorization", { name: "Authorization", in: "header", schema: { type: "string" } });
  const [type, media] = Object.entries(resolve(api, one.requestBody).content ?? {})[0] ?? [];
  const schema = resolve(api, media?.schema);
  const isForm = /form/.test(type);
  const parts = Object.entries((isForm && schema.properties) || {})
    .map(([name, property]) => ({ name, in: "form", required: schema.required?.includes(name), schema: property }));
  const fields = [...parameters.values(), ...parts].map((field) => ({ ...field, input: control(api, field) }));
  const body = type && !isForm && make("textarea", { id: "body", rows: 8, spellcheck: "false" },
    media.example ? JSON.stringify(media.example, null, 2) : bodySample(api, type, media.schema));
  const answer = make("div.answer", { role: "status" });
  const compose = () => composeRequest(one, fields, type, body && body.value);
  const send = async () => {
    if (!node.reportValidity()) return;
    answer.replaceChildren(make("p.muted", "Waiting for the response…"));
    answer.replaceChildren(...await call(context, one, compose()));
  };
  const copy = () => navigator.clipboard.writeText(asCurl(one, compose()))
    .then(() => context.notify("Copied."), () => context.notify("The browser does not allow it."));
  const node = make("form.call", { onsubmit: (event) => event.preventDefault() },
    fields.map(({ name, in: position, required, description, input }) => [
      make("label", { for: input.id }, name, make("small", required ? `${position}, required` : position)), input,
      description && make("p.muted", description)]).flat(),
    body && [make("label", { for: "body" }, "Body", make("small", type)), body],
    make("div.actions", context.isAdministrator && button("Send", send, { class: "button primary" }), button("Copy as curl", copy)),
    !context.isAdministrator && make("p.muted", "Only administrators can send requests from here."), answer);
  return node;
}

function composeRequest(one, fields, type, text) {
  let { path } = one;
  const query = new URLSearchParams();
  const headers = {};
  const isMultipart = type?.startsWith("multipart/");
  const parts = isMultipart ? new FormData() : new URLSearchParams();
  for (const { name, in: position, input, schema, explode } of fields) {
    const { value } = input;
    if (position === "path") path = path.replace(`{${name}}`, encodeURIComponent(value));
    else if (value === "") continue;
    else if (position === "header") headers[name] = value;
    else if (position === "form") for (const item of input.files ?? [value]) parts.append(name, item);
    else for (const item of schema?.type === "array" && explode !== false ? value.split(",") : [value]) query.append(name, item);
  }
  const body = text || ([...parts].length > 0 && parts) || undefined;
  // The browser adds the boundary of a multipart body itself.
  if (body && !isMultipart) headers["Content-Type"] = type;
  return { path: `${path}${query.size ? `?${query}` : ""}`, headers, body };
}

const quoted = (value) => `'${String(value).replaceAll("'", "'\\''")}'`;

function asCurl(one, { path, headers, body }) {
  // The dashboard has its own port, so assume the gateway's default address.
  const isLocal = ["localhost", "127.0.0.1"].includes(location.hostname);
  const part = ([name, value]) => `--form ${quoted(`${name}=${value instanceof File ? `@${value.name}` : value}`)}`;
  const data = body instanceof FormData ? [...body].map(part) : body ? [`--data ${quoted(body)}`] : [];
  return [`curl --request ${one.method} ${quoted(`${isLocal ? "http://localhost:30021" : "http://slimfaas:5000"}${path}`)}`,
    ...Object.entries(headers).map(([name, value]) => `--header ${quoted(`${name}: ${value}`)}`), ...data].join(" \\\n  ");
}

async function call(context, one, { path, headers: { Authorization, ...headers }, body }) {
  const begin = performance.now();
  try {
    // `Authorization` carries the dashboard token; the gateway replaces it with this header.
    if (Authorization) headers["SlimFaas-Authorization"] = Authorization;
    const options = { method: one.method, headers, body, isCall: true, signal: context.panelSignal };
    const response = await context.request(path.slice(1), options);
    const took = duration(performance.now() - begin);
    const text = await read(response);
    return [make("p", { class: response.ok ? "" : "error" }, make("b", `${response.status} ${response.statusText}`), ` after ${took}`),
      make("pre.output", { tabindex: 0, "aria-label": "Response" }, text || "(empty)")];
  } catch (error) {
    return [make("p.error", error.message)];
  }
}

/** Reads the start of a response, and indents it if it is JSON. */
async function read(response) {
  const type = response.headers.get("content-type") ?? "";
  if (type && !/json|text|xml|yaml|javascript|urlencoded/.test(type)) {
    response.body?.cancel();
    return `${type}, ${bytes(Number(response.headers.get("content-length")))}`;
  }
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  while (reader && text.length < SHOWN) {
    const { value, done } = await reader.read();
    if (done) {
      try { return JSON.stringify(JSON.parse(text), null, 2); } catch { return text; }
    }
    text += value;
  }
  reader?.cancel();
  return reader ? `${text.slice(0, SHOWN)}\n… (the rest is not shown)` : "";
}
