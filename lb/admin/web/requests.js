// The requests view: failed and slow requests, lookup of a recent request, and routing tests.

import { choice, inWords, say, showDialog } from "./actions.js";
import { selectedInstance } from "./instances.js";
import { Table, ago, button, byId, facts, make, millis, setText, time, wordCell } from "./page.js";
import { ask } from "./session.js";

const EVERY_MS = 3000;
const BRIEF = 5;
const ALL_INSTANCES = "instance=*";
const PHASES = {
  client_ms: "client", plugins_ms: "plugins", queue_ms: "queue", connect_ms: "connecting", backend_ms: "backend", sending_ms: "sending",
};

const askedAt = new Map(); // By table.
let filters = ALL_INSTANCES;

// The outcome "ok" means only that the response was sent in full, which would mislead next to an
// error status. In that case, name the source of the error instead.
function outcomeOf({ status, outcome, backend, plugin, cache, grpc_status: grpcStatus }) {
  if (outcome === "ok" && grpcStatus) return `gRPC status ${grpcStatus} from the backend`;
  if (outcome !== "ok" || status < 400) return outcome.replaceAll("_", " ");
  if (plugin) return `error from plugin ${plugin}`;
  if (cache === "hit" || cache === "collapsed") return "error from the cache";
  return backend ? "error from the backend" : "error from the route";
}

function statusClass({ status, outcome, grpc_status: grpcStatus }) {
  if (status >= 500) return "bad";
  return status < 400 && outcome === "ok" && !grpcStatus ? "good" : "warn";
}

function phasesOf(timing) {
  const plugin = timing.slowest_plugin ? `; the slowest plugin was ${timing.slowest_plugin}` : "";
  return Object.entries(PHASES).map(([key, name]) => `${name} ${millis(timing[key])}`).join(", ") + plugin;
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
        setText(from, `${each.proto} from ${each.client} on ${each.instance}`);
      };
    },
  },
  {
    title: "Status",
    fill: wordCell((each) => [String(each.status), statusClass(each), ""]),
  },
  { title: "Outcome", className: "reason", show: (each) => outcomeOf(each) + (each.backend_error && each.outcome !== "ok" ? `: ${each.backend_error}` : "") },
  { title: "Upstream", show: (each) => each.upstream || "–" },
  { title: "Attempts", className: "reason", show: (each) => each.tries.map((tried) => tried.endpoint ?? tried.backend).join(", ") || "none" },
  { title: "Duration", number: true, show: (each) => millis(each.duration_ms) },
];
const tableOf = (caption, none) => new Table(caption, columns, (each) => each.id + each.ts, none);
const listed = tableOf("Recent requests", "No recent request matches.");
const brief = tableOf("Recent failed requests", "No recent request has failed.");

export function placeRequests() {
  byId("failed").append(listed.element);
  byId("failed-brief").append(brief.element);
  const form = byId("request-filters");
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const given = [...new FormData(form)].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value);
    filters = `${ALL_INSTANCES}&${new URLSearchParams(given)}`;
    askedAt.delete(listed);
    await followRequests().catch((error) => setText(byId("failed-trouble"), inWords(error)));
  });
  form.elements.select.addEventListener("change", () => form.requestSubmit());
  byId("by-id").addEventListener("submit", async (event) => {
    event.preventDefault();
    const text = byId("asked").value.trim();
    const [method, url] = text.split(/\s+/);
    const listener = byId("asked-listener").value || undefined;
    await fetchAndShow(text, url || text.includes("/")
      ? ["/v1/explain", "POST", { method: url ? method : "GET", url: url ?? text, listener }]
      : [`/v1/requests/${encodeURIComponent(text)}`]);
  });
}

export function drawListenerChoice(listeners) {
  const select = byId("asked-listener");
  const names = listeners.map((each) => each.name);
  if (select.dataset.names === names.join()) return; // Replacing the options would close an open menu.
  select.dataset.names = names.join();
  select.hidden = names.length < 2;
  select.replaceChildren(...choice([["", "Listener of the URL"], ...names.map((name) => [name, name])]).children);
  select.value = "";
}

function isDue(table) {
  if (performance.now() - (askedAt.get(table) ?? -Infinity) < EVERY_MS) return false;
  askedAt.set(table, performance.now());
  return true;
}

export async function followFailures() {
  if (!isDue(brief)) return;
  const { requests } = await ask(`/v1/requests?${new URLSearchParams({ instance: selectedInstance() })}`);
  // Only these count in the "Errors" tile. The Requests view also lists refusals, such as login challenges.
  brief.update(requests.filter((each) => each.failed).slice(0, BRIEF));
}

export async function followRequests() {
  if (!isDue(listed)) return;
  const asked = filters;
  let requests = [];
  let trouble = "";
  try {
    const found = await ask(`/v1/requests?${asked}`);
    requests = found.requests;
    if (found.unreachable.length) trouble = `The requests of these instances are missing, because they do not respond: ${found.unreachable.join(", ")}.`;
  } catch (error) {
    if (error.code !== "bad-request") throw error;
    trouble = inWords(error);
  }
  if (asked !== filters) return; // The filters have changed during the request.
  setText(byId("failed-trouble"), trouble);
  listed.update(requests);
}

// Several views list requests, and the row may be far from the form, so an error appears as a note.
async function showExchange({ id, method, path }) {
  try {
    show(`${method} ${path}`, await ask(`/v1/requests/${encodeURIComponent(id)}`));
  } catch (error) {
    say(inWords(error));
  }
}

async function fetchAndShow(title, request) {
  setText(byId("asked-trouble"), "");
  try {
    show(title, await ask(...request));
  } catch (error) {
    setText(byId("asked-trouble"), inWords(error).replace("with --listener", "in the list"));
  }
}

function show(title, explanation) {
  const known = make("dl", "facts");
  facts(known, {
    time: explanation.ts && time(Date.parse(explanation.ts) / 1000),
    id: explanation.id,
    client: explanation.proto ? `${explanation.client} (${explanation.proto})` : explanation.client,
    instance: explanation.instance && `${explanation.instance}, worker ${explanation.worker}, listener ${explanation.listener}`,
    response: explanation.id ? `${explanation.status}, ${outcomeOf(explanation)}, in ${millis(explanation.duration_ms)}` : explanation.status,
    phases: explanation.timing && phasesOf(explanation.timing),
    "closed by": explanation.closed_by,
    route: explanation.route || "none",
    reason: explanation.reason || null,
    upstream: explanation.upstream,
    failover: explanation.upstream && explanation.failover,
    "served by backups": explanation.upstream && explanation.backups_reason,
    ...Object.fromEntries((explanation.tries ?? []).map((tried, i) =>
      [`attempt ${i + 1}`, `${tried.backend}${tried.endpoint ? ` at ${tried.endpoint}` : ""}: ${attemptOutcome(tried.outcome)} after ${millis(tried.duration_ms)}`])),
    "backend error": explanation.backend_error,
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
