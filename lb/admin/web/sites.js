// The sites view lists the sites, the certificates and the customer domains. With a site in the URL, as in
// #sites/shop, it shows only that site's, together with its routes and backends.

import { outageOf, toneWith, withAlarm, worstAlarm } from "./alarms.js";
import { followHosts } from "./hosts.js";
import { selectedInstance } from "./instances.js";
import {
  Table, byId, count, facts, firstOf, ifMeasured, listCell, make, millis, nameCell, setText, span, sumOf, time,
  trafficRate, wordCell,
} from "./page.js";
import { ask } from "./session.js";
import { FAILING, shareOf } from "./traffic.js";
import { panelsIn, standbyOf, withStandby } from "./upstreams.js";

const ROWS = 25; // Few enough to leave the sections below within reach.
const SUMMARY_ROWS = 10;
const ROWS_MORE = 250;
const ROWS_ON_SCREEN = 8; // With more sites, buttons lead to those sections.
const SECTIONS_BELOW = ["certificates", "hosts"];
const HOSTS_LISTED_MAX = 3;
const TYPING_PAUSE_MS = 250;
const SOURCES = { acme: "ACME", "self-signed": "self-signed", file: "file", "ca-bundle": "CA bundle" };
const SEVERITIES = ["good", "warn", "bad"];

let selected = ""; // The site in the URL.
let shown = []; // The sites in the last response.
let undrawn = null; // That response, until the overview with the alarms has arrived too.
let latestSearch = 0; // Identifies the latest request, to discard the responses to earlier ones.
let siteRows = ROWS;
let certificateRows = ROWS;
const drawBackends = panelsIn(byId("site-backends"));

const searched = () => (selected ? "" : byId("site-find").value.trim().toLowerCase());

const TRAFFIC = [
  { title: "Requests/s", number: true, show: (each) => trafficRate(sumOf(each)) },
  FAILING,
  { title: "p99", number: true, show: (each) => millis(each.p99_ms) },
];

const SITE = {
  title: "Site",
  className: "name",
  fill: withAlarm(partsOf, (cell) => {
    const link = make("a");
    const badge = make("span", "badge warn", "maintenance");
    const hosts = make("small", "faint");
    cell.append(link, " ", badge, hosts);
    return (each) => {
      setText(link, each.name);
      link.href = `#sites/${encodeURIComponent(each.name)}`;
      badge.hidden = !each.in_maintenance;
      setText(hosts, abridge([...hostsOf(each), ...each.redirect_from, ...(each.runtime_hosts.length ? ["customer domains"] : [])]));
    };
  }),
};

const summary = new Table("Traffic of the sites", [SITE, ...TRAFFIC], (each) => each.name);

const sites = new Table("Sites", [
  SITE,
  { title: "Certificate", className: "reason", fill: wordCell(siteCertificate) },
  { title: "Backends", className: "reason", fill: wordCell(siteBackends) },
  { title: "Protection", className: "list whole", fill: listCell((each) => each.protection, "none") },
  { title: "Routes", number: true, show: (each) => each.routes },
  ...TRAFFIC,
], (each) => each.name);

const routes = new Table("Routes of the site", [
  { title: "Route", className: "name", fill: withAlarm((each) => ({ upstream: each.to }), nameCell(describeRoute)) },
  { title: "Served by", className: "list", fill: listCell(destinations) },
  { title: "Protection", className: "list", fill: listCell((each) => each.protection, "none") },
  {
    title: "Other plugins",
    className: "list whole",
    less: true,
    fill: listCell((each) => each.plugins.filter((name) => !each.protection.includes(name))),
  },
  { title: "Cache hits", number: true, hint: "Percentage of requests served from the cache", show: cacheHits },
  ...TRAFFIC,
], (each) => each.name);

const certificates = new Table("Certificates", [
  {
    title: "Names",
    className: "name",
    fill: withAlarm((each) => ({ certificate: [subjectOf(each)] }), nameCell(({ names, cert, source }) =>
      [names.join(", ") || cert, names.length && source === "file" ? cert : ""])),
  },
  { title: "State", className: "reason", fill: wordCell((each) => [...validity(each), each.expires && time(each.expires)]) },
  { title: "Source", show: (each) => SOURCES[each.source] },
  { title: "Used by", className: "list", show: (each) => each.used_by.join(", ") },
  { title: "Last error", className: "list whole", show: (each) => each.error },
], (each) => `${each.cert}/${each.used_by.join()}`);

