// The traffic view: summary tiles, the last hour, listeners, routes and the cache.

import { outageOf, withAlarm } from "./alarms.js";
import { Chart, sparkline } from "./charts.js";
import { selectedInstance } from "./instances.js";
import {
  STATUS_CLASSES, Table, button, byId, count, facts, formatBytes, ifMeasured, listCell, make, millis, nameCell, number,
  setText, sumOf, trafficBytes, trafficCount, trafficRate, wordCell,
} from "./page.js";
import { ask } from "./session.js";
import { splitRoute } from "./splits.js";
import { isInOrder, toneOf, withStandby } from "./upstreams.js";

const HISTORY_EVERY_MS = 10000;
const MARKS = 50;

const tiles = new Map();
let usableBar = null;
const charts = [
  new Chart(byId("by-class"), "Requests per second", "requests/s", STATUS_CLASSES.map((name) =>
    ({ name, tone: `of-${name}`, stacked: true, of: (point) => point[name] })), number),
  new Chart(byId("times"), "Request duration", "milliseconds", ["p50", "p99"].map((name) =>
    ({ name, tone: `of-${name}`, of: (point) => point[`${name}_ms`] })), millis),
];
let points = [];
let interval = 10; // The usual number of seconds between points.
let askedAt = -Infinity;
let historyOf = ""; // The instance selection that `points` belong to.
let upstreamNames = [];

export const FAILING = {
  title: "5xx/s",
  number: true,
  fill: (cell) => (each) => {
    setText(cell, trafficRate(each["5xx"]));
    cell.className = `number ${each["5xx"] ? "bad" : ""}`;
  },
};
const CLASSES = [
  { title: "2xx/s", number: true, show: (each) => trafficRate(each["2xx"]) },
  { title: "3xx/s", number: true, show: (each) => trafficRate(each["3xx"]) },
  { title: "4xx/s", number: true, show: (each) => trafficRate(each["4xx"]) },
  FAILING,
];

export const shareOf = (part, all) => (part && all ? `${Math.min(Math.round((100 * part) / all), 100)} %` : "–");

const listeners = new Table("Listeners", [
  {
    title: "Listener",
    className: "name",
    fill: withAlarm((each) => ({ listener: [each.name] }),
      nameCell((each) => [each.name, `${each.addresses.join(", ")}${each.protocol === "tcp" ? " · TCP" : ""}${each.tls ? " · TLS" : ""}`])),
  },
  {
    title: "Plugins",
    className: "list",
    hint: "Plugins that run for every request on this listener, before those of its route",
    fill: listCell((each) => each.plugins),
  },
  { title: "Connections", number: true, show: (each) => trafficCount(each.connections) },
  { title: "Limit", number: true, less: true, show: (each) => count(each.connections_max) },
  ...CLASSES,
  { title: "HTTP/2", number: true, less: true, hint: "Percentage of requests that use HTTP/2", show: (each) => shareOf(each.http2, sumOf(each)) },
  { title: "HTTP/3", number: true, less: true, hint: "Percentage of requests that use HTTP/3", show: (each) => shareOf(each.http3, sumOf(each)) },
  { title: "In/s", number: true, show: (each) => trafficBytes(each.bytes_in) },
  { title: "Out/s", number: true, show: (each) => trafficBytes(each.bytes_out) },
  { title: "Refused", number: true, show: (each) => trafficCount(each.refused), hint: "Connections refused since the instance started" },
  { title: "Over limit", number: true, show: (each) => trafficCount(each.limited) },
], (each) => each.name, "No listener in the config.");

function destinationOf({ name, to, served_by: servedBy, split, in_maintenance: inMaintenance }) {
  if (inMaintenance) return "in maintenance mode (503)";
  if (!split) return to.length ? `to ${to.map((each) => withStandby(each, servedBy)).join(", ")}` : name ? "served by Accord" : "not found";
  const shares = Object.entries(split.shares).map(([upstream, share]) => `${withStandby(upstream, servedBy)} ${share}`);
  return `to ${shares.join(", ")} (split by ${split.by}${split.source === "api" ? ", set at runtime" : ""})`;
}

