// The instance selector, and the line that says whose traffic the page shows.

import { byId, make, setMeasured, setText } from "./page.js";

const ALL = "*";
const VIEWS_WITH_TRAFFIC = ["overview", "sites", "upstreams", "traffic"];

let listed = "";

export function selectedInstance() {
  return byId("instance").value;
}

// Returns whether the selection changed.
export function selectAllInstances() {
  const changed = selectedInstance() !== ALL;
  byId("instance").value = ALL;
  return changed;
}

export function drawInstances({ cluster, coverage, name }, view) {
  const names = cluster.members.map((each) => each.name).sort();
  const hasTraffic = VIEWS_WITH_TRAFFIC.includes(view);
  drawOptions(names);
  setMeasured(coverage.instances.length > 0);
  byId("instance").hidden = names.length < 2 || !hasTraffic;
  const missing = Object.keys(coverage.unresponsive);
  const sentences = [`Rates and latency cover the last ${Math.round(coverage.window_s)} s.`];
  if (names.length > 1) {
    sentences.push(`Traffic is from ${coverage.instances.join(", ") || "no instance"}; health is as seen by ${name}.`);
  }
  if (missing.length) sentences.push(`Not included, because there was no response: ${missing.join(", ")}.`);
  byId("coverage").hidden = !hasTraffic;
  byId("coverage").className = missing.length ? "warn" : "faint";
  setText(byId("coverage"), sentences.join(" "));
}

function drawOptions(names) {
  if (listed === JSON.stringify(names)) return; // Replacing the options would close an open menu.
  listed = JSON.stringify(names);
  const select = byId("instance");
  const selected = select.value;
  select.replaceChildren(select.firstElementChild,
    ...names.map((name) => Object.assign(make("option", "", name), { value: name })));
  select.value = names.includes(selected) ? selected : ALL;
}
