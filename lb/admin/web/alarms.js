// The alarm list shows one line for each current problem. Each line links to the view with the details.
// The header shows the worst alarm of any member in every view, and each row shows the worst that concerns it.

import { button, byId, make, printable, setMessage, setText, time } from "./page.js";

const LINES_MAX = 12;
const TONES = { critical: "bad", warning: "warn" };
// These alarms are only informative, because any client can raise them. In the list, they stand out.
const REQUEST_TONES = { "requests-failed": "bad", "requests-queued": "warn" };

let drawn = "";
let isExpanded = false;
let ranked = []; // The warnings and critical alarms of all members, the worst first.
let excused = new Map(); // For an upstream that is down without harm to clients, its tone and the reason.
let ranks = new Map(); // For a key such as "upstream shop", the position of its worst alarm in `ranked`.

function concerns({ kind, subjects, view, instances }) {
  const keys = (type, names = subjects) => names.map((name) => `${type} ${name}`);
  if (kind.startsWith("certificate-")) return keys("certificate");
  if (kind === "address-no-holder" || kind === "address-several-holders") return keys("address");
  if (kind === "unknown-proxy") return keys("listener");
  const members = keys("member", kind.startsWith("member-") ? subjects : instances);
  return view === "upstreams" ? [`upstream ${subjects[0].split("/")[0]}`, ...keys("backend"), ...members] : members;
}

// Call this with each overview, before any row is drawn.
export function rankAlarms({ problems }) {
  ranked = problems.filter((each) => each.instances.length && each.severity in TONES);
  excused = new Map(problems.filter((each) => each.kind === "upstream-down" && each.severity !== "critical")
    .map((each) => [each.subjects[0], each.severity === "info" ? ["faint", "maintenance"] : ["warn", "only here"]]));
  ranks = new Map();
  ranked.forEach((each, rank) => {
    for (const key of concerns(each)) if (!ranks.has(key)) ranks.set(key, rank);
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

// Append a badge to `parent`. Return a function that shows an alarm in it, or hides it.
export function alarmBadge(parent) {
  const badge = make("span");
  parent.append(badge);
  return (alarm) => {
    badge.hidden = !alarm;
    badge.className = `badge alarm ${toneWith(alarm)}`;
    badge.title = alarm ? printable(`${alarm.severity}: ${alarm.text}`) : "";
    setText(badge, alarm?.kind);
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
  const more = new Set(ranked.flatMap(({ kind, subjects }) => subjects.map((each) => `${kind} ${each}`))).size - 1;
  byId("worst-alarm").className = toneWith(worst);
  setText(byId("worst-severity"), worst.severity);
  setMessage(byId("worst-text"), worst.text);
  byId("worst-text").href = `#${target(worst)}`;
  byId("worst-more").hidden = !more;
  setText(byId("worst-more"), `and ${more} more`);
  return true;
}

function target({ kind, subjects, view }) {
  const hasOwnPage = view === "upstreams" || kind === "maintenance";
  return hasOwnPage ? `${view}/${encodeURIComponent(subjects[0].split("/")[0])}` : view;
}

function line(problem) {
  const { kind, severity, since, text } = problem;
  const link = make("a", REQUEST_TONES[kind] ?? TONES[severity] ?? "faint");
  setMessage(link, text);
  link.href = `#${target(problem)}`;
  return make("li", "", link, make("span", "faint", since ? ` (${severity}, since ${time(since)})` : ""));
}

export function drawAlarms(overview) {
  // Every view has a banner about this instance's lost quorum.
  const hasBanner = ({ kind, instances }) => kind === "no-quorum" && instances.join() === overview.name;
  const problems = overview.problems.filter((each) => !hasBanner(each));
  isExpanded &&= problems.length > LINES_MAX;
  const shown = isExpanded ? problems : problems.slice(0, LINES_MAX);
  const hiddenCount = problems.length - shown.length;
  const content = JSON.stringify([shown, hiddenCount], (key, value) => (key === "notes" ? null : value));
  if (drawn === content) return; // Keep unchanged links, so that no click is lost.
  drawn = content;
  const expand = button(`and ${hiddenCount} more`, "link", () => {
    isExpanded = true;
    drawAlarms(overview);
  });
  byId("alarms").hidden = !shown.length;
  byId("alarms").replaceChildren(...shown.map(line), ...(hiddenCount ? [make("li", "", expand)] : []));
}
