// The upstreams view: upstreams and their backends.

import { alarmBadge, outageOf, toneWith, withAlarm, worstAlarm } from "./alarms.js";
import { addBackend, editBackend, toggleDrain } from "./backend_actions.js";
import {
  STATUS_CLASSES, Table, button, byId, count, firstOf, ifMeasured, make, millis, nameCell, setText, span, sumOf, time,
  toggleButton, trafficCount, trafficRate, wordCell,
} from "./page.js";

const ROWS = 400;
const ROWS_MORE = 2000;
const PANELS = 50; // Rendering thousands of upstreams would freeze the page for seconds.

const drawPanels = panelsIn(byId("upstream-panels"));
let rows = ROWS;
let panelsMax = PANELS;

export function listenForUpstreams(look) {
  byId("find").addEventListener("input", () => look());
  byId("more").addEventListener("click", () => {
    rows += ROWS_MORE;
    panelsMax += PANELS;
    look();
  });
}

// Build the query from the upstream in the URL, if any, and the text in the search box.
export function upstreamsQuery(only) {
  const query = new URLSearchParams({ limit: String(rows) });
  if (only) query.set("upstream", only);
  if (byId("find").value.trim()) query.set("find", byId("find").value.trim());
  return query;
}

// Return a function that shows a list of upstreams in `home`, each in a panel with its backends.
export function panelsIn(home) {
  const panels = new Map(); // Maps each upstream name to { element, update }.
  return (upstreams) => {
    const names = new Set(upstreams.map((each) => each.name));
    for (const [name, panel] of panels) {
      if (names.has(name)) continue;
      panel.element.remove();
      panels.delete(name);
    }
    upstreams.forEach((upstream, i) => {
      if (!panels.has(upstream.name)) panels.set(upstream.name, makePanel(upstream.name));
      const panel = panels.get(upstream.name);
      if (home.children[i] !== panel.element) home.insertBefore(panel.element, home.children[i] ?? null);
      panel.update(upstream);
    });
  };
}

// `only` is the upstream in the URL, if any.
export function drawUpstreams(upstreams, only) {
  const searched = Boolean(byId("find").value.trim());
  const drawn = firstOf(searched ? upstreams.filter((each) => each.matching) : upstreams, panelsMax, isInOrder);
  drawPanels(drawn);
  const shown = drawn.reduce((sum, each) => sum + each.backends.length, 0);
  const found = upstreams.reduce((sum, each) => sum + each.matching, 0);
  byId("upstreams-none").hidden = upstreams.length > 0 || Boolean(only);
  byId("upstreams-missing").hidden = drawn.length > 0 || !byId("upstreams-none").hidden;
  setText(byId("upstreams-missing"), upstreams.length ? "No match. No backend has this in its name or address." : `No such upstream: ${only}`);
  byId("more-line").hidden = shown >= found;
  setText(byId("more-text"), `Showing ${count(shown)} of ${count(found)} backends, with problems first.`);
}

function makePanel(name) {
  let upstream = null;
  const facts = make("span", "faint");
  const usable = make("span", "badge");
  const alarm = make("strong", "bad");
  const standby = make("strong", "warn");
  const leaving = make("span", "warn");
  const title = make("a", "", name);
  title.href = `#upstreams/${encodeURIComponent(name)}`;
  const add = button("Add backend", "needs-write", () => addBackend(name));
  const table = new Table(`Backends of ${name}`, columnsOf(() => upstream), (each) => each.key,
    "No backends. Add one here or in the config file.");
  const header = make("header", "", make("h3", "", title));
  const showAlarm = alarmBadge(header);
  header.append(usable, facts, alarm, standby, leaving, add);
  const element = make("article", "card", header, table.element);
  return {
    element,
    update(next) {
      upstream = next;
      showAlarm(alarmOf(next));
      setText(usable, `${next.usable} of ${next.total} usable`);
      usable.className = `badge ${toneOf(next)}`;
      setText(facts, [
        next.primary ? describePrimary(next.primary) : next.balance ?? "not in the config",
        { h2: "HTTP/2", tcp: "TCP" }[next.protocol] ?? "",
        `${trafficRate(sumOf(next))} requests/s`,
        typeof next.zones?.crossing === "number" ? `${percent(next.zones.crossing)} cross zones` : "",
        next.queue ? `${next.queue} queued` : "",
        next.retries ? `${count(next.retries)} retries` : "",
        next.ejections ? `${count(next.ejections)} ejections` : "",
      ].filter(Boolean).join(" · "));
      setText(alarm, next.panic ? "panic mode: health is ignored" : "");
      setText(standby, next.served_by ? `served by ${next.served_by.pool}: ${next.served_by.reason}` : "");
      setText(leaving, next.leaving.map((each) =>
        `${each.address} removed: ${each.in_flight} still in flight`).join(", "));
      table.update(next.backends, (each) => (each.replaced || (each.usable && !each.reason) ? "" : "out"));
    },
  };
}