// Return the name by which alarms refer to a certificate.
function subjectOf({ source, names, cert }) {
  return (source !== "file" && names[0]) || cert;
}

function partsOf(site) {
  return { upstream: site.upstreams, certificate: site.certificates.map(subjectOf) };
}

function hostsOf({ hosts }) {
  return hosts.map((each) => (each === "*" ? "any other host" : each));
}

function abridge(names) {
  const more = names.length - HOSTS_LISTED_MAX;
  return names.slice(0, HOSTS_LISTED_MAX).join(", ") + (more > 0 ? ` and ${count(more)} more` : "");
}

// Return a certificate's label and tone.
function validity({ state, expires, error }) {
  const tone = { valid: error ? "warn" : "good", expiring: "warn", pending: "warn" }[state] ?? "bad";
  if (tone === "bad" || !expires) return [state.replaceAll("-", " "), tone];
  const left = expires - Date.now() / 1000;
  return [`expires in ${left < 2 * 86400 ? span(left) : `${count(Math.floor(left / 86400))} days`}`, tone];
}

// Describe the certificate of a site that needs attention first.
function siteCertificate({ certificates: own, uncovered, tls }) {
  if (uncovered.length) return ["missing", "bad", `for ${abridge(uncovered)}`];
  if (!own.length) return [tls ? "one per domain" : "no TLS", "faint", ""];
  const severity = (each) => SEVERITIES.indexOf(validity(each)[1]);
  const [first] = [...own].sort((one, other) => severity(other) - severity(one) || one.expires - other.expires);
  const detail = [SOURCES[first.source], first.error && "has an error", own.length > 1 && `${own.length - 1} more`];
  return [...validity(first), detail.filter(Boolean).join(" · ")];
}

function siteBackends({ upstreams, served_by: servedBy, usable, total, handler }) {
  if (!upstreams.length) return [handler.startsWith("files") ? "static files" : handler, "faint", ""];
  const tone = usable ? (usable === total ? "good" : "warn") : outageOf(upstreams)[0];
  const pools = upstreams.map((name) => withStandby(name, servedBy));
  return [`${count(usable)} of ${count(total)} usable`, toneWith(worstAlarm({ upstream: upstreams }), tone), abridge(pools)];
}

function describeRoute({ name, site, match }) {
  if (name === site) return ["default", "all other requests"];
  const own = name.slice(site.length + 1);
  return [{ _deny: "deny", _redirect: "redirect_from" }[own] ?? own, match.join(", ")];
}

function destinations({ handler, to, served_by: servedBy, split, in_maintenance: inMaintenance }) {
  if (inMaintenance) return ["maintenance mode (503)"];
  const poolOf = (name) => {
    const standby = standbyOf(name, servedBy);
    if (!standby) return `upstream ${name}`;
    return standby.upstream === name ? standby.pool : `${standby.pool} in place of ${name}`;
  };
  return [handler, ...to.map((name) => `${poolOf(name)}${split ? ` (${split.shares[name]})` : ""}`)].filter(Boolean);
}

function cacheHits(route) {
  if (!route.cached) return null;
  return route.cache_hits_per_s ? shareOf(route.cache_hits_per_s, sumOf(route)) : ifMeasured("0 %");
}

export function placeSites(look) {
  byId("sites").append(sites.element);
  byId("site-summary").append(summary.element);
  byId("site-routes").append(routes.element);
  byId("certificates").append(certificates.element);
  for (const name of SECTIONS_BELOW) {
    byId(`to-${name}`).addEventListener("click", () => byId(`${name}-section`).scrollIntoView());
  }
  let typing = 0;
  byId("site-find").addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(look, TYPING_PAUSE_MS);
  });
  byId("sites-more").addEventListener("click", () => {
    siteRows += ROWS_MORE;
    look();
  });
  byId("certificates-more").addEventListener("click", () => {
    certificateRows += ROWS_MORE;
    look();
  });
}

