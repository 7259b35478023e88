// The top clients by requests and by connections across all instances, and those that are blocked or
// locked out, with controls to block and unblock them.

import { InputError, act, choice, input, label, openDialog } from "./actions.js";
import { Table, byId, count, listCell, number, setText, span, time, toggleButton, whose } from "./page.js";
import { ask } from "./session.js";

const FOR = [["10m", "10 minutes"], ["1h", "1 hour"], ["24h", "1 day"]];
const ADDRESS = /^[0-9a-f]*[.:]/; // The client of a Unix socket, for example, has none.
const IDLE = { requests_per_s: 0, failures_per_s: 0, connections: 0, blocked: null, locked_out: null };
const IDLE_ROWS_MAX = 200;

let shown = [];

const isRefused = (client) => Boolean(client.blocked || client.locked_out);

function describeBlock({ client, blocked }) {
  if (!blocked) return [];
  const { note, ...by } = blocked.changed.by;
  return [blocked.network !== client && `as part of ${blocked.network}`, `until ${time(blocked.until)}`,
    whose(by) && `by ${whose(by)}`, note && `reason: ${note}`].filter(Boolean);
}

const clients = new Table("Clients", [
  { title: "Client", className: "name", show: (each) => each.client },
  { title: "Requests/s", number: true, show: (each) => number(each.requests_per_s) },
  { title: "Errors/s", number: true, show: (each) => number(each.failures_per_s) },
  { title: "Connections", number: true, show: (each) => count(each.connections) },
  { title: "Blocked", className: "reason", fill: listCell(describeBlock) },
  {
    title: "Locked out",
    className: "reason",
    show: (each) => (each.locked_out
      ? `for ${span(Math.ceil(each.locked_out.remaining_s))} by ${each.locked_out.config_path}` : "–"),
  },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, client) {
      const toggle = toggleButton(() => (isRefused(client()) ? unblock(client()) : block(client().client)));
      cell.append(toggle.element);
      return (each) => {
        toggle.element.hidden = !ADDRESS.test(each.client);
        toggle.show(isRefused(each) ? "Unblock" : "Block", each.client);
      };
    },
  },
], (each) => each.client, "No client requests in the last 10 seconds.");

export function placeClients() {
  byId("clients").append(clients.element);
  byId("block-any").addEventListener("click", () => block(""));
}

export async function followClients() {
  const { clients: found, unreachable } = await ask("/v1/clients");
  shown = inSteadyOrder(found, clients.body.matches(":hover, :focus-within"));
  clients.update(shown, (each) => (isRefused(each) ? "out" : ""));
  setText(byId("clients-trouble"), unreachable.length ? `Unreachable members are not included: ${unreachable.join(", ")}` : "");
}

// A client overtakes only those with less than half of its load. While the operator aims at a row, none moves.
function inSteadyOrder(found, isAiming) {
  const current = new Map(found.map((each) => [each.client, each]));
  const known = new Set(shown.map((each) => each.client));
  const staying = shown.filter((each, at) => current.has(each.client) || (isAiming && at < IDLE_ROWS_MAX));
  const rows = [...staying.map(({ client }) => current.get(client) ?? { client, ...IDLE }),
    ...found.filter((each) => !known.has(each.client))];
  if (isAiming) return rows;
  const load = (each) => each.requests_per_s + each.connections;
  const ordered = [];
  for (const row of rows) {
    ordered.splice(ordered.findLastIndex((above) => load(row) <= 2 * load(above) + 2) + 1, 0, row);
  }
  return ordered;
}

function pathOf(client) {
  return `/v1/clients/${encodeURIComponent(client)}/block`;
}

function unblock({ client, blocked, locked_out: lockedOut }) {
  const network = blocked?.network ?? client;
  // The warnings name the other blocks that still apply.
  const done = ({ warnings }) => `${network} ${warnings ? "now has no block of its own" : "is unblocked"}.`;
  const action = { method: "DELETE", path: pathOf(network), done };
  if (network === client) return act(action);
  return openDialog({
    title: `Unblock ${network}?`,
    intro: `${client} is blocked as part of this network. Its block is removed for all of its addresses.`
      + (lockedOut ? " The client's lockout stays until you unblock the client itself." : ""),
    verb: "Unblock the network",
    submit: () => action,
  });
}

// Without a `client`, the operator types one.
function block(client) {
  const address = input("text", client, { required: true, placeholder: "203.0.113.7 or 203.0.113.0/24", autocomplete: "off" });
  const lasts = choice(FOR, "1h");
  const note = input("text", "", { placeholder: "Reason (optional)" });
  openDialog({
    title: `Block ${client ? `${client}?` : "an address or network"}`,
    intro: "All instances abort this client's in-flight requests and return 403 for new ones.",
    fields: [...client ? [] : [label("Address or network", address)], label("Duration", lasts), label("Note", note)],
    verb: "Block",
    className: "danger",
    submit() {
      const target = address.value.trim();
      if (!/\w/.test(target)) throw new InputError("Enter an IP address or a network, such as 203.0.113.0/24");
      // The instance widens an IPv6 address to its network, and keeps a block that lasts longer.
      return {
        method: "PUT",
        path: pathOf(target),
        query: { for: lasts.value, note: note.value },
        changedPath: (response) => pathOf(response.blocked_network ?? target),
        done: ({ blocked_network: network = target, blocked_until: until }) =>
          `${network} is blocked${until ? ` until ${time(until)}` : ""}.`,
      };
    },
  });
}
