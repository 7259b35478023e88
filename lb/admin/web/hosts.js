// The customer domains (runtime host names) in the sites view. There can be 100,000, so the instance
// searches them and returns one page.

import { choice, input, label, openDialog } from "./actions.js";
import { Table, byId, count, nameCell, setText, time, wordCell } from "./page.js";
import { ask } from "./session.js";

const EVERY_MS = 5000; // A search reads every name, so it is repeated less often than other requests.
const TYPING_PAUSE_MS = 250;
const ROWS_MAX = 100;
const TONES = { ready: "good", pending: "", "waiting-for-dns": "warn", "rate-limited": "warn", failed: "bad", inactive: "bad" };

let askedAt = -Infinity;
let latestSearch = 0; // Identifies the latest search, to discard the responses to earlier ones.
let sites = []; // Those that accept names.
let scope = { site: "", find: "" };

const timeOrNull = (at) => at && time(at);

const hosts = new Table("Runtime host names", [
  { title: "Name", className: "name reason", fill: nameCell((each) => [each.name, each.owner && `added by ${each.owner}`]) },
  { title: "Site", show: (each) => each.site },
  { title: "State", fill: wordCell((each) => [each.state, toneOf(each), ""]) },
  { title: "Reason", className: "reason", show: (each) => each.reason },
  { title: "Next attempt", less: true, show: (each) => timeOrNull(each.next_attempt) },
  { title: "Certificate expires", less: true, show: (each) => timeOrNull(each.expires) },
], (each) => each.name);

// A ready name has a reason only if its renewal has failed.
function toneOf({ state, reason }) {
  return state === "ready" && reason ? "warn" : TONES[state];
}

export function placeHosts(look) {
  let typing = 0;
  const searchSoon = () => {
    clearTimeout(typing);
    typing = setTimeout(() => {
      askedAt = -Infinity;
      look();
    }, TYPING_PAUSE_MS);
  };
  byId("host-names").append(hosts.element);
  byId("host-find").addEventListener("input", searchSoon);
  byId("host-state").addEventListener("change", searchSoon);
  byId("host-add").addEventListener("click", addHost);
}

// Show the names of `site`, or of all sites if it is "". `siteFind` is the search string for sites,
// which applies unless this section has its own.
export async function followHosts(site, siteFind) {
  const isSameScope = scope.site === site && scope.find === siteFind;
  if (isSameScope && performance.now() - askedAt < EVERY_MS) return;
  scope = { site, find: siteFind };
  askedAt = performance.now();
  const mine = ++latestSearch;
  const find = byId("host-find").value.trim() || siteFind;
  const state = byId("host-state").value;
  const page = await ask(`/v1/hosts?${new URLSearchParams({ site, find, state, limit: ROWS_MAX })}`);
  if (mine !== latestSearch) return;
  sites = page.sites;
  const isUnused = !page.total && (site ? !sites.includes(site) : !sites.length);
  byId("hosts-section").hidden = isUnused && !state && !byId("host-find").value;
  byId("host-add").disabled = !sites.length;
  byId("host-names").hidden = !page.total;
  hosts.update(page.hosts);
  setText(byId("hosts-sum"), describe(page, Boolean(find || state)));
}

function describe({ hosts: shown, total }, isFiltered) {
  if (total > shown.length) return `Showing ${count(shown.length)} of ${count(total)} names. Search to find the others.`;
  if (total) return "";
  return isFiltered ? "No name matches." : "No names have been added yet.";
}

function addHost() {
  const site = choice(sites.map((each) => [each, each]), sites.includes(scope.site) ? scope.site : sites[0]);
  const name = input("text", "", { placeholder: "shop.example.org", required: true, autocomplete: "off" });
  openDialog({
    title: "Add a host name",
    intro: "All instances serve the name with the site's routes and plugins.",
    fields: [label("Name", name), label("Site", site)],
    verb: "Add",
    submit: () => ({
      method: "PATCH",
      path: `/v1/sites/${encodeURIComponent(site.value)}/hosts`,
      body: { add: [name.value.trim()] },
      done() {
        byId("host-find").value = name.value.trim().replace(/\.$/, "");
        byId("host-state").value = "";
        askedAt = -Infinity;
        return `${name.value.trim()} is a name of site ${site.value}.`;
      },
    }),
  });
}