function describePrimary({ address, since, open, alone }) {
  if (!address) return "no primary";
  if (alone) return `primary ${address}, chosen without a quorum`;
  if (!open) return `switching to ${address}`;
  return `primary ${address}${since ? ` for ${span(Math.max(0, Date.now() / 1000 - since))}` : ""}`;
}

// Look up an upstream in a row's `served_by`. It may be called "constructor", which every object inherits.
export function standbyOf(name, servedBy = {}) {
  return Object.hasOwn(servedBy, name) ? servedBy[name] : null;
}

export function withStandby(name, servedBy) {
  const standby = standbyOf(name, servedBy);
  return standby ? `${name} (served by ${standby.pool})` : name;
}

function describeZones(zones) {
  if (!zones) return ""; // The config has no zones.
  return zones.length ? `zone${zones.length > 1 ? "s" : ""} ${zones.join(", ")}` : "no zone";
}

const percent = (fraction) => `${(100 * fraction).toFixed(fraction && fraction < 0.01 ? 2 : 0)} %`;

const alarmOf = (upstream) => worstAlarm({ upstream: [upstream.name] });

export function isInOrder(upstream) {
  return !upstream.configured || (upstream.usable === upstream.total && !upstream.panic && !alarmOf(upstream));
}

export function toneOf(upstream) {
  if (!upstream.configured) return "";  // It receives no traffic here, so it is not a fault.
  if (!upstream.usable) return outageOf([upstream.name])[0];
  return toneWith(alarmOf(upstream), upstream.usable === upstream.total ? "good" : "warn");
}

function columnsOf(upstream) {
  return [
    {
      title: "Backend",
      className: "name",
      fill: withAlarm(({ key }) => ({ backend: [`${upstream().name}/${key}`] }), nameCell((backend) => [backend.key, [
        backend.key === backend.address ? "" : backend.address,
        backend.version ? `${backend.version} version` : "",
        describeZones(backend.zones),
        backend.backup ? "backup" : "",
        backend.ttl ? `lease ${span(backend.ttl)}` : "",
        backend.suspect ? "lease expired" : "",
      ].filter(Boolean).join(" · ")])),
    },
    {
      title: "State",
      fill: wordCell((backend) => [
        backend.drained ? "drained" : backend.state,
        backend.replaced || backend.drained ? "faint" : { active: "good", draining: "warn", disabled: "faint" }[backend.state],
        stateMore(backend),
      ]),
    },
    { title: "Health", className: "reason", fill: wordCell(health) },
    { title: "Weight", number: true, show: (backend) => backend.weight },
    {
      title: "Share",
      number: true,
      hint: "Share of the requests in about the last 30 seconds and, below it, the share that the weight gives",
      fill: shareCell,
    },
    measured("Requests/s", "requests_per_s", (backend) => trafficRate(backend.requests_per_s)),
    { title: "In flight", number: true, less: true, show: (backend) => trafficCount(backend.in_flight) },
    {
      title: "Requests",
      number: true,
      className: "number responses",
      hint: "Responses since the instance started, in total and by status class",
      fill: responsesCell,
    },
    measured("Errors", "failures_per_s", (backend) => trafficCount(backend.errors),
      (backend) => (backend.failures_per_s ? "bad" : "")),
    measured("p50", "p50_ms", (backend) => millis(backend.p50_ms)),
    { title: "p99", number: true, show: (backend) => millis(backend.p99_ms) },
    {
      title: "Downtime",
      number: true,
      less: true,
      hint: "Total time that this instance has seen the backend as unhealthy",
      show: (backend) => {
        const now = backend.health === "unhealthy" && backend.since
          ? Date.now() / 1000 - backend.since : 0;
        return backend.down_s + now >= 1 ? span(backend.down_s + now) : "–";
      },
    },
    {
      title: "",
      className: "acts needs-write",
      fill(cell, backend) {
        const toggle = toggleButton(() => toggleDrain(upstream().name, backend()));
        const edit = button("Edit", "", () => editBackend(upstream().name, backend));
        cell.append(toggle.element, edit);
        return (each) => {
          toggle.show(each.state === "active" ? "Drain" : "Enable", each.key);
          edit.setAttribute("aria-label", `Edit ${each.key}`);
        };
      },
    },
  ];
}

