// The alarm list shows one line for each current problem. Each line links to the view with the details.

import { byId, make, time } from "./page.js";

const LINES_MAX = 12;
// The list shows the first three for the selected instances instead, and every view shows the last.
const SHOWN_ELSEWHERE = new Set(["requests-failed", "requests-queued", "instance-slow", "no-quorum"]);

let drawn = "";

function target({ alarm, subject, view }) {
  const hasOwnPage = view === "upstreams" || alarm === "maintenance";
  return hasOwnPage ? `${view}/${encodeURIComponent(subject.split("/")[0])}` : view;
}

function* alarms({ alarms: own, member_problems: memberProblems, traffic }) {
  for (const each of own) {
    if (!SHOWN_ELSEWHERE.has(each.alarm)) yield [target(each), each.text, each];
  }
  if (traffic.failures) yield ["requests", traffic.failures];
  for (const { upstream, backend, reason } of traffic.problem_backends) {
    const subject = `${upstream}/${backend}`;
    if (own.some((each) => each.subject === subject)) continue;
    yield [target({ subject, view: "upstreams" }), `backend ${subject}: ${reason}`];
  }
  for (const text of traffic.slowdowns) yield ["upstreams", text];
  for (const text of memberProblems) yield ["cluster", text];
}

export function drawAlarms(overview) {
  const found = [...alarms(overview)];
  const lines = found.slice(0, LINES_MAX);
  if (found.length > LINES_MAX) lines.push(["upstreams", `and ${found.length - LINES_MAX} more`]);
  if (drawn === JSON.stringify(lines)) return; // Keep unchanged links, so that no click is lost.
  drawn = JSON.stringify(lines);
  byId("alarms").hidden = !lines.length;
  byId("alarms").replaceChildren(...lines.map(([view, text, alarm]) => {
    const link = make("a", "", text);
    link.href = `#${view}`;
    const facts = alarm ? ` (${alarm.severity}, since ${time(alarm.since)})` : "";
    return make("li", "", link, make("span", "faint", facts));
  }));
}
