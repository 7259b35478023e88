// The alarm list shows one line for each current problem. Each line links to the view with the details.
// The header shows the worst alarm of any member in every view, and each row shows the worst that concerns it.

import { byId, make, printable, setMessage, setText, time } from "./page.js";

const LINES_MAX = 12;
// The list shows the first three for the selected instances instead, and every view shows the last.
const SHOWN_ELSEWHERE = new Set(["requests-failed", "requests-queued", "instance-slow", "no-quorum"]);

const TONES = { critical: "bad", warning: "warn" }; // The worst comes first.
const OUTAGES = new Set(["upstream-down", "no-primary"]); // They come before other alarms of their severity.

let drawn = "";
let ranked = []; // The warnings and critical alarms of all members, the worst first.
let excused = new Map(); // For an upstream that is down without harm to clients, its tone and the reason.
let ranks = new Map(); // For a key such as "upstream shop", the position of its worst alarm in `ranked`.

function* concerns({ alarm, subject, view, instance }, ownName) {
  if (view === "upstreams") yield* [`upstream ${subject.split("/")[0]}`, `backend ${subject}`];
  if (alarm.startsWith("certificate-")) yield `certificate ${subject}`;
  else if (view === "cluster" && alarm.startsWith("address-")) yield `address ${subject}`;
  else if (alarm === "unknown-proxy") yield `listener ${subject}`;
  else yield `member ${alarm.startsWith("member-") ? subject : instance ?? ownName}`;
}

// Call this with each overview, before any row is drawn.
export function rankAlarms({ name, alarms: own, member_alarms: others }) {
  const all = [...own, ...others].sort((one, other) => OUTAGES.has(other.alarm) - OUTAGES.has(one.alarm));
  ranked = Object.keys(TONES).flatMap((severity) => all.filter((each) => each.severity === severity));
  excused = new Map(own.filter((each) => each.alarm === "upstream-down" && each.severity !== "critical")
    .map((each) => [each.subject, each.severity === "info" ? ["faint", "maintenance"] : ["warn", "only here"]]));
  ranks = new Map();
  ranked.forEach((each, rank) => {
    for (const key of concerns(each, name)) if (!ranks.has(key)) ranks.set(key, rank);
  });
}

// Return the worst alarm about any of the named things, as in worstAlarm({ upstream: ["shop"] }).
export function worstAlarm(namesByKind) {
  const keys = Object.entries(namesByKind).flatMap(([kind, names]) => names.map((name) => `${kind} ${name}`));
  return ranked[Math.min(...keys.map((key) => ranks.get(key) ?? Infinity))];
}

// Return `tone`, or the tone of the alarm if that is worse.
export function toneWith(alarm, tone = "") {
  return alarm && tone !== "bad" ? TONES[alarm.severity] : tone;
}

// Return the tone and a note for upstreams without a usable backend. Red is for those that fail clients.
export function outageOf(upstreams) {
  const excuses = upstreams.map((name) => excused.get(name));
  const [tone, note] = excuses.every(Boolean) ? excuses[0] : ["bad", ""];
  const shown = toneWith(worstAlarm({ upstream: upstreams }), tone);
  return [shown, shown === tone ? note : ""];
}

const describe = ({ instance, text }) => (instance ? `${instance}: ${text}` : text);

// Append a badge to `parent`. Return a function that shows an alarm in it, or hides it.
export function alarmBadge(parent) {
  const badge = make("span");
  parent.append(badge);
  return (alarm) => {
    badge.hidden = !alarm;
    badge.className = `badge alarm ${toneWith(alarm)}`;
    badge.title = alarm ? printable(`${alarm.severity}: ${describe(alarm)}`) : "";
    setText(badge, alarm?.alarm);
  };
}

