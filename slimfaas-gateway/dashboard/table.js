// Tables. On a phone each row of a page's table becomes a card, in which every value has its column's title.

import { make, patch } from "./dom.js";

const NONE = "–";

/** Creates a table from `[title, classes]` columns. Returns `node`, `show(...rows)` and `row(attributes, ...cells)`. */
export function table(name, caption, columns) {
  const body = make("tbody", { role: "rowgroup" });
  const head = columns.map(([title, classes]) =>
    make("th", { role: "columnheader", scope: "col", class: classes }, title || make("span.hidden", "Actions")));
  const node = make("table.table.cards", { role: "table", class: name, hidden: "" },
    make("caption.hidden", caption), make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, head)), body);
  const cell = (content, index) => {
    const [title, classes = ""] = columns[index];
    if (index === 0) return make("th", { role: "rowheader", scope: "row" }, content);
    const isEmpty = !content || content === NONE;
    return make("td", { role: "cell", class: `${classes} ${isEmpty ? "zero" : ""}`, "data-title": title }, content || (title && NONE));
  };
  return {
    node,
    show(...rows) {
      patch(body, ...rows);
      node.hidden = !body.firstChild;
    },
    row: (attributes, ...cells) => make("tr.row", { role: "row", ...attributes }, cells.map(cell)),
  };
}

/** A table without a head, for panels. Each row is a key and its cells. */
export const plainTable = (caption, rows) => make("table.plain", make("caption.hidden", caption),
  make("tbody", rows.map(([key, title, ...cells]) =>
    make("tr", { key }, make("th", { scope: "row" }, title), cells.map((cell) => make("td", cell))))));

/** Renders name/value pairs, omitting empty values. */
export const facts = (rows) => make("dl.settings",
  rows.filter(([, value]) => value && value !== NONE).map(([title, value]) =>
    make("div", make("dt", title), make("dd", value))));

/** Renders a panel section, or nothing if it has no content. */
export const section = (key, title, note, content) =>
  (content ? make("section", { key }, make("h3", title, make("span", note)), content) : null);
