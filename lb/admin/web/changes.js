// Cluster-wide state other than backends: config rollouts and locks.

import { choice, input, label, openDialog, undo } from "./actions.js";
import { Table, ago, button, byId, make, setText, span, time, whose, wordCell } from "./page.js";
import { ask } from "./session.js";

const TONES = { committed: "good", confirmed: "good", active: "good", unconfirmed: "warn", voting: "warn" };

const CHANGES = 100;
const ROLLOUT_TIMEOUT_MS = 60000; // For every instance to vote and then apply the config.

let inForce = null;

const locks = new Table("Locks", [
  { title: "Lock", className: "name", show: (each) => each.name },
  { title: "Held by", show: (each) => each.owner },
  { title: "Since", show: (each) => ago(each.since) },
  { title: "TTL", show: (each) => span(each.ttl) },
  { title: "Waiting", number: true, show: (each) => each.waiting.length },
  {
    title: "",
    className: "acts needs-admin",
    fill(cell, lock) {
      cell.append(button("Break lock", "", () => breakLock(lock())));
    },
  },
], (each) => each.name, "No locks are held. Acquire one with: lb lock run NAME -- COMMAND", (each) => !each.waiting.length);

const rollouts = new Table("Rollouts", [
  { title: "Rollout", className: "name", show: (each) => `${each.id} ${each.name}` },
  {
    title: "State",
    className: "reason",
    fill: wordCell((each) => [
      each.state + (each.id === inForce ? ", active" : ""),
      each.id === inForce ? "good" : TONES[each.state] ?? "faint",
      each.confirm_by ? `rolls back in ${span(each.confirm_by - Date.now() / 1000)} unless confirmed` : each.reason,
    ]),
  },
  { title: "Started", show: (each) => `${ago(each.at)} by ${whose(each.by)}` },
  {
    title: "Votes",
    show: (each) => Object.entries(each.votes).map(([name, { vote }]) => `${name} ${vote ?? "…"}`).join(", "),
  },
  {
    title: "",
    className: "acts needs-admin",
    fill(cell, rollout) {
      const confirm = button("Confirm", "first", () => end(rollout(), "confirm", "Confirm rollout",
        "The config stays active and will not be rolled back automatically."));
      const back = button("Roll back", "", () => end(rollout(), "rollback", "Roll back config",
        "All instances return to the previous config."));
      const release = button("Detach", "", () => end(rollout(), "detach", "Detach",
        "Each instance uses its own config file again from its next reload."));
      cell.append(confirm, back, release);
      return (each) => {
        confirm.hidden = !each.confirm_by;
        back.hidden = each.id !== inForce && each.state !== "voting";
        release.hidden = each.id !== inForce || Boolean(each.confirm_by);
      };
    },
  },
], (each) => each.id, "No rollouts. Each instance uses its own config file.");

const history = new Table("Change history", [
  { title: "Time", className: "when", show: (each) => time(each.at) },
  { title: "Change", className: "reason", show: (each) => each.text },
  { title: "By", className: "reason", show: (each) => (each.by && whose(each.by)) || "–" },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, change) {
      const back = button("Undo", "", () => undo(change()));
      cell.append(back);
      return (each) => {
        back.hidden = !each.undo;
        back.className = each.kind === "reload" ? "needs-admin" : "";
        back.setAttribute("aria-label", `Undo ${each.text}`);
      };
    },
  },
], (each) => `${each.at} ${each.text}`, "Nothing has changed in the last month.");

export function placeChanges() {
  byId("history").append(history.element);
  byId("locks").append(locks.element);
  byId("rollouts").append(rollouts.element);
  byId("roll-out").addEventListener("click", offer);
}

export async function followChanges() {
  const [held, offered, { changes }] = await Promise.all(
    [ask("/v1/locks"), ask("/v1/rollouts"), ask(`/v1/changes?limit=${CHANGES}`)]);
  history.update(changes.reverse());
  inForce = offered.active;
  locks.update(held.locks);
  rollouts.update(offered.rollouts);
  const late = Object.entries(offered.members).filter(([, each]) => each.problem);
  setText(byId("rollouts-trouble"), late.map(([name, each]) => `${name}: ${each.problem}`).join("; "));
}

function breakLock(lock) {
  openDialog({
    title: `Break the lock ${lock.name}?`,
    intro: `${lock.owner} will not notice until it next renews the lock. `
      + "The protected resource should check the fencing token.",
    typed: lock.name,
    verb: "Break lock",
    className: "danger",
    submit: () => ({ method: "POST", path: `/v1/locks/${encodeURIComponent(lock.name)}/break`, done: `Lock ${lock.name} was released.` }),
  });
}

function end(rollout, how, verb, intro) {
  openDialog({
    title: `${verb}: ${rollout.name}`,
    intro,
    verb,
    submit: () => ({
      method: "POST",
      path: `/v1/rollouts/${rollout.id}/${how}`,
      timeoutMs: ROLLOUT_TIMEOUT_MS,
      done: `Rollout ${rollout.id}: ${how} done.`,
    }),
  });
}

function offer() {
  const file = input("file", "", { accept: ".toml" });
  const text = make("textarea");
  text.rows = 10;
  text.required = true;
  text.spellcheck = false;
  const within = choice([["2m", "Roll back in 2 minutes unless confirmed"], ["10m", "Roll back in 10 minutes unless confirmed"],
    ["", "No confirmation required"]], "2m");
  let name = "config";
  file.addEventListener("change", async () => {
    if (!file.files.length) return;
    name = file.files[0].name;
    text.value = await file.files[0].text();
  });
  openDialog({
    title: "Roll out a config",
    intro: "Every instance validates the config first. It is then applied on all instances or on none.",
    fields: [label("File", file), label("Config", text), label("Confirmation", within)],
    verb: "Roll out",
    submit: () => ({
      method: "POST",
      path: "/v1/rollouts",
      body: { config: text.value, name, ...(within.value ? { confirm_timeout: within.value } : {}) },
      timeoutMs: ROLLOUT_TIMEOUT_MS,
      done: (response) => `${response.name} is active on all instances.`,
    }),
  });
}
