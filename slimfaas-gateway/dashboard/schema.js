// Schemas of an OpenAPI document: as a tree, as an input, and as an example of their values.

import { make } from "./dom.js";

/** Maximum depth of an example, since schemas may be recursive. */
const DEPTH = 6;
const EXAMPLES = {
  date: "2026-01-31", "date-time": "2026-01-31T12:00:00Z", uuid: "00000000-0000-4000-8000-000000000000", email: "ada@example.com",
};
const LIMITS = {
  minimum: "≥ ", exclusiveMinimum: "> ", maximum: "≤ ", exclusiveMaximum: "< ", minLength: "length ≥ ", maxLength: "length ≤ ",
  pattern: "matches ", default: "default ",
};

const asText = (value) => (typeof value === "object" ? JSON.stringify(value) : String(value));

/** Follows references, which always lead to a component of the document. */
export function resolve(api, value) {
  for (let steps = 0; value?.$ref && steps < 8; steps++) {
    const [, , section, name] = value.$ref.split("/");
    value = api.components[section]?.[name];
  }
  return value ?? {};
}

/** Renders a schema as a tree, if there is one. */
export const schemaTree = (api, schema) => schema !== undefined && make("ul.schema", line(api, "", schema, false, true));

/** Renders one line of the tree; its children are built on expansion. */
function line(api, name, schema, isRequired, isOpen = false) {
  const resolved = resolve(api, schema);
  const limits = Object.entries(LIMITS)
    .filter(([field]) => resolved[field] !== undefined && typeof resolved[field] !== "boolean")
    .map(([field, words]) => words + asText(resolved[field]));
  const notes = [typeOf(api, schema), isRequired && "required", ...limits, resolved.enum?.map(asText).join(" | ")];
  const text = [name && make("code", name), make("span.muted", ` ${notes.filter(Boolean).join(" · ")}`),
    resolved.description && make("small", resolved.description)];
  const children = below(api, resolved);
  if (!children.length) return make("li", text);
  const list = make("ul");
  const fill = () => {
    if (!list.firstChild) list.append(...children.map((child) => line(api, ...child)));
  };
  if (isOpen) fill();
  return make("li", make("details", { open: isOpen && "", ontoggle: fill }, make("summary", text), list));
}

/** The properties of a schema, or its variants: name, schema, and whether it is required. */
function below(api, schema) {
  const variants = (schema.oneOf ?? schema.anyOf ?? []).filter((variant) => variant.type !== "null");
  if (variants.length === 1) return below(api, resolve(api, variants[0]));
  if (variants.length) return variants.map((variant) => ["", variant, false]);
  if (schema.items) return below(api, resolve(api, schema.items));
  const parts = [schema, ...(schema.allOf ?? []).map((part) => resolve(api, part))];
  const required = new Set(parts.flatMap((part) => part.required ?? []));
  const rest = schema.additionalProperties;
  return [...parts.flatMap((part) => Object.entries(part.properties ?? {})).map(([name, one]) => [name, one, required.has(name)]),
    ...(rest && Object.keys(rest).length ? [["any other name", rest, false]] : [])];
}

function typeOf(api, schema) {
  const resolved = resolve(api, schema);
  // Strip the function prefix.
  if (schema?.$ref && !resolved.enum) return schema.$ref.replace(/.*\/[^_]*_/, "");
  const variants = resolved.oneOf ?? resolved.anyOf;
  if (variants) return variants.map((variant) => typeOf(api, variant)).join(" or ");
  const types = [resolved.type ?? (resolved.properties || resolved.allOf ? "object" : "any value")].flat();
  return types.map((type) => (type === "array" ? `list of ${typeOf(api, resolved.items)}` : type)).join(" or ")
    + (resolved.format ? ` (${resolved.format})` : "") + (resolved.nullable ? " or null" : "");
}

/** An input for a parameter or a field of a form. */
export function control(api, { name, in: position, required, schema, content, example }) {
  const resolved = resolve(api, schema ?? Object.values(content ?? {})[0]?.schema);
  const attributes = { id: `${position}-${name}`, required: required && "" };
  const known = example ?? resolved.example ?? resolved.default;
  const choices = resolved.enum ?? (resolved.type === "boolean" && [true, false]);
  if (choices) {
    return make("select", attributes, !required && make("option", { value: "" }, "–"),
      choices.map((choice) => make("option", { selected: choice === known && "" }, String(choice))));
  }
  const isFile = resolved.format === "binary" || resolved.contentMediaType;
  if (isFile) return make("input", { ...attributes, type: "file" });
  const value = known === undefined ? null : asText(known);
  return make("input", { ...attributes, value, placeholder: typeOf(api, schema), autocomplete: "off", spellcheck: "false" });
}

export const bodySample = (api, type, schema) => (/json/.test(type) ? JSON.stringify(sample(api, schema), null, 2) : "");

function sample(api, schema, depth = 0) {
  const resolved = resolve(api, schema);
  const known = resolved.example ?? resolved.examples?.[0] ?? resolved.default ?? resolved.const ?? resolved.enum?.[0];
  if (known !== undefined || depth > DEPTH) return known ?? null;
  const variant = resolved.oneOf?.[0] ?? resolved.anyOf?.[0];
  if (variant) return sample(api, variant, depth + 1);
  switch ([resolved.type].flat()[0]) {
    case "array": return [sample(api, resolved.items, depth + 1)];
    case "integer": case "number": return resolved.minimum ?? 1;
    case "boolean": return true;
    case "string": return EXAMPLES[resolved.format] ?? "text";
    default: break;
  }
  const parts = (resolved.allOf ?? []).map((part) => sample(api, part, depth + 1));
  const own = Object.entries(resolved.properties ?? {}).filter(([, one]) => !resolve(api, one).readOnly);
  return Object.assign({}, ...parts, Object.fromEntries(own.map(([name, one]) => [name, sample(api, one, depth + 1)])));
}
