// The machines and zones that are out of service, and the actions that take one out and return it.

import { InputError, act, choice, input, label, openDialog } from "./actions.js";
import { DURATIONS } from "./backend_actions.js";
import { Table, ago, button, byId, count, nameCell, time, whose } from "./page.js";

const PATH = "/v1/backends";
const KINDS = [["machine", "Machine"], ["zone", "Zone"]];

const nameOf = ({ kind, name }) => `${kind} ${name}`;
const backendsOf = ({ backends }) => `${count(backends.length)} backend${backends.length === 1 ? "" : "s"}`;

const table = new Table("Machines and zones that are out of service", [
  {
    title: "Machine or zone",
    className: "name",
    fill: nameCell((place) => [nameOf(place), place.networks.join(", ")]),
  },
  { title: "Changed", show: ({ changed }) => `${ago(changed.at)} by ${whose(changed.by) || "a local user"}` },
  { title: "Until", show: describeEnd },
  {
    title: "",
    className: "acts needs-write",
    fill(cell, place) {
      const back = button("Return", "", () => returnToService(place()));
      cell.append(back);
      return (each) => back.setAttribute("aria-label", `Return ${nameOf(each)}`);
    },
  },
], nameOf);

export function placePlaces() {
  byId("places").append(table.element);
  byId("take-out").addEventListener("click", takeOut);
}

export function drawPlaces(places) {
  byId("places-section").hidden = !places.length;
  table.update(places);
}

function describeEnd({ until, paused }) {
  if (paused) return `in service until ${time(until)}, then out again`;
  return until ? time(until) : "it is returned";
}

function returnToService(place) {
  const body = { [place.kind]: place.name, state: "active" };
  return act({ method: "PATCH", path: PATH, body, done: `The ${nameOf(place)} is in service again.` });
}

function takeOut() {
  const kind = choice(KINDS, "machine");
  const name = input("text", "", { required: true, placeholder: "10.0.0.5" });
  const lasts = choice(DURATIONS, "");
  const note = input("text", "", { placeholder: "Reason (optional)" });
  openDialog({
    title: "Take a machine or a zone out of service",
    intro: "Its backends get no new requests in any upstream, including backends that are added later.",
    fields: [label("Kind", kind), label("Address or name", name, "An IP address, a host name or the name of a zone"),
      label("Duration", lasts), label("Note", note)],
    verb: "Take out",
    submit() {
      const place = { kind: kind.value, name: name.value.trim() };
      if (!place.name) throw new InputError(`Enter the ${place.kind}'s name`);
      return {
        method: "PATCH",
        path: PATH,
        body: { [place.kind]: place.name, state: "draining" },
        query: { for: lasts.value, note: note.value },
        done: (response) => `The ${nameOf(place)} is out of service, with ${backendsOf(response)}.`,
      };
    },
  });
}