function shareCell(cell) {
  const actual = make("div");
  const configured = make("small", "faint");
  cell.append(actual, configured);
  return ({ share }) => {
    setText(actual, typeof share?.actual === "number" ? percent(share.actual) : "–");
    setText(configured, share ? `of ${percent(share.configured)}` : "");
    actual.className = shareReason(share) ? "warn" : "";
    cell.title = share?.reason ?? "";
  };
}

// The other causes are evident from the backend's health, from its zone, or from the row of another backend.
function shareReason(share) {
  return share && !["unusable", "zone", "others"].includes(share.cause) ? share.reason : "";
}

function responsesCell(cell) {
  const total = make("span");
  const counts = STATUS_CLASSES.map(() => make("b"));
  const classes = make("small", "classes faint",
    ...STATUS_CLASSES.map((name, i) => make("span", "", `${name} `, counts[i])));
  cell.append(total, classes);
  return (backend) => {
    setText(total, trafficCount(backend.requests));
    classes.hidden = !Object.keys(backend.responses).length; // A TCP backend has no status classes.
    if (classes.hidden) return;
    STATUS_CLASSES.forEach((name, i) => {
      const responses = backend.responses[name];
      setText(counts[i], ifMeasured(responses.toLocaleString("en", { notation: "compact" })));
      counts[i].className = responses ? `of-${name}` : "";
    });
  };
}

// A column that highlights outliers among an upstream's backends. `field` is the API's field name.
function measured(title, field, show, toneOf = () => "") {
  return {
    title,
    number: true,
    fill: (cell) => (backend) => {
      const how = backend.anomalies[field] ?? "";
      setText(cell, show(backend));
      cell.className = `number ${toneOf(backend)} ${how && "odd"}`;
      cell.title = how;
    },
  };
}

function stateMore(backend) {
  if (backend.state === "draining" && backend.in_flight) {
    return `${backend.in_flight} request${backend.in_flight === 1 ? "" : "s"} in flight`;
  }
  if (backend.replaced) return "replaced by a deploy";
  const fields = { state: "", weight: `weight ${backend.weight} `, backup: backend.backup ? "backup " : "no backup " };
  return Object.keys(fields).filter((name) => name in backend.ends)
    .map((name) => `${fields[name]}until ${time(backend.ends[name])}`).join(", ");
}

function health(backend) {
  const why = backend.reason || [shareReason(backend.share), ...Object.values(backend.anomalies)].filter(Boolean).join("; ");
  if (backend.forced) return [`forced ${backend.forced}`, "warn", why];
  if (backend.replaced) return [backend.health, "faint", ""];
  if (backend.ejected && backend.health !== "unhealthy") return ["ejected", "bad", why];
  if (backend.role) return [backend.role, backend.reason ? "warn" : backend.role === "primary" ? "good" : "faint", why];
  const tone = { healthy: "good", checking: "warn", unhealthy: "bad" }[backend.health] ?? "faint";
  return [backend.health, tone === "good" && backend.reason ? "warn" : tone, why];
}