function matchLines({ name, site, match }) {
  if (site) return [`site ${site}`, ...match];
  return name && !match.length ? ["all requests"] : match;
}

const routes = new Table("Routes", [
  {
    title: "Route",
    className: "name",
    fill: withAlarm((each) => ({ upstream: each.to }), nameCell((each) => [
      each.name || "no route",
      destinationOf(each),
    ])),
  },
  { title: "Match", className: "list", fill: listCell(matchLines) },
  { title: "Plugins", className: "list", hint: "The route's plugins, in the order in which they run", fill: listCell((each) => each.plugins) },
  ...CLASSES,
  { title: "Cache hits", number: true, less: true, hint: "Percentage of requests served from the cache", show: (each) => shareOf(each.cache_hits_per_s, sumOf(each)) },
  { title: "p50", number: true, show: (each) => millis(each.p50_ms) },
  { title: "p99", number: true, show: (each) => millis(each.p99_ms) },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, route) {
      const split = button("Split", "", () => splitRoute(route(), upstreamNames));
      cell.append(split);
      return (each) => {
        split.hidden = !each.name || !each.to.length;
        split.setAttribute("aria-label", `Split ${each.name}`);
      };
    },
  },
], (each) => `${each.name}/${each.name ? "" : each.to.join()}`, "No requests yet.", (each) => !each["5xx"]);

const CACHE_RESULTS = [
  ["hit", "Hits", "Served from a fresh cached response"],
  ["stale", "Stale", "Served from an expired cached response"],
  ["collapsed", "Collapsed", "Served from the response to a concurrent request"],
  ["revalidated", "Revalidated", "Served from the cache after the backend returned 304"],
  ["miss", "Misses", "Not in the cache, and forwarded to a backend"],
  ["pass", "Bypassed", "Not eligible for caching"],
];

const cache = new Table("Cache", [
  { title: "Route", className: "name", show: (each) => each.name },
  {
    title: "Hit ratio",
    number: true,
    hint: "Percentage of requests since the instance started that were hits, stale or collapsed",
    show: ({ hit_ratio: ratio }) => (ratio === null ? "–" : `${Math.round(100 * ratio)} %`),
  },
  { title: "Hits/s", number: true, show: (each) => trafficRate(each.hits_per_s) },
  ...CACHE_RESULTS.map(([result, title, hint]) =>
    ({ title, hint, number: true, show: (each) => trafficCount(each.results[result]) })),
], (each) => each.name, "No route uses the cache. To enable it, set cache = true on a route.");

function noteOf({ name, usable, panic }) {
  return (!usable && outageOf([name])[1]) || (panic ? "panic" : "");
}

const summary = new Table("Upstreams", [
  {
    title: "Upstream",
    className: "name",
    fill: withAlarm((each) => ({ upstream: [each.name] }), (cell) => {
      const link = make("a");
      cell.append(link);
      return (each) => {
        setText(link, each.name);
        link.href = `#upstreams/${encodeURIComponent(each.name)}`;
      };
    }),
  },
  {
    title: "Usable",
    fill: wordCell((each) => [`${each.usable} of ${each.total}`, toneOf(each), noteOf(each)]),
  },
  { title: "Requests/s", number: true, show: (each) => trafficRate(sumOf(each)) },
  FAILING,
  { title: "In flight", number: true, show: (each) => trafficCount(each.active) },
  { title: "Queued", number: true, show: (each) => trafficCount(each.queue) },
  { title: "Retries", number: true, show: (each) => trafficCount(each.retries) },
  { title: "Ejections", number: true, show: (each) => trafficCount(each.ejections) },
], (each) => each.name, "No upstreams yet.", isInOrder);

export function placeTraffic() {
  byId("listeners").append(listeners.element);
  byId("routes").append(routes.element);
  byId("cache").append(cache.element);
  byId("summary").append(summary.element);
}

