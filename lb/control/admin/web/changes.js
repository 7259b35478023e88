// What holds for the whole group beside backends: rollouts of configs, and locks.

import { act, choice, input, label, openDialog } from "./actions.js";
import { Table, ago, button, byId, make, setText, span, time, whose, wordCell } from "./page.js";
import { ask } from "./session.js";

const TONES = { committed: "good", confirmed: "good", active: "good", unconfirmed: "warn", voting: "warn" };

const CHANGES = 100;

let inForce = null;

const locks = new Table("Locks", [
  { title: "Lock", className: "name", show: (each) => each.name },
  { title: "Held by", show: (each) => each.owner },
  { title: "Since", show: (each) => ago(each.since) },
  { title: "Ends unless renewed", show: (each) => `after ${span(each.ttl)}` },
  { title: "Waiting", number: true, show: (each) => each.waiting.length },
  {
    title: "",
    className: "acts needs-admin",
    fill(cell, lock) {
      cell.append(button("End it", "", () => breakLock(lock())));
    },
  },
], (each) => each.name, "Nobody holds a lock. lb lock run NAME -- COMMAND takes one.", (each) => !each.waiting.length);

const rollouts = new Table("Rollouts", [
  { title: "Rollout", className: "name", show: (each) => `${each.id} ${each.name}` },
  {
    title: "State",
    fill: wordCell((each) => [
      each.state + (each.id === inForce ? ", in force" : ""),
      each.id === inForce ? "good" : TONES[each.state] ?? "faint",
      each.confirm_by ? `reverts in ${span(each.confirm_by - Date.now() / 1000)} unless confirmed` : each.reason,
    ]),
  },
  { title: "Offered", show: (each) => `${ago(each.at)} by ${whose(each.by)}` },
  {
    title: "Votes",
    show: (each) => Object.entries(each.votes).map(([name, { vote }]) => `${name} ${vote ?? "…"}`).join(", "),
  },
  {
    title: "",
    className: "acts needs-admin",
    fill(cell, rollout) {
      const confirm = button("Keep", "first", () => end(rollout(), "confirm", "Keep it",
        "It stays in force, and no longer reverts by itself."));
      const back = button("Take back", "", () => end(rollout(), "rollback", "Take it back",
        "Every instance goes back to the config before."));
      const release = button("Detach", "", () => end(rollout(), "detach", "Detach",
        "From its next reload on, each instance goes by its own file again."));
      cell.append(confirm, back, release);
      return (each) => {
        confirm.hidden = !each.confirm_by;
        back.hidden = each.id !== inForce && each.state !== "voting";
        release.hidden = each.id !== inForce || Boolean(each.confirm_by);
      };
    },
  },
], (each) => each.id, "Nothing was rolled out: each instance goes by its own file.");

const history = new Table("What changed", [
  { title: "When", className: "when", show: (each) => time(each.at) },
  { title: "What", className: "reason", show: (each) => each.text },
  { title: "By", className: "reason", show: (each) => (each.by && whose(each.by)) || "–" },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, change) {
      const undo = button("Undo", "", () => {
        const [method, path, body] = change().undo;
        return act(`Undone: ${change().text}`, [path, method, body ?? undefined]);
      });
      cell.append(undo);
      return (each) => {
        undo.hidden = !each.undo;
        undo.className = each.kind === "reload" ? "needs-admin" : "";
        undo.setAttribute("aria-label", `Undo ${each.text}`);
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
    title: `End the lock ${lock.name}?`,
    intro: `${lock.owner} still counts on it, and learns of this only when it renews. `
      + "Whatever it guards should check the token.",
    typed: lock.name,
    verb: "End it",
    className: "danger",
    submit: () => [`/v1/locks/${encodeURIComponent(lock.name)}/break`, "POST"],
    done: () => ({ text: `${lock.name} is free.` }),
  });
}

function end(rollout, how, verb, intro) {
  openDialog({
    title: `${verb}: ${rollout.name}`,
    intro,
    verb,
    submit: () => [`/v1/rollouts/${rollout.id}/${how}`, "POST"],
    done: () => ({ text: `Rollout ${rollout.id}: ${how} done.` }),
  });
}

function offer() {
  const file = input("file", "", { accept: ".toml" });
  const text = make("textarea");
  text.rows = 10;
  text.required = true;
  text.spellcheck = false;
  const within = choice([["2m", "reverts in 2 minutes unless kept"], ["10m", "reverts in 10 minutes unless kept"],
    ["", "stays at once"]], "2m");
  let name = "config";
  file.addEventListener("change", async () => {
    if (!file.files.length) return;
    name = file.files[0].name;
    text.value = await file.files[0].text();
  });
  openDialog({
    title: "Roll out a config",
    intro: "Every instance checks it first. It comes into force on all of them, or on none.",
    fields: [label("File", file), label("Config", text), label("After that", within)],
    verb: "Roll out",
    submit: () => ["/v1/rollouts", "POST",
      { config: text.value, name, ...(within.value ? { confirm_within: within.value } : {}) }],
    done: (answer) => ({ text: `${answer.name} is in force on all instances.` }),
  });
}
