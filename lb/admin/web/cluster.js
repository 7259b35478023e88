// The cluster view shows the members, their replication progress and traffic, and the backends
// whose health they disagree on.

import { openDialog } from "./actions.js";
import { withAlarm } from "./alarms.js";
import {
  Table, button, byId, count, millis, nameCell, number, setMessage, setText, span, sumOf, wordCell,
} from "./page.js";
import { ask } from "./session.js";

const HASH_SHOWN = 8;
const SILENT_MS = 5000;

const WORDS = {
  "no-quorum": "No quorum",
  "removed": "This instance was removed from the cluster",
  "damaged": "This instance's cluster log is damaged",
  "halted": "This instance has stopped applying cluster changes",
};

let cluster = null;
let summaries = {};
let unusableTable = null; // The table of backends that are down on any member. Rebuilt if members change.

const members = new Table("Members", [
  { title: "Instance", className: "name", fill: withAlarm((each) => ({ member: [each.name] }), nameCell((each) => [each.name, each.address])) },
  { title: "Role", needsCluster: true, fill: wordCell(role) },
  { title: "Requests/s", number: true, show: (each) => fromSummary(each, (summary) => number(sumOf(summary))) },
  { title: "5xx/s", number: true, show: (each) => fromSummary(each, (summary) => number(summary["5xx"])) },
  { title: "p99", number: true, show: (each) => fromSummary(each, (summary) => millis(summary.p99_ms)) },
  { title: "Connections", number: true, less: true, show: (each) => fromSummary(each, (summary) => count(summary.connections)) },
  { title: "Usable", number: true, show: (each) => fromSummary(each, (summary) => `${summary.usable} of ${summary.backends}`) },
  { title: "Match", needsCluster: true, number: true, less: true, hint: "Index of the last log entry that matches the leader's log", show: (each) => each.match },
  { title: "Lag", needsCluster: true, number: true, less: true, hint: "Log entries behind the leader", show: (each) => each.lag },
  { title: "Last contact", needsCluster: true, number: true, show: contact },
  { title: "Version", less: true, show: (each) => each.version || "–" },
  { title: "Config", show: (each) => (each.config_hash || "–").slice(0, HASH_SHOWN) },
  {
    title: "",
    className: "acts needs-admin",
    fill(cell, member) {
      const lead = button("Make leader", "", () => transfer(member().name));
      cell.append(lead);
      return (each) => {
        lead.hidden = each.name === cluster.leader || each.role !== "voter" || each.live === false
          || !isHealthy(cluster) || isOutdated();
        lead.setAttribute("aria-label", `Make ${each.name} the leader`);
      };
    },
  },
], (each) => each.name, "No members yet.");

const virtualAddresses = new Table("Virtual addresses", [
  { title: "Address", className: "name", show: (each) => each.address },
  { title: "Held by", fill: withAlarm((each) => ({ address: [each.address] }), wordCell(heldBy)) },
], (each) => each.address, "No virtual addresses.");

function heldBy({ holders, unknown }) {
  const note = unknown.length ? `no answer from ${unknown.join(", ")}` : "";
  return [holders.join(" and ") || "no holder", holders.length === 1 ? "good" : "bad", note];
}

const isOutdated = () => document.body.classList.contains("outdated");

function role(member) {
  const summary = summaries[member.name];
  const why = summary && !summary.ready ? `not ready: ${summary.not_ready_reason}` : "";
  if (isOutdated()) return ["unknown", "faint", ""];
  if (member.live === false) return [member.role, "bad", "not responding"];
  if (summary?.error) return [member.role, "bad", summary.error];
  if (member.name === cluster.leader) return ["leader", why ? "warn" : "good", why];
  return [member.role, why ? "warn" : "faint", why];
}

function fromSummary(member, show) {
  const summary = summaries[member.name];
  return summary && !summary.error ? show(summary) : "–";
}

function contact({ last_contact_ms: ms }) {
  if (ms === null) return "–";
  return ms > SILENT_MS ? `${span(ms / 1000)} ago` : `${ms} ms ago`;
}

export function placeCluster() {
  byId("members").append(members.element);
  byId("virtual-addresses").append(virtualAddresses.element);
}

