// The actions on a backend. `latest` returns the backend as its row shows it now.

import { InputError, act, choice, input, label, openDialog } from "./actions.js";
import { ago, button, facts, make, millis, time, whose } from "./page.js";
import { ask } from "./session.js";

export const DURATIONS = [["", "until changed"], ["10m", "for 10 minutes"], ["30m", "for 30 minutes"],
  ["2h", "for 2 hours"], ["24h", "for 1 day"]];
const STATES = [["active", "active: receives requests"], ["draining", "draining: no new requests"]];
const DISABLED = ["disabled", "disabled: no requests"]; // Only the API sets it.
const KEEP = "keep"; // The duration that leaves the end of a temporary change as it is.
const UNROUTABLE = /^\.\.?$|[{}]/; // With such a name in its path, a request would not reach the API's own check.

function pathOf(upstream, key) {
  return `/v1/upstreams/${encodeURIComponent(upstream)}/backends/${encodeURIComponent(key)}`;
}

function targetOf(upstream, { key, revision }) {
  return { path: pathOf(upstream, key), revision };
}

export function toggleDrain(upstream, backend) {
  const [state, done] = backend.state === "active"
    ? ["draining", `${backend.key} is draining and receives no new requests.`]
    : ["active", `${backend.key} is ${backend.out_of_service ? "enabled" : "active again"}.`];
  return act({ ...targetOf(upstream, backend), method: "PATCH", body: { state }, done });
}

// Return the fields to send and their duration, given the backend that was `seen` and the form's values.
// The duration applies to the changed fields or, if there are none, to the temporary ones.
function editOf(seen, values, duration) {
  const changed = Object.keys(values).filter((name) => values[name] !== seen[name]);
  if (changed.length) {
    const body = Object.fromEntries(changed.map((name) => [name, values[name]]));
    if (duration !== KEEP) return [body, duration];
    const end = !body.state && seen.ends.weight;
    return [body, end ? `${Math.max(1, Math.ceil(end - Date.now() / 1000))}s` : ""];
  }
  // The end of a machine's drain is not the backend's own.
  const temporary = seen.temporary.filter((name) => name !== "state" || !seen.out_of_service);
  if (temporary.length && duration !== KEEP) {
    return [Object.fromEntries(temporary.map((name) => [name, seen[name]])), duration];
  }
  throw new InputError(duration && !temporary.length
    ? "A duration applies only to a change of the weight or the state"
    : "There are no changes to save. A note needs a change of the weight, the state or the duration");
}

function describeSaved(key, { weight, state, ends }) {
  const sentences = Object.entries(ends).map(([name, end]) => `The change of its ${name} ends at ${time(end)}.`);
  return [`${key}: weight ${weight}, ${state}.`, ...sentences].join(" ");
}

const describeEnds = ({ ends }) => Object.entries(ends).map(([name, end]) => `${name} until ${time(end)}`).join(", ");

async function showDetails(list, upstream, backend) {
  const known = {
    address: backend.address,
    "set by": backend.source,
    now: `weight ${backend.weight}, ${backend.state}`,
    temporary: backend.until && describeEnds(backend),
  };
  facts(list, known);
  const all = await ask(`${pathOf(upstream, backend.key)}?view=cluster`).catch(() => null);
  if (!all) return; // The form also works without the details.
  facts(list, {
    ...known,
    changed: all.changed && `${ago(all.changed.at)} by ${whose(all.changed.by) || "a local user"}`,
    ...Object.fromEntries(Object.entries(all.set_by ?? {}).map(([name, { at, by }]) =>
      [`${name} set`, `${ago(at)} by ${whose(by) || "a local user"}`])),
    "last check": all.last_check && `${all.last_check.reason}, ${millis(all.last_check.duration_ms)}`,
    ...Object.fromEntries(Object.entries(all.members ?? {}).map(([name, seen]) =>
      [`seen by ${name}`, seen.error ?? `${seen.role ?? seen.health}, ${seen.in_flight} in flight`])),
  });
}