// Extend a column's `fill` with a badge. `namesOf` returns the argument of `worstAlarm` for a row.
export function withAlarm(namesOf, fill) {
  return (cell) => {
    const refresh = fill(cell);
    const show = alarmBadge(cell);
    return (item) => {
      refresh(item);
      show(worstAlarm(namesOf(item)));
    };
  };
}

// Show the worst alarm in the header. Return whether there is one.
export function drawWorstAlarm() {
  const [worst] = ranked;
  byId("worst-alarm").hidden = !worst;
  if (!worst) return false;
  const more = new Set(ranked.map((each) => `${each.alarm} ${each.subject}`)).size - 1;
  byId("worst-alarm").className = toneWith(worst);
  setText(byId("worst-severity"), worst.severity);
  setMessage(byId("worst-text"), describe(worst));
  byId("worst-text").href = `#${worst.instance && worst.view === "instance" ? "cluster" : target(worst)}`;
  byId("worst-more").hidden = !more;
  setText(byId("worst-more"), `and ${more} more`);
  return true;
}

function target({ alarm, subject, view }) {
  const hasOwnPage = view === "upstreams" || alarm === "maintenance";
  return hasOwnPage ? `${view}/${encodeURIComponent(subject.split("/")[0])}` : view;
}

function withoutSubject({ subject, text }) {
  const rest = text.startsWith(`${subject}: `) ? text.slice(subject.length + 2) : text;
  return rest.replace(/\b(member|remove) ([\w.-]+)/g, (all, word, name) => (name === subject ? `${word} NAME` : all));
}

// Merge the alarms whose texts differ only in a member's name.
function* merged(own) {
  const groups = new Map();
  for (const each of own) {
    const key = each.alarm.startsWith("member-") ? withoutSubject(each) : each;
    groups.set(key, [...groups.get(key) ?? [], each]);
  }
  for (const [text, group] of groups) {
    const names = group.map((each) => each.subject).join(", ");
    const since = Math.min(...group.map((each) => each.since));
    yield group.length > 1 ? { ...group[0], text: `${names}: ${text}`, since } : group[0];
  }
}

// Yield the view, the text and the tone of each line, and its alarm if that is this instance's.
function* alarms({ alarms: own, member_alarms: others, member_problems: memberProblems, traffic }) {
  for (const each of merged(own)) {
    if (!SHOWN_ELSEWHERE.has(each.alarm)) yield [target(each), each.text, TONES[each.severity] ?? "faint", each];
  }
  if (traffic.failures) yield ["requests", traffic.failures, "bad"];
  for (const { upstream, backend, reason } of traffic.problem_backends) {
    const subject = `${upstream}/${backend}`;
    if (own.some((each) => each.subject === subject)) continue;
    yield [target({ subject, view: "upstreams" }), `backend ${subject}: ${reason}`, "warn"];
  }
  for (const text of traffic.slowdowns) yield ["upstreams", text, "warn"];
  const critical = others.filter((each) => each.severity === "critical");
  for (const text of memberProblems) {
    yield ["cluster", text, critical.some((each) => text.includes(each.text)) ? "bad" : "warn"];
  }
}

export function drawAlarms(overview) {
  const isInfo = ([, , , alarm]) => alarm?.severity === "info";
  const found = [...alarms(overview)].sort((one, other) => isInfo(one) - isInfo(other));
  const lines = found.slice(0, LINES_MAX);
  if (found.length > LINES_MAX) lines.push(["upstreams", `and ${found.length - LINES_MAX} more`, "faint"]);
  if (drawn === JSON.stringify(lines)) return; // Keep unchanged links, so that no click is lost.
  drawn = JSON.stringify(lines);
  byId("alarms").hidden = !lines.length;
  byId("alarms").replaceChildren(...lines.map(([view, text, tone, alarm]) => {
    const link = make("a", tone);
    setMessage(link, text);
    link.href = `#${view}`;
    const facts = alarm ? ` (${alarm.severity}, since ${time(alarm.since)})` : "";
    return make("li", "", link, make("span", "faint", facts));
  }));
}
