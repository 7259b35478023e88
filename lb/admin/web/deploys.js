// Running and recent deploys, with the figures of both versions side by side.

import { openDialog } from "./actions.js";
import { Table, button, byId, count, millis, wordCell } from "./page.js";
import { ask } from "./session.js";

const DETAILED_MAX = 10; // The figures of a running deploy cost a call to every member.
const TONES = { waiting: "", shifting: "", draining: "", succeeded: "good", "rolled-back": "bad", aborted: "warn" };

const details = new Map(); // The stage and the measured steps of each deploy, by its ID.
let isFetching = false;

const deploys = new Table("Deploys", [
  { title: "Deploy of", className: "name", show: (each) => each.upstream },
  { title: "Stage", className: "reason", fill: wordCell((each) => [each.stage, TONES[each.stage], `Deploy ${each.id} ${each.summary}`]) },
  { title: "Old version", className: "reason", show: (each) => describe(each, "old") },
  { title: "New version", className: "reason", show: (each) => describe(each, "new") },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, deploy) {
      const promote = button("Promote", "", () => confirmPromote(deploy()));
      const abort = button("Abort", "", () => confirmAbort(deploy()));
      cell.append(promote, abort);
      return ({ stage }) => {
        promote.hidden = stage !== "shifting";
        abort.hidden = !isUndecided(stage);
      };
    },
  },
], (each) => each.id);

const isUndecided = (stage) => stage === "waiting" || stage === "shifting";
const pathOf = (upstream) => `/v1/deploys/${encodeURIComponent(upstream)}`;

// Show the latest step in which the version had requests. In the last step, the old one has none.
function describe({ id }, version) {
  const step = details.get(id)?.measured.findLast((each) => each[version].requests);
  if (!step) return null;
  const figures = step[version];
  const rejected = figures.rejected ? `, ${count(figures.rejected)} got 4xx` : "";
  const when = step.percentage ? `in the ${step.percentage} % step` : "before the first step";
  return `${count(figures.failures)} of ${count(figures.requests)} failed${rejected}, p90 ${millis(figures.p90_ms)}, ${when}`;
}

// A step that an operator ends early has no result, so its last known figures are kept.
function measuredSteps({ id, results, current }) {
  const latest = current ?? details.get(id)?.measured.at(-1);
  const isOpen = latest && !results.some((each) => each.percentage === latest.percentage);
  return isOpen ? [...results, latest].sort((one, other) => one.percentage - other.percentage) : results;
}

export function placeDeploys() {
  byId("deploy-table").append(deploys.element);
}

export function drawDeploys(summaries) {
  byId("deploys").hidden = !summaries.length;
  deploys.update(summaries);
  if (!isFetching) fetchDetails(summaries);
}

// The next poll draws the responses, and reports an instance that has stopped responding.
async function fetchDetails(summaries) {
  for (const id of details.keys()) {
    if (!summaries.some((each) => each.id === id)) details.delete(id);
  }
  const stale = summaries.filter(({ id, stage }) => isUndecided(stage) || details.get(id)?.stage !== stage);
  isFetching = true;
  await Promise.allSettled(stale.slice(0, DETAILED_MAX).map(async ({ upstream }) => {
    const detail = await ask(pathOf(upstream));
    details.set(detail.id, { stage: detail.stage, measured: measuredSteps(detail) });
  }));
  isFetching = false;
}

// Both dialogs name the deploy, because another one can start while they are open.
function confirmPromote({ upstream, id }) {
  openDialog({
    title: `Promote the deploy of ${upstream}?`,
    intro: "All clients move to the new version and the old backends drain, without further comparison.",
    verb: "Promote now",
    submit: () => ({ method: "POST", path: `${pathOf(upstream)}/promote`, body: { id }, done: `The deploy of ${upstream} is promoted.` }),
  });
}

function confirmAbort({ upstream, id }) {
  openDialog({
    title: `Abort the deploy of ${upstream}?`,
    intro: "All clients return to the old version, and the new backends drain.",
    verb: "Abort now",
    className: "danger",
    submit: () => ({ method: "POST", path: `${pathOf(upstream)}/abort`, body: { id }, done: `The deploy of ${upstream} is aborted.` }),
  });
}