export function drawCluster(next) {
  cluster = next;
  setMessage(byId("cluster-state"), isHealthy(cluster) ? inOrder(cluster) : alarm(cluster));
  byId("cluster-state").className = toneOf(cluster);
  document.body.classList.toggle("single", isSingle(cluster));
  setText(byId("cluster-facts"), isSingle(cluster) ? "" : `leader ${cluster.leader || "none"}, term ${cluster.term}, `
    + `revision ${cluster.revision}, committed ${cluster.commit}, applied ${cluster.applied}`);
  if (isOutdated()) {
    setText(byId("cluster-state"), "The state of the cluster is unknown");
    byId("cluster-state").className = "faint";
    setText(byId("cluster-facts"), "");
  }
  members.update(cluster.members, (each) => (each.live === false ? "out" : ""));
  const addresses = cluster.virtual_addresses ?? [];
  byId("virtual-addresses-section").hidden = !addresses.length;
  virtualAddresses.update(addresses);
}

// This instance queries every member, so an unresponsive member delays the response.
export async function followInstances() {
  ({ members: summaries } = await ask("/v1/overview?view=cluster"));
  if (cluster) drawCluster(cluster);
  const responding = Object.entries(summaries).filter(([, each]) => !each.error);
  const sum = (of) => responding.reduce((all, [, each]) => all + of(each), 0);
  const connections = sum((each) => each.connections);
  setText(byId("cluster-sum"), `Cluster total: ${number(sum(sumOf))} requests/s, `
    + `${number(sum((each) => each["5xx"]))} of them 5xx, ${count(connections)} connection${connections === 1 ? "" : "s"}, `
    + `${responding.length} of ${Object.keys(summaries).length} instances responding.`);
  drawUnusable(responding);
}

function drawUnusable(responding) {
  const names = responding.map(([name]) => name);
  if (unusableTable?.names !== names.join()) {
    const columns = [
      { title: "Backend", className: "name", show: (each) => each.key },
      ...responding.map(([name]) => ({
        title: name,
        className: "reason",
        fill: wordCell((each) => (each.by[name]
          ? [each.by[name], ["unhealthy", "ejected"].includes(each.by[name]) ? "bad" : "warn", ""]
          : ["usable", "good", ""])),
      })),
    ];
    unusableTable = new Table("Unavailable backends", columns, (each) => each.key, "Every instance can use every backend.");
    unusableTable.names = names.join();
    byId("cluster-unusable").replaceChildren(unusableTable.element);
  }
  const keys = new Set(responding.flatMap(([, each]) => Object.keys(each.unusable)));
  unusableTable.update([...keys].sort().map((key) => ({
    key, by: Object.fromEntries(responding.map(([name, each]) => [name, each.unusable[key]])),
  })));
}

function inOrder(state) {
  const voters = state.members.filter((member) => member.role === "voter").length;
  if (state.detail) return state.detail;
  if (isSingle(state)) return `This is a single instance, so there is no redundancy${state.store ? `; the registry is stored in ${state.store}` : ""}`;
  if (state.store) return `the registry is stored in ${state.store}`;
  if (voters < 2) return "1 voter: no redundancy";
  if (voters === 2) return "2 voters: both are needed for a quorum";
  return `${voters} voters: ${state.failure_tolerance} can fail without losing the quorum`;
}

function toneOf(state) {
  if (!isHealthy(state) || state.detail) return "bad";
  return isSingle(state) || (!state.store && !state.failure_tolerance) ? "warn" : "good";
}

// A single instance is a cluster of one member. Its leader, term and log matter only if it has a problem.
export function isSingle(state) {
  return state.members.length < 2 && isHealthy(state);
}

export function isHealthy(state) {
  return state.quorum && state.state === "ok";
}

export function alarm(state) {
  if (state.state === "forming" && !state.store) {
    const waiting = state.waiting_for.join(", ") || "the other members";
    return `The cluster has not formed yet: waiting for ${waiting}; routing uses this instance's config file`;
  }
  const what = WORDS[state.state] ?? (state.quorum ? state.state : WORDS["no-quorum"]);
  const age = state.age_s >= 1 ? ` (confirmed ${span(state.age_s)} ago)` : "";
  const detail = state.detail ? ` (${state.detail})` : "";
  return `${what}${detail}: traffic is still served with the last known state${age}, but changes cannot be made`;
}

function transfer(to) {
  openDialog({
    title: `Transfer leadership to ${to}?`,
    intro: "Changes pause briefly during the transfer. Traffic is not affected.",
    verb: "Make leader",
    submit: () => ({
      method: "POST",
      path: "/v1/cluster/transfer-leader",
      body: { to },
      done: (response) => `${response.leader} is now the leader.`,
    }),
  });
}