export function drawTraffic(overview) {
  upstreamNames = overview.upstreams.map((each) => each.name);
  listeners.update(overview.listeners);
  routes.update(overview.routes);
  cache.update(overview.cache.routes);
  facts("cache-facts", {
    memory: `${trafficBytes(overview.cache.bytes)} of ${formatBytes(overview.cache.bytes_max)}`,
    "evicted responses": trafficCount(overview.cache.evicted),
  });
  const isFailing = (each) => toneOf(each) === "bad";
  summary.update([...overview.upstreams].sort((one, other) => isFailing(other) - isFailing(one)));
  drawTiles(overview);
  // The legends show the same period as the tiles, so that the two cannot contradict each other.
  const current = overview.coverage.instances.length ? overview.traffic : null;
  for (const chart of charts) chart.showCurrent(current, overview.coverage.window_s);
}

// Tiles

function drawTiles({ traffic, upstreams }) {
  const total = sumOf(traffic);
  const configured = upstreams.filter((each) => each.configured);
  const usable = configured.reduce((sum, each) => sum + each.usable, 0);
  const all = configured.reduce((sum, each) => sum + each.total, 0);
  // The summary of failures in the alarm list uses the same counts.
  const share = traffic.recent_requests ? (100 * traffic.recent_errors) / traffic.recent_requests : 0;
  const tone = usable === all ? "good" : usable ? "warn" : "bad";
  tile("Requests per second", trafficRate(total), "", sumOf);
  tile("Errors", ifMeasured(`${share < 10 ? number(share) : share.toFixed(0)} %`), share ? "bad" : "", (each) => each["5xx"]);
  const [half, most] = [millis(traffic.p50_ms), millis(traffic.p99_ms)];
  const [, unit] = most.split(" ");
  tile("Latency p50 / p99", `${half.replace(` ${unit}`, "")} / ${most}`, "", (each) => each.p99_ms);
  tile("Connections", trafficCount(traffic.connections), "", (each) => each.connections);
  tile("Sent per second", trafficBytes(traffic.bytes_out), "", (each) => each.bytes_out);
  tile("Usable backends", `${count(usable)} of ${count(all)}`, tone === "good" ? "" : tone, null);
  usableBar ??= bar();
  usableBar.className = `share ${tone}`;
  usableBar.firstElementChild.style.width = `${all ? (100 * usable) / all : 0}%`;
}

function bar() {
  const made = make("div", "share", make("div"));
  byId("tiles").lastElementChild.append(made);
  return made;
}

// `valueOf` returns the value of a point for the tile's sparkline.
function tile(name, text, tone, valueOf) {
  let made = tiles.get(name);
  if (!made) {
    made = { value: make("div", "value"), line: valueOf ? sparkline() : null };
    byId("tiles").append(make("li", "", make("div", "label", name), made.value,
      made.line ? made.line.element : ""));
    tiles.set(name, made);
  }
  setText(made.value, text);
  made.value.className = `value ${tone}`;
  made.line?.draw(points, interval, valueOf);
}

// History of the last hour, which each instance stores

export async function followHistory() {
  const instance = selectedInstance();
  if (instance === historyOf && points.length > 2 && performance.now() - askedAt < HISTORY_EVERY_MS) return;
  askedAt = performance.now();
  const hourAgo = Math.floor(Date.now() / 1000 - 3600);
  const [history, { changes }] = await Promise.all(
    [ask(`/v1/traffic?${new URLSearchParams({ instance })}`), ask(`/v1/changes?since=${hourAgo}&limit=${MARKS}`)]);
  if (instance !== selectedInstance()) return;
  historyOf = instance;
  const { columns, points: table, interval_s: seconds, missing_until: missing, unresponsive } = history;
  points = table.map((row) => Object.fromEntries(columns.map((column, i) => [column, row[i]])));
  points = points.filter(({ at }) => at > points.at(-1).at - 3600);
  interval = seconds;
  for (const chart of charts) {
    chart.draw(points, seconds, changes.filter(({ kind }) => kind !== "lockout"));
    chart.markMissing(missing, unresponsive);
  }
}
