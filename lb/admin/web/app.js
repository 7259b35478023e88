// The dashboard polls /v1/overview once a second, and each view renders its part of the response.
// The URL fragment, such as #upstreams, selects the view. Hidden views send no requests.

import { afterActions } from "./actions.js";
import { drawAlarms, drawWorstAlarm, rankAlarms } from "./alarms.js";
import { followChanges, placeChanges } from "./changes.js";
import { followClients, placeClients } from "./clients.js";
import { drawDeploys, placeDeploys } from "./deploys.js";
import { closeEvents, followEvents } from "./events.js";
import { alarm, drawCluster, followInstances, isHealthy, isSingle, placeCluster } from "./cluster.js";
import { placeHosts } from "./hosts.js";
import { drawInstances, selectAllInstances, selectedInstance } from "./instances.js";
import { Table, byId, clock, facts, formatBytes, printable, setMessage, setText, span, time, wordCell } from "./page.js";
import { drawListenerChoice, followFailures, followRequests, placeRequests } from "./requests.js";
import { drawPlaces, placePlaces } from "./places.js";
import { NoTokenError, Refusal, ask, askForToken, learnRole, listenForToken, useLoginLink } from "./session.js";
import { drawSitesView, followSiteSummary, followSites, placeSites, showSite } from "./sites.js";
import { drawTraffic, followHistory, placeTraffic } from "./traffic.js";
import { drawUpstreams, listenForUpstreams, upstreamsQuery } from "./upstreams.js";

const EVERY_MS = 1000;
const OVERDUE_MS = 5000; // A frozen instance still accepts connections, so a request fails only much later.
const FOLLOWED = {
  overview: () => Promise.all([followHistory(), followFailures(), followSiteSummary()]),
  sites: followSites,
  requests: followRequests,
  clients: followClients,
  cluster: followInstances,
  changes: followChanges,
};

let timer = 0;
let latest = null; // The last overview of all upstreams, for views that are opened between polls.
let drawn = null; // The last overview that was drawn, and the Unix time of that.
let usage = new Map(); // The workers' latest CPU and memory use, by PID.
let round = 0; // Incremented when the page's visibility or view changes, to discard stale responses.

const workers = new Table("Workers", [
  { title: "Worker", show: (each) => each.slot },
  { title: "State", fill: wordCell((each) => (each.up ? ["up", "good", ""] : ["down", "bad", ""])) },
  { title: "PID", number: true, show: (each) => each.pid },
  { title: "CPU", number: true, show: (each) => usage.get(each.pid)?.cpu ?? "–" },
  { title: "Memory", number: true, show: (each) => usage.get(each.pid)?.memory ?? "–" },
  { title: "Config snapshot", number: true, show: (each) => each.snapshot },
  { title: "Restarts", number: true, show: (each) => each.restarts },
], (each) => each.slot);

// CPU use is the percentage of one core since the previous overview. The server may repeat an overview.
function updateUsage({ usage: processes, uptime_s: at }) {
  usage = new Map(processes.map(({ pid, cpu_s: seconds, memory_bytes: bytes }) => {
    const before = usage.get(pid);
    if (before && at <= before.at) return [pid, before];
    const cpu = before && `${Math.round((100 * (seconds - before.seconds)) / (at - before.at))} %`;
    return [pid, { at, seconds, cpu, memory: formatBytes(bytes) }];
  }));
}

// An unknown upstream gives an overview without upstreams.
async function askOverview(view, only) {
  const query = view === "upstreams" ? upstreamsQuery(only) : new URLSearchParams({ limit: "0" });
  query.set("instance", selectedInstance());
  try {
    return await ask(`/v1/overview?${query}`);
  } catch (error) {
    if (error.code !== "not-found" || !query.has("upstream")) throw error;
    return { ...await askOverview("overview"), upstreams: [] };
  }
}

async function look() {
  const mine = ++round;
  clearTimeout(timer);
  const [view, only] = shown();
  const overdue = setTimeout(() => mine === round && showOutdated("The instance is not responding"), OVERDUE_MS);
  try {
    if (!document.body.dataset.role) await learnRole();
    const [overview] = await Promise.all([askOverview(view, only), FOLLOWED[view]?.()]);
    if (mine !== round) return;
    if (view !== "upstreams" || !only) latest = overview;
    drawn = { overview, at: Date.now() / 1000 };
    try {
      draw(overview, view, only);
    } catch (error) { // After an upgrade, the old page may not understand the response.
      showError(`Cannot display the data from Accord ${overview.version}. Reload the page (${error.message}).`);
    }
    followEvents();
  } catch (error) {
    if (mine !== round) return;
    if (error instanceof NoTokenError) {
      showSignedOut(error.message);
      return;
    }
    if (error.code === "not-found" && selectAllInstances()) { // The member may have been removed.
      look();
      return;
    }
    showOutdated(error instanceof Refusal ? `The instance returned an error: ${error.message}` : "The instance is not responding");
  } finally {
    clearTimeout(overdue);
  }
  timer = setTimeout(look, EVERY_MS);
}

