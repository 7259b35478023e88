// Every action goes through `perform`. It sends only the fields that the operator changed, with the revision
// that the operator saw, so the instance refuses it if someone else has made a change since then.
//
// An action is { method, path, body, query, revision, isNew, timeoutMs, done }. With `isNew`, its target must
// not exist. `done` is the message for a success, or a function that builds it from the response.
// If the instance may spell the target differently, `changedPath` builds its path from the response.

import { button, byId, make, setMessage } from "./page.js";
import { NoTokenError, ask } from "./session.js";

const SHOWN_MS = 12000;
const UNDO_SEARCH_MAX = 200; // The number of recent changes among which an action is looked up.

export const CONFLICT = "precondition-failed";

let lookAgain = () => {};
let shownRevision = () => 0;

// `look` refreshes the page, and `revision` returns the registry revision that the page shows.
export function afterActions(look, revision) {
  lookAgain = look;
  shownRevision = revision;
}

export function say(text) {
  const message = make("span");
  setMessage(message, text);
  const note = make("li", "", message);
  const close = button("×", "quiet", () => note.remove());
  close.setAttribute("aria-label", "Close");
  note.append(close);
  byId("notes").replaceChildren(note);
  setTimeout(() => note.remove(), SHOWN_MS);
  return note;
}

export function inWords(error) {
  if (error instanceof NoTokenError) return `You are signed out: ${error.message}.`;
  if (error.code === CONFLICT) return "Another change was made first. Review the current values and try again.";
  if (error.name === "TimeoutError") return "The request timed out. The change may or may not have been applied.";
  if (error instanceof TypeError) return "Cannot reach the instance. Check whether the change was applied.";
  const hint = error.hint?.replace(/(, or )?retry with --force.*/, ""); // A dialog has a button for that.
  return [error.message, hint].filter(Boolean).map((each) => `${each[0].toUpperCase()}${each.slice(1)}.`).join(" ");
}

function conditionOf({ revision, isNew }) {
  if (isNew) return { "If-None-Match": "*" };
  return revision === undefined ? {} : { "If-Match": `"${revision}"` };
}

async function perform(action, force = false) {
  const { method, path, body, query = {}, timeoutMs, done } = action;
  const url = new URL(path, location.origin);
  for (const [name, value] of Object.entries({ force, ...query })) {
    if (value) url.searchParams.set(name, value);
  }
  const before = shownRevision() ?? Infinity;
  const response = await ask(url.pathname + url.search, method, body, conditionOf(action), timeoutMs);
  const note = say([typeof done === "string" ? done : done(response), ...response.warnings ?? []].join(" "));
  if (response.revision > before && !action.isUndo) offerUndo(note, action.changedPath?.(response) ?? path, response.revision);
}

// Run a button's action. If it would leave too few backends, ask for a confirmation.
export async function act(action) {
  try {
    await perform(action);
  } catch (error) {
    if (error.code !== "would-empty") say(inWords(error));
    else {
      openDialog({
        title: "Apply this change anyway?",
        intro: inWords(error),
        verb: "Apply anyway",
        className: "danger",
        submit: () => ({ ...action, query: { ...action.query, force: true } }),
      });
    }
  }
  await lookAgain();
}

// Undo. The change history has the request that reverts a change, until a later change makes it obsolete.

export function undo(change) {
  const [method, path, body] = change.undo;
  const done = `Undone: “${change.text}” no longer applies.`;
  const revision = change.undo_revision; // It is 0 if the change has removed its target.
  return act({ method, path, body: body ?? undefined, revision, isNew: revision === 0, done, isUndo: true });
}

async function findUndoable(path, revision) {
  const { changes } = await ask(`/v1/changes?limit=${UNDO_SEARCH_MAX}`);
  // An action that changes nothing returns the revision of someone else's change.
  const isSameTarget = ([, target]) => decodeURIComponent(path).startsWith(decodeURIComponent(target.split("?")[0]));
  return changes.find((each) => each.revision === revision && each.undo && isSameTarget(each.undo));
}

async function offerUndo(note, path, revision) {
  if (!await findUndoable(path, revision).catch(() => null)) return; // The next poll reports a failure.
  note.lastChild.before(button("Undo", "quiet", async () => {
    note.remove();
    try {
      const change = await findUndoable(path, revision);
      if (change) await undo(change);
      else say("Nothing was undone, because a later change has replaced this one.");
    } catch (error) {
      say(inWords(error));
    }
  }));
}

// Input that a dialog refuses. With `mayForce`, the operator can apply it anyway.
export class InputError extends Error {
  constructor(message, mayForce = false) {
    super(message);
    this.mayForce = mayForce;
  }
}

// A dialog with a form. `fields` are elements. `submit` returns the action, or throws an InputError.
// After a conflict, `reload` must show the current values, to which the next attempt then applies.
// The user confirms an irreversible action by typing the target's name, `typed`.

export function openDialog({ title, intro = "", fields = [], verb, className = "", typed = "", submit, reload }) {
  const errorLine = make("p", "bad trouble");
  errorLine.setAttribute("role", "alert");
  const go = make("button", className || "first", verb);
  go.type = "submit";
  const anyway = button("Apply anyway", "danger", () => send(true));
  anyway.hidden = true;
  const cancel = button("Cancel", "", () => dialog.close());
  const form = make("form", "", make("h2", "", title));
  if (intro) form.append(make("p", "faint", intro));
  form.append(...fields);
  if (typed) {
    const confirmed = input("text", "");
    confirmed.autocomplete = "off";
    confirmed.addEventListener("input", () => { go.disabled = confirmed.value !== typed; });
    go.disabled = true;
    form.append(label(`Type ${typed} to confirm`, confirmed));
  }
  form.append(errorLine, make("div", "buttons", cancel, anyway, go));

  async function send(force) {
    go.disabled = true;
    anyway.hidden = true;
    try {
      await perform(await submit(force), force);
      dialog.close();
      lookAgain();
    } catch (error) {
      const looking = lookAgain();
      if (error.code === CONFLICT) await looking.then(reload).catch(() => null); // The page reports an outage.
      setMessage(errorLine, inWords(error));
      anyway.hidden = error.code !== "would-empty" && !error.mayForce;
    }
    go.disabled = false;
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    send(false);
  });
  form.addEventListener("input", () => { anyway.hidden = true; }); // The warning was about other values.
  const dialog = showDialog(title, "", form);
  return dialog;
}

export function showDialog(title, className, form) {
  const dialog = make("dialog", className, form);
  dialog.setAttribute("aria-label", title);
  dialog.addEventListener("close", () => dialog.remove());
  byId("dialogs").append(dialog);
  dialog.showModal();
  return dialog;
}

export function input(type, value, more = {}) {
  const made = make("input");
  made.type = type;
  if (type === "checkbox") made.checked = value;
  else made.value = value;
  return Object.assign(made, more);
}

export function label(text, control, hint = "") {
  const made = make("label", control.type === "checkbox" ? "check" : "", make("span", "", text), control);
  if (hint) made.append(make("small", "faint", hint));
  return made;
}

export function choice(values, chosen) {
  const made = make("select");
  for (const [value, text] of values) {
    const option = make("option", "", text);
    option.value = value;
    made.append(option);
  }
  made.value = chosen;
  return made;
}
