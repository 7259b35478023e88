// SVG charts of the last hour, with areas for status classes and lines for latencies. The values
// under the pointer are shown as text.

import { clock, make, setText } from "./page.js";

const SVG = "http://www.w3.org/2000/svg";
const WIDTH = 360;
const HEIGHT = 100;
const STEPS = 4; // Intervals on the vertical axis.
const TIME_LABELS_MAX = 5;
const DURATION_MIN_S = 300;
const GAP_INTERVALS = 1.75; // Points that are further apart have a skipped sample between them.
const MARK_REACH = 0.02; // How near the pointer must be to a marker, as a fraction of the width.
const MARKS_EXPLAINED = "Dashed lines mark changes, such as reloads. Point at one for details.";

function svg(tag, attributes) {
  const made = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

// Split the points into runs without a skipped sample, in which `valueOf` returns no null. A point covers the
// interval that ends at it, so each run starts with a copy of its first point, and even a single one is visible.
function runsOf(points, seconds, valueOf) {
  const runs = [];
  let previous = null;
  for (const point of points) {
    const isKnown = valueOf(point) !== null;
    if (isKnown && (!previous || point.at - previous.at > GAP_INTERVALS * seconds)) {
      runs.push([{ ...point, at: point.at - seconds }]);
    }
    if (isKnown) runs.at(-1).push(point);
    previous = isKnown ? point : null;
  }
  return runs;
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
    this.shapes = svg("g", {});
    for (let step = 0; step < STEPS; step += 1) {
      const y = (HEIGHT * step) / STEPS;
      this.drawing.append(svg("line", { x1: 0, x2: WIDTH, y1: y, y2: y, class: "grid" }));
    }
    this.marks = svg("g", { class: "marks" });
    this.gap = svg("rect", { height: HEIGHT, width: 0, class: "gap" });
    this.gapNote = make("p", "gap-note");
    this.drawing.append(this.gap, this.shapes, this.marks, this.cursor);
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
    this.seconds = seconds;
    this.end = points.at(-1)?.at ?? Date.now() / 1000;
    this.duration = Math.max(DURATION_MIN_S, this.end - (points[0]?.at ?? this.end) + seconds);
    const base = (point, i) => this.series.slice(0, i).reduce((sum, each) => sum + (each.stacked ? each.of(point) : 0), 0);
    const height = (point, i) => base(point, i) + this.series[i].of(point);
    const highest = Math.max(0, ...points.flatMap((point) => this.series.map((_, i) => height(point, i))));
    const top = roundUp(highest / STEPS) * STEPS;
    const place = ({ at }, value) => `${this.x(at).toFixed(1)},${(HEIGHT - (value / top) * HEIGHT).toFixed(1)}`;
    this.shapes.replaceChildren(...this.series.flatMap((each, i) => runsOf(points, seconds, each.of).map((run) => {
      const outline = run.map((point) => place(point, height(point, i)));
      if (each.stacked) outline.push(...run.map((point) => place(point, base(point, i))).reverse());
      return svg(each.stacked ? "polygon" : "polyline", { class: each.tone, points: outline.join(" ") });
    })));
    this.changes = changes.filter(({ at }) => points.length && at >= points[0].at - seconds).map((each) =>
      ({ ...each, x: Math.min(WIDTH, this.x(each.at)) }));
    this.marks.replaceChildren(...this.changes.map(({ x }) => svg("line", { x1: x, x2: x, y1: 0, y2: HEIGHT })));
    [...this.yAxis.children].forEach((label, i) => setText(label,
      ((top * (STEPS - i)) / STEPS).toLocaleString("en", { maximumSignificantDigits: 3 })));
    this.labelTimes(this.end, this.duration);
    this.point(this.at);
  }

  // Shade the period that lacks an instance's traffic. `until` has the Unix times at which late histories start.
  markMissing(until, unresponsive) {
    const parts = [...Object.entries(until).map(([name, at]) => `${name} before it started at ${clock(at)}`),
      ...unresponsive.map((name) => `${name}, which does not respond`)];
    const end = unresponsive.length ? Infinity : Math.max(0, ...Object.values(until));
    const last = this.points.findLast(({ at }) => at < end - this.seconds / 2);
    const start = last ? this.x(this.points[0].at - this.seconds) : 0;
    this.gap.setAttribute("x", start);
    this.gap.setAttribute("width", last ? Math.round(this.x(last.at) - start) : 0);
    setText(this.gapNote, last ? `The shaded period lacks the traffic of ${parts.join(", and of ")}.` : "");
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

  x(at) {
    return (1 - (this.end - at) / this.duration) * WIDTH;
  }

  // Show the values at a fraction `share` of the width, or the current ones if it is null.
  point(share) {
    this.at = share;
    const isPointing = share !== null && this.points.length > 0;
    const at = Math.min(this.end, this.end - (1 - share) * this.duration);
    const point = isPointing && this.points.find((each) => each.at >= at && each.at - at <= GAP_INTERVALS * this.seconds);
    this.cursor.setAttribute("visibility", point ? "visible" : "hidden");
    if (point) {
      this.cursor.setAttribute("x1", this.x(point.at));
      this.cursor.setAttribute("x2", this.x(point.at));
    }
    const values = isPointing ? point : this.current?.values;
    this.series.forEach((each, at) => setText(this.values[at], this.say(values && each.of(values))));
    setText(this.when, isPointing ? `at ${clock(point?.at ?? at)}` : this.current?.period);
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
  const element = svg("svg", { viewBox: "0 0 120 26", preserveAspectRatio: "none", "aria-hidden": "true" });
  return {
    element,
    draw(points, seconds, valueOf) {
      const top = Math.max(...points.map(valueOf), 1e-9);
      const start = points[0]?.at - seconds;
      const place = (point) =>
        `${((120 * (point.at - start)) / (points.at(-1).at - start)).toFixed(1)},${(25 - (24 * valueOf(point)) / top).toFixed(1)}`;
      element.replaceChildren(...runsOf(points, seconds, valueOf).map((run) => svg("polyline", { points: run.map(place).join(" ") })));
    },
  };
}
