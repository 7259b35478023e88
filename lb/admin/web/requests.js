// The requests view: failed requests, lookup of a recent request, and routing tests.

import { inWords, showDialog } from "./actions.js";
import { Table, ago, button, byId, facts, make, millis, setText, time, wordCell } from "./page.js";
import { ask } from "./session.js";

const EVERY_MS = 3000;
const BRIEF = 5;

let askedAt = -Infinity;

// The outcome "ok" means only that the response was sent in full, which would mislead next to an
// error status. In that case, name the source of the error instead.
function outcomeOf({ status, outcome, backend, plugin, cache }) {
  if (outcome !== "ok" || status < 400) return outcome.replaceAll("_", " ");
  if (plugin) return `error from plugin ${plugin}`;
  if (cache === "hit" || cache === "collapsed") return "error from the cache";
  return backend ? "error from the backend" : "error from the route";
}

const attemptOutcome = (outcome) => (outcome === "ok" ? "responded" : outcome.replaceAll("_", " "));

const columns = [
  { title: "Time", show: (each) => ago(Date.parse(each.ts) / 1000) },
  {
    title: "Request",
    className: "name reason",
    fill(cell, exchange) {
      const open = button("", "link", () => showExchange(exchange()));
      const from = make("small", "faint");
      cell.append(open, from);
      return (each) => {
        setText(open, `${each.method || "?"} ${each.host}${each.path}`);
        setText(from, `${each.proto} from ${each.client}`);
      };
    },
  },
  {
    title: "Status",
    fill: wordCell((each) => [String(each.status), each.status >= 500 ? "bad" : "warn", ""]),
  },
  { title: "Outcome", show: outcomeOf },
  { title: "Upstream", show: (each) => each.upstream || "–" },
  { title: "Attempts", className: "reason", show: (each) => each.tries.map((tried) => tried.endpoint ?? tried.backend).join(", ") || "none" },
  { title: "Duration", number: true, show: (each) => millis(each.duration_ms) },
];
const tableOf = (caption) => new Table(caption, columns, (each) => each.id + each.ts,
  "No failed requests since the workers started.");
const failed = tableOf("Failed requests");
const brief = tableOf("Recent failed requests");

export function placeRequests() {
  byId("failed").append(failed.element);
  byId("failed-brief").append(brief.element);
  byId("by-id").addEventListener("submit", async (event) => {
    event.preventDefault();
    const text = byId("asked").value.trim();
    const [method, url] = text.split(/\s+/);
    await fetchAndShow(text, url || text.includes("/")
      ? ["/v1/explain", "POST", url ? { method, url } : { method: "GET", url: text }]
      : [`/v1/requests/${encodeURIComponent(text)}`]);
  });
}

export async function followRequests() {
  if (performance.now() - askedAt < EVERY_MS) return;
  askedAt = performance.now();
  const { requests: exchanges } = await ask("/v1/requests");
  failed.update(exchanges);
  brief.update(exchanges.slice(0, BRIEF));
}

function showExchange(exchange) {
  return fetchAndShow(`${exchange.method} ${exchange.path}`, [`/v1/requests/${encodeURIComponent(exchange.id)}`]);
}

async function fetchAndShow(title, request) {
  setText(byId("asked-trouble"), "");
  try {
    show(title, await ask(...request));
  } catch (error) {
    setText(byId("asked-trouble"), inWords(error));
  }
}

function show(title, explanation) {
  const known = make("dl", "facts");
  facts(known, {
    time: explanation.ts && time(Date.parse(explanation.ts) / 1000),
    id: explanation.id,
    client: explanation.proto ? `${explanation.client} (${explanation.proto})` : explanation.client,
    instance: explanation.node && `${explanation.node}, worker ${explanation.worker}, listener ${explanation.listener}`,
    response: explanation.id ? `${explanation.status}, ${outcomeOf(explanation)}, in ${millis(explanation.duration_ms)}` : explanation.status,
    "closed by": explanation.closed_by,
    route: explanation.route || "none",
    reason: explanation.reason || null,
    upstream: explanation.upstream,
    ...Object.fromEntries((explanation.tries ?? []).map((tried, i) =>
      [`attempt ${i + 1}`, `${tried.backend}${tried.endpoint ? ` at ${tried.endpoint}` : ""}: ${attemptOutcome(tried.outcome)} after ${millis(tried.duration_ms)}`])),
  });
  const candidates = new Table("Candidates", [
    { title: "Backend", className: "name", show: (each) => each.backend },
    {
      title: explanation.id ? "Eligible at the time" : "Eligible",
      className: "reason",
      fill: wordCell((each) => [each.reason, each.eligible ? "good" : "warn",
        each.outcome ? `attempt outcome: ${attemptOutcome(each.outcome)}` : ""]),
    },
  ], (each) => each.backend + each.address);
  candidates.update(explanation.candidates);
  const dialog = showDialog(title, "wide", make("form", "", make("h2", "", title), known,
    explanation.candidates.length ? candidates.element : "",
    make("div", "buttons", button("Close", "first", () => dialog.close()))));
}