// Select a site, or all sites with "". The previous selection is hidden until the new data arrives.
export function showSite(name) {
  if (name === selected) return;
  selected = name;
  undrawn = null;
  byId("host-find").value = "";
  byId("host-state").value = "";
  for (const id of ["one-site", "certificates-section", "hosts-section"]) byId(id).hidden = true;
  byId("all-sites").hidden = Boolean(name);
}

export async function followSites() {
  const mine = ++latestSearch;
  const [site, find] = [selected, searched()];
  const query = new URLSearchParams({ site, find, limit: siteRows, instance: selectedInstance() });
  const [page] = await Promise.all([ask(`/v1/overview/sites?${query}`), followHosts(site, find)]);
  if (mine !== latestSearch || site !== selected) return;
  shown = page.sites;
  if (site && !shown.length) { // A reload has removed the site.
    location.hash = "#sites";
    return;
  }
  undrawn = page;
}

// The overview lists the first sites.
export async function followSiteSummary() {
  const page = await ask(`/v1/overview/sites?${new URLSearchParams({ limit: SUMMARY_ROWS, instance: selectedInstance() })}`);
  byId("site-summary-section").hidden = !page.total;
  summary.update(page.sites);
  drawMore("site-summary", page.sites.length, page.total, "sites");
}

export function drawSitesView(allCertificates) {
  if (undrawn) {
    byId("one-site").hidden = !selected;
    if (selected) drawSite(undrawn.sites[0], undrawn);
    else drawSites(undrawn);
    undrawn = null;
  }
  drawCertificates(allCertificates);
}

function drawSites({ matching, total }) {
  setText(sites.none, total ? "No site matches."
    : "No sites yet. Add [site.NAME] to the config file, then run lb reload. The Traffic view shows routes outside sites.");
  sites.update(shown, (each) => (each.problems.length || worstAlarm(partsOf(each)) ? "out" : ""));
  drawMore("sites", shown.length, matching);
  byId("to-certificates").hidden = shown.length <= ROWS_ON_SCREEN;
  byId("to-hosts").hidden = shown.length <= ROWS_ON_SCREEN || byId("hosts-section").hidden;
}

function drawSite(site, page) {
  setText(byId("site-name"), site.name);
  const traffic = [`${trafficRate(sumOf(site))} requests/s`, `5xx ${trafficRate(site["5xx"])}/s`,
    `p50 ${millis(site.p50_ms)}`, `p99 ${millis(site.p99_ms)}`];
  setText(byId("site-traffic"), traffic.map((each) => each.replaceAll(" ", "\u00a0")).join(" · "));
  facts("site-facts", {
    Hosts: hostsOf(site).join(", ") || null,
    "Redirects from": site.redirect_from.join(", ") || null,
    "Customer domains": site.runtime_hosts.map((each) => (each === "*" ? "any name" : each)).join(", ") || null,
    Listeners: site.listeners.join(", "),
    Certificate: siteCertificate(site)[0],
    Protection: site.protection.join("; ") || "none",
  });
  if (byId("site-problems").textContent !== site.problems.join("")) {
    byId("site-problems").replaceChildren(...site.problems.map((each) => make("li", "", each)));
  }
  routes.update(page.routes);
  byId("site-backends-section").hidden = !page.upstreams.length;
  drawBackends(page.upstreams);
}

// `all` has the instance's certificates, including those that belong to no site.
function drawCertificates(all) {
  const find = searched();
  const ofSites = new Set(shown.flatMap((site) => site.certificates.map((each) => each.cert)));
  const matching = all.filter((each) => ofSites.has(each.cert)
    || (!selected && (!find || [each.cert, ...each.names].some((name) => name.toLowerCase().includes(find)))));
  byId("certificates-section").hidden = Boolean(selected) && !matching.length;
  setText(certificates.none, all.length ? "No certificate matches." : "No certificates. No listener uses TLS.");
  const drawn = firstOf(matching, certificateRows, (each) => !each.problem);
  certificates.update(drawn, (each) => (each.problem ? "out" : ""));
  drawMore("certificates", drawn.length, matching.length);
}

function drawMore(kind, drawn, matching, noun = kind) {
  byId(`${kind}-more-line`).hidden = drawn >= matching;
  setText(byId(`${kind}-more-text`), `Showing ${count(drawn)} of ${count(matching)} ${noun}, with problems first.`);
}