export function editBackend(upstream, latest) {
  let seen = latest();
  const weight = input("number", seen.weight, { min: 0, max: 1000, required: true });
  const state = choice(STATES, seen.state);
  const lasts = choice(DURATIONS, "");
  const note = input("text", "", { placeholder: "Reason (optional)" });
  const details = make("dl", "facts");

  // Show the current values in the fields that the operator has not changed.
  function reload() {
    const now = latest();
    const chosen = state.value && state.value !== seen.state ? state.value : now.state;
    const keptEnd = now.until ? [[KEEP, `unchanged (${describeEnds(now)})`]] : [];
    const isDurationChosen = lasts.selectedIndex > 0;
    const duration = isDurationChosen ? lasts.value : keptEnd[0]?.[0] ?? "";
    if (Number(weight.value) === seen.weight) weight.value = now.weight;
    state.replaceChildren(...choice(now.state === "disabled" ? [...STATES, DISABLED] : STATES).children);
    state.value = chosen;
    lasts.replaceChildren(...choice([...keptEnd, ...DURATIONS]).children);
    lasts.value = duration;
    seen = now;
    showDetails(details, upstream, seen);
  }

  reload();
  const dialog = openDialog({
    title: `${seen.key} in ${upstream}`,
    fields: [
      details, label("Weight", weight, "Relative share of new requests, from 0 to 1000."),
      label("State", state), label("Duration", lasts), label("Note", note),
      button("Remove this backend", "danger link", () => {
        dialog.close();
        removeBackend(upstream, seen, latest);
      }),
    ],
    verb: "Save",
    reload,
    submit() {
      const [body, duration] = editOf(seen, { weight: Number(weight.value), state: state.value }, lasts.value);
      const done = ({ backend }) => describeSaved(seen.key, backend);
      return { ...targetOf(upstream, seen), method: "PATCH", body, query: { for: duration, note: note.value }, done };
    },
  });
}

function removeBackend(upstream, backend, latest) {
  let seen = backend;
  const details = make("dl", "facts");
  showDetails(details, upstream, seen);
  openDialog({
    title: `Remove ${seen.key}?`,
    intro: "The backend is removed from the upstream on all instances. Its in-flight requests are allowed to finish.",
    fields: [details],
    typed: seen.key,
    verb: "Remove",
    className: "danger",
    reload() {
      seen = latest();
      showDetails(details, upstream, seen);
    },
    submit: () => ({ ...targetOf(upstream, seen), method: "DELETE", done: `${seen.key} was removed.` }),
  });
}

// The table may show only some of the backends, so ask the instance.
async function findBackend(upstream, field, text) {
  const { upstreams } = await ask(`/v1/overview?${new URLSearchParams({ upstream, find: text })}`);
  return upstreams[0].backends.find((each) => each[field] === text);
}

export function addBackend(upstream) {
  const address = input("text", "", { required: true, placeholder: "10.0.0.5:80" });
  const name = input("text", "", { placeholder: "Defaults to the address" });
  const weight = input("number", 1, { min: 0, max: 1000, required: true });
  const backup = input("checkbox", false);
  const note = input("text", "");
  openDialog({
    title: `Add a backend to ${upstream}`,
    fields: [label("Address", address, "host:port, https://host:port or unix:/path"), label("Name", name),
      label("Weight", weight), label("Backup: used only when no primary backend is available", backup), label("Note", note)],
    verb: "Add",
    async submit(force) {
      const body = { address: address.value.trim(), weight: Number(weight.value), backup: backup.checked };
      const key = name.value.trim() || body.address;
      if (!body.address) throw new InputError("Enter the backend's address, such as 10.0.0.5:80");
      if (UNROUTABLE.test(name.value.trim())) throw new InputError(`"${key}" is not a valid name for a backend`);
      if (await findBackend(upstream, "key", key)) throw new InputError(`The upstream already has the backend ${key}`);
      const twin = !force && await findBackend(upstream, "address", body.address);
      if (twin) throw new InputError(`The backend ${twin.key} already has this address, which would get both shares`, true);
      const done = `${key} was added.`;
      return { method: "PUT", path: pathOf(upstream, key), body, query: { note: note.value }, isNew: true, done };
    },
  });
}
