// The events panel lists changes since the page was opened, newest first. EventSource resumes the
// stream automatically. If it cannot, the panel opens a new stream and reports any missed events.

import { byId, clock, make, setText, whose } from "./page.js";
import { sessionKey } from "./session.js";

const SHOWN_MAX = 50;
const AGAIN_MS = 3000;

let source = null;
let timer = 0;
let next = null; // The first revision not yet received, or null to start at any revision.
let failed = 0; // The number of consecutive streams that failed to open.

export function followEvents() {
  if (source === null && !timer) open();
}

function open() {
  closeEvents();
  if (failed > 1 && next !== null) {
    show(make("li", "warn", `missed events starting at revision ${next}`));
    next = null;
  }
  const query = new URLSearchParams(next === null ? {} : { from: next });
  if (sessionKey()) query.set("session_key", sessionKey());
  source = new EventSource(`v1/events?${query}`);
  source.addEventListener("open", () => {
    failed = 0;
    state("connected");
  });
  source.addEventListener("created", (event) => {
    next ??= JSON.parse(event.data).from;
  });
  source.addEventListener("bookmark", seen);
  source.addEventListener("closed", (event) => {
    seen(event);
    state(JSON.parse(event.data).detail);
  });
  source.addEventListener("message", (event) => {
    seen(event);
    show(item(JSON.parse(event.data)));
  });
  source.addEventListener("error", () => {
    if (source.readyState !== EventSource.CLOSED) {
      state("connection lost; reconnecting");
      return;
    }
    failed += 1;
    state("event stream unavailable; retrying");
    source = null;
    timer = setTimeout(open, AGAIN_MS);
  });
}

export function closeEvents() {
  clearTimeout(timer);
  timer = 0;
  source?.close();
  source = null;
}

function seen(event) {
  const number = Number(event.lastEventId);
  if (event.lastEventId && Number.isSafeInteger(number)) next = number + 1;
}

function state(text) {
  setText(byId("events-state"), text);
}

function show(line) {
  const list = byId("events");
  byId("events-none").hidden = true;
  list.prepend(line);
  while (list.children.length > SHOWN_MAX) list.lastElementChild.remove();
}

function item(change) {
  const at = change.at ? clock(change.at) : "";
  return make("li", "", make("span", "faint", `${change.revision} ${at} `), change.text,
    make("span", "faint", change.by ? ` (${whose(change.by)})` : ""));
}
