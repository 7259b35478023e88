// Who asks most now, and who holds the connections, on all instances; with what ends a flood.

import { act, choice, input, label, openDialog } from "./actions.js";
import { Table, button, byId, count, number, setText, time, whose } from "./page.js";
import { ask } from "./session.js";

const FOR = [["10m", "10 minutes"], ["1h", "an hour"], ["24h", "a day"]];

const clients = new Table("Clients", [
  { title: "Client", className: "name", show: (each) => each.client },
  { title: "Requests/s", number: true, show: (each) => number(each.requests_per_s) },
  { title: "Errors/s", number: true, show: (each) => number(each.failures_per_s) },
  { title: "Connections", number: true, show: (each) => count(each.connections) },
  {
    title: "Blocked",
    className: "reason",
    show: (each) => (each.blocked
      ? `until ${time(each.blocked.until)} ${whose(each.blocked.changed.by)}` : "–"),
  },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, client) {
      const block = button("", "", () => (client().blocked ? letIn(client().client) : keepOut(client().client)));
      cell.append(block);
      return (each) => {
        const text = each.blocked ? "Let in" : "Block";
        setText(block, text);
        block.setAttribute("aria-label", `${text} ${each.client}`);
      };
    },
  },
], (each) => each.client, "Nobody has asked in the last ten seconds.");

export function placeClients() {
  byId("clients").append(clients.element);
}

export async function followClients() {
  const { clients: found, unreachable } = await ask("/v1/clients");
  clients.update(found, (each) => (each.blocked ? "out" : ""));
  setText(byId("clients-trouble"), unreachable.length ? `not counted: ${unreachable.join(", ")}` : "");
}

function pathOf(client) {
  return `/v1/clients/${encodeURIComponent(client)}/block`;
}

function letIn(client) {
  return act(`${client} may ask again.`, [pathOf(client), "DELETE"]);
}

function keepOut(client) {
  const lasts = choice(FOR, "1h");
  const note = input("text", "", { placeholder: "why, for those who look later" });
  openDialog({
    title: `Block ${client}?`,
    intro: "What it does now is cut, and all that it asks is answered with 403, on every instance.",
    fields: [label("For", lasts), label("Note", note)],
    verb: "Block",
    className: "danger",
    submit: () => [`${pathOf(client)}?${new URLSearchParams({ for: lasts.value, note: note.value })}`, "PUT"],
    done: () => ({ text: `${client} is blocked.`, undo: [pathOf(client), "DELETE"] }),
  });
}
