// Building blocks for all panels: elements, tables that update in place, and number formatting.
// Strings are always inserted as text, never as HTML.

export const byId = (id) => document.getElementById(id);

// Untrusted text may contain invisible characters, or characters that change the text direction.
const UNSEEN = /[\0-\x08\x0b-\x1f\x7f-\x9f\xad\u061c\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]|[\u{e0000}-\u{e007f}]/gu;

export function printable(text) {
  return String(text).replace(UNSEEN, (letter) => `\\u{${letter.codePointAt(0).toString(16)}}`);
}

export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children.map((each) => (each instanceof Node ? each : printable(each))));
  return element;
}

export function setText(element, value) {
  const text = printable(value ?? "");
  if (element.textContent !== text) element.textContent = text;
}

// Show a message of the server, in which backticks enclose commands.
export function setMessage(element, text) {
  const parts = printable(text ?? "").split(/`([^`]+)`/);
  if (element.textContent === parts.join("")) return;
  element.replaceChildren(...parts.map((part, at) => (at % 2 ? make("code", "", part) : part)));
}

export function button(text, className, act) {
  const made = make("button", className, text);
  made.type = "button";
  made.addEventListener("click", (event) => event.detail > 1 || act()); // A double click counts once.
  return made;
}

const SETTLE_MS = 700;

// A button whose meaning changes, as from Drain to Enable. It ignores clicks while it acts, and just after a
// change, because those were meant for its old meaning. The attribute `disabled` would take its focus away.
export function toggleButton(act) {
  let holds = 0;
  const hold = (change) => {
    holds += change;
    element.setAttribute("aria-disabled", holds > 0);
  };
  const element = button("", "toggle", async () => {
    if (holds) return;
    hold(1);
    await act();
    hold(-1);
  });
  return {
    element,
    show(text, subject) {
      if (element.textContent && element.textContent !== text) {
        hold(1);
        setTimeout(() => hold(-1), SETTLE_MS);
      }
      setText(element, text);
      element.setAttribute("aria-label", `${text} ${subject}`);
    },
  };
}

// A table that reuses its row elements across updates, which preserves clicks and keyboard focus.
// A column either returns text from `show`, or builds its cell in `fill`, which receives a getter
// for the displayed item and returns a function that updates the cell.
// Columns marked `less` are less important, and are hidden on medium-width screens.
// Those marked `needsCluster` are hidden on a single instance.
// Hidden tables are not rendered. Rendering thousands of rows takes seconds, so `isHealthy` identifies
// the healthy rows that a large table may omit.

const ROWS_MAX = 200;

export class Table {
  constructor(caption, columns, keyOf, none = "", isHealthy = null) {
    this.columns = columns;
    this.keyOf = keyOf;
    this.isHealthy = isHealthy;
    this.rows = new Map();
    this.body = make("tbody");
    const head = make("tr", "", ...columns.map((column) => {
      const cell = make("th", classOf(column, column.number ? "number" : ""), column.title);
      cell.scope = "col";
      cell.setAttribute("role", "columnheader");
      if (column.hint) cell.title = column.hint;
      return cell;
    }));
    head.setAttribute("role", "row");
    const table = make("table", "", make("thead", "", head), this.body);
    table.setAttribute("role", "table"); // The card layout on narrow screens drops the implicit role.
    table.setAttribute("aria-label", caption);
    this.none = make("p", "none", none);
    this.rest = make("p", "none");
    this.none.hidden = true;
    this.rest.hidden = true;
    this.element = make("div", "table", table, this.none, this.rest);
  }

  update(items, toneOf = () => "") {
    if (this.element.closest("[hidden]")) return;
    const shown = this.isHealthy ? firstOf(items, ROWS_MAX, this.isHealthy) : items;
    this.rest.hidden = shown.length === items.length;
    setText(this.rest, `Showing ${count(shown.length)} of ${count(items.length)} rows, with problems first.`);
    const keys = new Set(shown.map(this.keyOf));
    for (const [key, row] of this.rows) { // Remove rows first: moving the others past them would drop the focus.
      if (keys.has(key)) continue;
      row.element.remove();
      this.rows.delete(key);
    }
    let next = this.body.firstElementChild;
    for (const item of shown) {
      const key = this.keyOf(item);
      const row = this.rows.get(key) ?? this.add(key);
      row.item = item;
      row.element.className = toneOf(item);
      for (const refresh of row.cells) refresh(item);
      for (const cell of row.optional) cell.classList.toggle("blank", cell.textContent === "–");
      if (row.element === next) next = next.nextElementSibling;
      else this.body.insertBefore(row.element, next);
    }
    this.none.hidden = this.rows.size > 0 || !this.none.textContent;
  }

  add(key) {
    const row = { element: make("tr"), item: null, cells: [] };
    row.element.setAttribute("role", "row");
    for (const column of this.columns) {
      const cell = make("td", classOf(column, column.className ?? (column.number ? "number" : "")));
      cell.setAttribute("role", "cell");
      cell.dataset.title = column.title;
      row.element.append(cell);
      row.cells.push(column.fill
        ? column.fill(cell, () => row.item) ?? (() => {})
        : (item) => setText(cell, String(column.show(item) ?? "–")));
    }
    row.optional = row.element.querySelectorAll(".whole"); // On narrow screens, each takes a line unless it is blank.
    this.rows.set(key, row);
    return row;
  }
}

// Return at most `most` items. If there are more, put the unhealthy ones first.
export function firstOf(items, most, isHealthy) {
  if (items.length <= most) return items;
  return [...items.filter((each) => !isHealthy(each)), ...items.filter(isHealthy)].slice(0, most);
}

function classOf(column, name) {
  return [name, column.less && "less", column.needsCluster && "needs-cluster"].filter(Boolean).join(" ");
}

// A cell with a name and a line of detail below it.
export function nameCell(describe) {
  return (cell) => {
    const name = make("strong");
    const more = make("small", "faint");
    cell.append(name, more);
    return (item) => {
      const [label, detail] = describe(item);
      setText(name, label);
      setText(more, detail);
    };
  };
}

// A cell with one line for each string that `describe` returns.
export function listCell(describe, none = "–") {
  return (cell) => {
    let shown = null;
    return (item) => {
      const lines = describe(item);
      if (lines.join("\n") === shown) return;
      shown = lines.join("\n");
      cell.replaceChildren(...(lines.length ? lines : [none]).map((line) => make("div", "", line)));
    };
  };
}

// A cell with a coloured dot, a status label, and a line of detail below them.
export function wordCell(describe) {
  return (cell) => {
    const text = make("span");
    const more = make("small", "faint");
    const word = make("span", "word", make("span", "dot"), " ", text);
    cell.append(word, more);
    return (item) => {
      const [label, tone, detail] = describe(item);
      setText(text, label);
      word.className = `word ${tone}`;
      setText(more, detail ?? "");
    };
  };
}

export function facts(id, values) {
  const list = typeof id === "string" ? byId(id) : id;
  const wanted = Object.entries(values).filter(([, value]) => value !== null && value !== undefined);
  const names = wanted.map(([name]) => name).join("|");
  if (list.dataset.names !== names) {
    list.dataset.names = names;
    list.replaceChildren(...wanted.map(([name]) => make("div", "", make("dt", "", name), make("dd"))));
    wanted.forEach(([name], i) => { list.children[i].dataset.name = name; });
  }
  wanted.forEach(([, value], i) => setText(list.children[i].lastElementChild, String(value)));
}

// Numbers

export function number(value) {
  if (value === null || value === undefined) return "–";
  if (value >= 100) return Math.round(value).toLocaleString("en");
  if (value > 0 && value < 0.05) return "<0.1"; // "0.0" would read as none.
  return value === 0 ? "0" : value.toFixed(1);
}

export function count(value) {
  const whole = Math.round(value ?? 0);
  return whole < 1e6 ? whole.toLocaleString("en")
    : whole.toLocaleString("en", { notation: "compact", minimumSignificantDigits: 3, maximumSignificantDigits: 3 });
}

export function millis(value) {
  if (value === null || value === undefined) return "–";
  if (value >= 1000) return `${(value / 1000).toFixed(1)} s`;
  return value >= 10 ? `${Math.round(value)} ms` : `${value.toFixed(1)} ms`;
}

export function formatBytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let rest = value ?? 0;
  let at = 0;
  while (rest >= 1024 && at < units.length - 1) {
    rest /= 1024;
    at += 1;
  }
  return `${rest >= 100 || at === 0 ? Math.round(rest) : rest.toFixed(1)} ${units[at]}`;
}

// Traffic figures. If no selected instance has responded, the API's sums are zero, but nothing was measured.

let isMeasured = true;

export function setMeasured(value) {
  isMeasured = value;
}

export const ifMeasured = (text) => (isMeasured ? text : "–");
export const trafficRate = (value) => ifMeasured(number(value));
export const trafficCount = (value) => ifMeasured(count(value));
export const trafficBytes = (value) => ifMeasured(formatBytes(value));

export function span(seconds) {
  const units = [["d", 86400], ["h", 3600], ["m", 60], ["s", 1]];
  const parts = [];
  let rest = Math.max(0, Math.floor(seconds));
  for (const [unit, size] of units) {
    const whole = Math.floor(rest / size);
    rest -= whole * size;
    if (whole || (unit === "s" && !parts.length)) parts.push(`${whole}${unit}`);
  }
  return parts.slice(0, 2).join(" ");
}

export function ago(at) {
  return `${span(Date.now() / 1000 - at)} ago`;
}

// Times are in UTC in every browser, to match the logs, `lb events` and `lb top`.
export function time(at) {
  return `${new Date(at * 1000).toISOString().slice(0, 19).replace("T", " ")} UTC`;
}

export function clock(at) {
  return time(at).slice(11);
}

export const STATUS_CLASSES = ["2xx", "3xx", "4xx", "5xx"];

export function sumOf(rates) {
  return rates["2xx"] + rates["3xx"] + rates["4xx"] + rates["5xx"];
}

export function whose(by) {
  if (!by) return "";
  const who = by.token || by.source || "";
  const through = by.member ? ` through ${by.member}` : "";
  return `${who}${through}${by.note ? `: ${by.note}` : ""}`.trim();
}
