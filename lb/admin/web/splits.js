// The dialog that splits a route's traffic between upstreams.

import { CONFLICT, InputError, act, choice, input, label, openDialog, say } from "./actions.js";
import { button, make } from "./page.js";
import { Refusal, ask } from "./session.js";

// Return the route's shares, and their revision unless they come from the config file.
async function readSplit({ name, to }) {
  const { splits } = await ask("/v1/splits");
  const split = splits.find((each) => each.route === name);
  return { shares: split?.shares ?? { [to[0]]: "100%" }, revision: split?.changed?.revision };
}

function sharesOf(inputs) {
  const wanted = [...inputs].map(([name, field]) => [name, Number(field.value)]).filter(([, share]) => share > 0);
  const sum = wanted.reduce((all, [, share]) => all + share, 0);
  if (Math.abs(sum - 100) > 0.001) throw new InputError(`The percentages must add up to 100 %, but they add up to ${sum} %`);
  return Object.fromEntries(wanted.map(([name, share]) => [name, `${share}%`]));
}

export async function splitRoute(route, upstreamNames) {
  let seen = await readSplit(route).catch((error) => void say(`Cannot read the split of ${route.name}: ${error.message}.`));
  if (!seen) return;
  const path = `/v1/splits/${encodeURIComponent(route.name)}`;
  const lines = make("div", "shares");
  const inputs = new Map();
  const more = choice(upstreamNames.map((name) => [name, name]), upstreamNames.find((name) => !(name in seen.shares)));
  const add = button("Add", "", () => {
    if (more.value && !inputs.has(more.value)) addLine(more.value, 0);
    inputs.get(more.value)?.focus();
  });
  const reset = button("Reset to the config file", "link", () => {
    dialog.close();
    act({ method: "DELETE", path, revision: seen.revision, done: `${route.name} uses the split in the config file again.` });
  });

  function addLine(name, share) {
    inputs.set(name, input("number", share, { min: 0, max: 100, step: "any", required: true }));
    lines.append(label(name, inputs.get(name)));
  }

  function show() {
    inputs.clear();
    lines.replaceChildren();
    for (const [name, share] of Object.entries(seen.shares)) addLine(name, parseFloat(share));
    reset.hidden = !seen.revision;
  }

  show();
  const dialog = openDialog({
    title: `Split traffic for ${route.name}`,
    intro: "Enter a percentage for each upstream. The split applies to all instances, and clients stay on their current upstream where possible.",
    fields: [lines, make("div", "with-button", label("Add upstream", more), add), reset],
    verb: "Apply split",
    async reload() {
      seen = await readSplit(route);
      show();
    },
    async submit() {
      const body = { shares: sharesOf(inputs) };
      // The split of a config file has no revision that the instance could compare.
      if (!seen.revision && (await readSplit(route)).revision) throw new Refusal({ code: CONFLICT }, 412, path);
      return { method: "PUT", path, body, revision: seen.revision, done: `The traffic split for ${route.name} was updated.` };
    },
  });
}