function showSignedOut(why) {
  stop();
  mark("warn", "signed out");
  facts("facts", {});
  byId("worst-alarm").hidden = true;
  showError("");
  askForToken(why);
}

// Dim and date the figures, and withdraw what the page says about the cluster.
function showOutdated(why) {
  document.body.classList.add("outdated");
  mark("bad", "not responding");
  showError(drawn ? `${why}. The data below is from ${time(drawn.at)}, and out of date.` : `${why}.`);
  if (!drawn) return;
  facts("facts", { cluster: isSingle(drawn.overview.cluster) ? null : "unknown", "data from": clock(drawn.at) });
  drawCluster(drawn.overview.cluster);
}

function showError(text) {
  byId("trouble").hidden = !text;
  setMessage(byId("trouble"), text);
}

function mark(className, text) {
  byId("state").className = className;
  setText(byId("state-text"), text);
}

function draw(overview, view, only) {
  const { cluster } = overview;
  document.body.classList.remove("outdated");
  document.title = `${printable(overview.name)} · Accord`;
  setText(byId("name"), overview.name);
  rankAlarms(overview);
  const hasAlarm = drawWorstAlarm();
  if (overview.stopping) mark("warn", "stopping");
  else if (overview.ready) mark(hasAlarm ? "faint" : "good", "ready");
  else mark("bad", `not ready: ${overview.not_ready_reason}`);
  const role = cluster.role === "leader" ? "leader" : `${cluster.role}, leader ${cluster.leader || "none"}`;
  facts("facts", {
    cluster: isSingle(cluster) ? null : cluster.quorum ? role : "no quorum",
    config: `generation ${overview.config.generation}`,
    uptime: span(overview.uptime_s),
    version: overview.version,
  });
  showError(isHealthy(cluster) ? "" : `${alarm(cluster)}.`);
  drawInstances(overview, view);
  if (view === "upstreams") drawUpstreams(overview.upstreams, only);
  if (view === "requests") drawListenerChoice(overview.listeners);
  if (view === "sites") drawSitesView(overview.certificates);
  if (view === "overview") drawDeploys(overview.deploys);
  drawTables(overview);
}

function drawTables(overview) {
  drawAlarms(overview);
  drawPlaces(overview.out_of_service);
  drawTraffic(overview);
  drawCluster(overview.cluster);
  updateUsage(overview);
  workers.update(overview.workers, (each) => (each.up ? "" : "out"));
  drawConfig(overview.config);
}

function drawConfig(state) {
  facts("config", {
    file: state.source,
    generation: state.generation,
    "on disk": state.on_disk,
    "last reload": state.error ? "failed" : time(state.reloaded_at),
  });
  const unapplied = (state.unapplied ?? []).map((each) => `${each.detail}; ${each.hint}`);
  const problems = [state.error, ...unapplied].filter(Boolean).join("\n");
  byId("config-error").hidden = !problems;
  setMessage(byId("config-error"), problems);
}

// Views

function shown() {
  const [view, only] = location.hash.slice(1).split("/");
  return byId(`view-${view}`) ? [view, decoded(only ?? "")] : ["overview", ""];
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch { // A typed URL may have a stray percent sign.
    return text;
  }
}

function turn() {
  const [view, only] = shown();
  if (view === "sites") showSite(only);
  for (const section of document.querySelectorAll("[id^=view-]")) {
    section.hidden = section.id !== `view-${view}`;
  }
  for (const link of document.querySelectorAll("#tabs a")) {
    if (link.hash !== `#${view}`) {
      link.removeAttribute("aria-current");
      continue;
    }
    link.setAttribute("aria-current", "page");
    link.scrollIntoView({ block: "nearest", inline: "center" }); // Narrow screens cannot fit all links.
  }
  if (latest) drawTables(latest);
  if (byId("session").hidden) look();
}

// Polling stops while the browser tab is hidden.

function stop() {
  clearTimeout(timer);
  round += 1;
  closeEvents();
}

document.addEventListener("visibilitychange", () => {
  stop();
  if (!document.hidden && byId("session").hidden) look();
});
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.closest("input, textarea, select")) return;
  event.preventDefault();
  const [hash, box] = shown()[0] === "sites" ? ["#sites", "site-find"] : ["#upstreams", "find"];
  location.hash = hash;
  turn(); // Switch views immediately, or the next keystroke would be lost.
  byId(box).focus();
});
window.addEventListener("hashchange", () => {
  scrollTo(0, 0);
  useLoginLink().then(turn);
});

// Keep sticky table headers below the top bar, whose height varies.
new ResizeObserver(() => {
  document.documentElement.style.setProperty("--top", `${byId("top").offsetHeight}px`);
}).observe(byId("top"));

placeTraffic();
placeCluster();
placeChanges();
placeClients();
placeRequests();
placeDeploys();
placePlaces();
placeSites(look);
placeHosts(look);
byId("workers").append(workers.element);
byId("instance").addEventListener("change", look);
listenForUpstreams(look);
afterActions(look, () => drawn?.overview.revision);
listenForToken(look);
useLoginLink().then(turn);
