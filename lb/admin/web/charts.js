// SVG charts of the last hour, with areas for status classes and lines for latencies. The values
// under the pointer are shown as text.

import { clock, make, setText } from "./page.js";

const SVG = "http://www.w3.org/2000/svg";
const WIDTH = 360;
const HEIGHT = 100;
const STEPS = 4; // Intervals on the vertical axis.
const TIME_LABELS_MAX = 5;
const MARK_REACH = 0.02; // How near the pointer must be to a marker, as a fraction of the width.
const MARKS_EXPLAINED = "Dashed lines mark changes, such as reloads. Point at one for details.";

function svg(tag, attributes) {
  const made = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

// `series`: { name, tone, stacked, of: (point) => number or null }. `say` formats a value,
// and `unit` labels the vertical axis.
export class Chart {
  constructor(home, title, unit, series, say) {
    this.series = series;
    this.say = say;
    this.points = [];
    this.changes = [];
    this.current = null;
    this.at = null;
    this.drawing = svg("svg", {
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true",
    });
    this.cursor = svg("line", { y1: 0, y2: HEIGHT, class: "cursor" });
    this.shapes = series.map((each) => svg(each.stacked ? "polygon" : "polyline", { class: each.tone }));
    for (let step = 0; step < STEPS; step += 1) {
      const y = (HEIGHT * step) / STEPS;
      this.drawing.append(svg("line", { x1: 0, x2: WIDTH, y1: y, y2: y, class: "grid" }));
    }
    this.marks = svg("g", { class: "marks" });
    this.gap = svg("rect", { height: HEIGHT, width: 0, class: "gap" });
    this.gapNote = make("p", "gap-note");
    this.drawing.append(this.gap, ...this.shapes, this.marks, this.cursor);
    this.yAxis = make("div", "y-axis", ...Array.from({ length: STEPS + 1 }, () => make("span")));
    this.xAxis = make("div", "x-axis");
    this.when = make("span", "faint");
    this.values = series.map(() => make("b"));
    this.legend = make("p", "legend", ...series.map((each, i) =>
      make("span", each.tone, make("span", "dot"), ` ${each.name} `, this.values[i])), this.when);
    this.note = make("p", "marks-note");
    home.replaceChildren(make("h3", "", title), this.legend,
      make("div", "plot", make("span", "y-title", unit), this.yAxis, this.drawing, this.xAxis,
        make("span", "x-title", "time (UTC)")), this.note, this.gapNote);
    for (const type of ["pointermove", "pointerdown"]) {
      this.drawing.addEventListener(type, (event) => {
        const box = this.drawing.getBoundingClientRect();
        this.point((event.clientX - box.left) / box.width);
      });
    }
    // A finger leaves as soon as it is lifted, so its selection stays until a tap elsewhere.
    this.drawing.addEventListener("pointerleave", (event) => event.pointerType === "touch" || this.point(null));
    document.addEventListener("pointerdown", (event) => this.drawing.contains(event.target) || this.point(null));
  }

  // Set the values that the legend shows while the pointer is elsewhere. They cover the last `seconds`.
  showCurrent(values, seconds) {
    this.current = { values, period: `in the last ${Math.round(seconds)} s` };
    this.point(this.at);
  }

  // Each item of `changes` is drawn as a marker, whose text is shown when the pointer is near it.
  draw(points, seconds, changes) {
    this.points = points;
    const sums = points.map(() => 0);
    const lines = this.series.map((each) => points.map((point, i) => {
      const value = each.of(point);
      if (!each.stacked || value === null) return value;
      sums[i] += value;
      return sums[i];
    }));
    const highest = Math.max(0, ...lines.flat().filter((value) => value !== null));
    const top = roundUp(highest / STEPS) * STEPS;
    this.slots = Math.max(points.length, 30);
    const place = (value, i) =>
      `${this.x(i).toFixed(1)},${(HEIGHT - (value / top) * HEIGHT).toFixed(1)}`;
    // A point covers the interval that ends at it, so even a single point is visible.
    const places = (line) => [...line.slice(0, 1), ...line].map((value, at) =>
      (value === null ? "" : place(value, at - 1))).filter(Boolean);
    lines.forEach((line, i) => {
      const shape = this.shapes[i];
      const upper = places(line);
      if (this.series[i].stacked && line.length) {
        const below = i && this.series[i - 1].stacked ? lines[i - 1] : line.map(() => 0);
        upper.push(...places(below).reverse());
      }
      shape.setAttribute("points", upper.join(" "));
    });
    this.changes = changes.filter(({ at }) => points.length && at >= points[0].at - seconds).map((each) =>
      ({ ...each, x: Math.min(WIDTH, this.x(points.length - 1 - (points.at(-1).at - each.at) / seconds)) }));
    this.marks.replaceChildren(...this.changes.map(({ x }) => svg("line", { x1: x, x2: x, y1: 0, y2: HEIGHT })));
    [...this.yAxis.children].forEach((label, i) => setText(label,
      ((top * (STEPS - i)) / STEPS).toLocaleString("en", { maximumSignificantDigits: 3 })));
    this.labelTimes(points.at(-1)?.at ?? Date.now() / 1000, this.slots * seconds);
    this.point(this.at);
  }

  // Shade the period that lacks an instance's traffic. `until` has the Unix times at which late histories start.
  markMissing(until, unresponsive, seconds) {
    const parts = [...Object.entries(until).map(([name, at]) => `${name} before it started at ${clock(at)}`),
      ...unresponsive.map((name) => `${name}, which does not respond`)];
    const end = unresponsive.length ? Infinity : Math.max(0, ...Object.values(until));
    const count = this.points.filter(({ at }) => at < end - seconds / 2).length;
    this.gap.setAttribute("x", this.x(-1));
    this.gap.setAttribute("width", (count / this.slots) * WIDTH);
    setText(this.gapNote, count ? `The shaded period lacks the traffic of ${parts.join(", and of ")}.` : "");
  }

  // Label round minutes in the `duration` seconds before the Unix time `end`.
  labelTimes(end, duration) {
    const step = [60, 120, 300, 600].find((each) => duration / each <= TIME_LABELS_MAX) ?? 900;
    const labels = [];
    for (let at = Math.ceil((end - duration) / step) * step; at <= end; at += step) {
      const label = make("span", "", clock(at).slice(0, 5));
      label.style.left = `${100 * (1 - (end - at) / duration)}%`;
      labels.push(label);
    }
    this.xAxis.replaceChildren(...labels);
  }

  x(i) {
    return ((this.slots - this.points.length + i + 1) / this.slots) * WIDTH;
  }

  point(share) {
    this.at = share;
    const last = this.points.length - 1;
    const i = Math.min(last, Math.max(0, Math.round(share * this.slots) - this.slots + last));
    const point = share === null ? null : this.points[i];
    this.cursor.setAttribute("visibility", point ? "visible" : "hidden");
    if (point) {
      this.cursor.setAttribute("x1", this.x(i));
      this.cursor.setAttribute("x2", this.x(i));
    }
    const values = point ?? this.current?.values;
    this.series.forEach((each, at) => setText(this.values[at], this.say(values && each.of(values))));
    setText(this.when, point ? `at ${clock(point.at)}` : this.current?.period);
    setText(this.note, this.describeMarks(share));
  }

  // Describe the change that is nearest to the pointer, or else say what the markers are.
  describeMarks(share) {
    const distance = ({ x }) => Math.abs(x / WIDTH - share);
    const near = this.changes.filter((each) => share !== null && distance(each) <= MARK_REACH)
      .sort((one, other) => distance(one) - distance(other) || other.at - one.at);
    if (!near.length) return this.changes.length ? MARKS_EXPLAINED : "";
    const more = near.length > 1 ? ` (and ${near.length - 1} more; see Changes)` : "";
    return `${clock(near[0].at)}: ${near[0].text}${more}`;
  }
}

function roundUp(value) {
  if (value <= 0) return 1;
  const step = 10 ** Math.floor(Math.log10(value));
  return [1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10].map((each) => each * step).find((each) => each >= value) ?? value;
}

export function sparkline() {
  const line = svg("polyline", {});
  const made = svg("svg", { viewBox: "0 0 120 26", preserveAspectRatio: "none", "aria-hidden": "true" });
  made.append(line);
  return {
    element: made,
    draw(values) {
      const top = Math.max(...values, 1e-9);
      const step = 120 / Math.max(values.length - 1, 1);
      line.setAttribute("points", values.map((value, i) =>
        `${(i * step).toFixed(1)},${(25 - (24 * (value ?? 0)) / top).toFixed(1)}`).join(" "));
    },
  };
}
