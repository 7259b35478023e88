"""The admin API request that reverts a change, and whether a later change has made it obsolete."""

from math import ceil
from typing import NamedTuple
from urllib.parse import quote, unquote, urlencode

from lb.cluster.log.state_machine import AppliedEntry
from lb.registry.client_blocks import BlockClient
from lb.registry.deploys import DeployCommand
from lb.registry.maintenance import SetMaintenance
from lb.registry.place_index import Place
from lb.registry.places import ExpirePlace, SetPlace
from lb.registry.serialize import to_full_dict
from lb.registry.splits import SetSplits
from lb.registry.state import Registry
from lb.registry.values import BackendEntry
from lb.support.json_types import JsonDict

BACKEND_FIELDS = ("address", "weight", "state", "backup", "labels")
SPLITS_PATH = "/v1/splits"
PLACES_PATH = "/v1/backends"


class Undo(NamedTuple):
    """
    A request to the admin API.

    If it restores a temporary change, `until` is the Unix time of its end. `note` is the reason for that
    change, or for the drain that it restores.
    """

    method: str
    path: str
    body: JsonDict | None = None
    until: float | None = None
    note: str = ""

    def request_at(self, now: float) -> list[str | JsonDict | None] | None:
        """Return [method, path, body], or None if the temporary change would have ended by `now`."""
        if self.until is not None and self.until <= now:
            return None
        query = {} if self.until is None else {"for": f"{ceil(self.until - now)}s"}
        if self.note:
            query["note"] = self.note
        return [self.method, f"{self.path}?{urlencode(query)}" if query else self.path, self.body]

    def target_revision(self, registry: Registry) -> int | None:
        """Return the revision of what the request changes, 0 if it must not exist, or None if it has none."""
        match [unquote(each) for each in self.path.split("/")[2:]]:
            case ["upstreams", name, "backends", key]:
                upstream = registry.upstreams.get(name)
                backend = upstream.backends.get(key) if upstream else None
                return backend.revision if backend else (0 if self.method == "PUT" else None)
            case ["sites", site, "maintenance"] if site in registry.maintenance:
                return registry.maintenance[site].changed.revision
            case ["splits"] if self.body:
                rows = map(registry.splits.get, self.body["splits"])
                revisions = {row.changed.revision if row else None for row in rows}
                return revisions.pop() if len(revisions) == 1 else None
        return None


class LaterChanges:
    """What has changed since an entry of the history, which is read from the newest entry backwards."""

    def __init__(self) -> None:
        self._paths: set[str] = set()
        self._fields: dict[str, set[str]] = {}  # By the path of a backend of which only these have changed.

    def add(self, undo: Undo | None, touched: list[str]) -> None:
        """Account for an entry. `touched` has the paths that it changed, unless its `undo` shows them."""
        self._paths.update(touched)
        if undo is not None and (fields := _patched_fields(undo)):
            self._fields.setdefault(undo.path, set()).update(fields)
        elif undo is not None:
            self._paths.update(_target_paths(undo))

    def would_be_lost_by(self, undo: Undo) -> bool:
        """Return whether a request would overwrite one of the changes."""
        if not self._paths.isdisjoint((*_target_paths(undo), undo.path.partition("/backends/")[0])):
            return True
        later, own = self._fields.get(undo.path, set()), _patched_fields(undo)
        return bool(later & own if own else later)


def _patched_fields(undo: Undo) -> set[str]:
    return set(undo.body or ()) if undo.method == "PATCH" and "/backends/" in undo.path else set()


def _target_paths(undo: Undo) -> list[str]:
    if undo.path == SPLITS_PATH and undo.body:
        return [f"{SPLITS_PATH}/{quote(route, safe='')}" for route in undo.body["splits"]]
    if undo.path == PLACES_PATH and undo.body:
        return [_place_path(f"{kind} {name}") for kind, name in undo.body.items() if kind != "state"]
    return [undo.path]


def build_undo_request(applied: AppliedEntry, before: Registry) -> Undo | None:
    """Return the admin API request that reverts an entry, or None if there is none."""
    command = applied.command
    if isinstance(command, DeployCommand):
        return None  # Undoing only its change to a backend would leave the deploy as it is.
    if isinstance(command, SetSplits):
        splits = {route: _split_percentages(before, route) for route, _ in command.splits}
        return Undo("PATCH", SPLITS_PATH, {"splits": splits})
    if isinstance(command, SetMaintenance):
        path = f"/v1/sites/{quote(command.site, safe='')}/maintenance"
        row = before.maintenance.get(command.site)
        return Undo("DELETE", path) if row is None else Undo("PUT", path, {"exempt": list(row.allow)})
    if isinstance(command, SetPlace):
        return _undo_of_place(
            command.key, before.places.get(command.key), applied.registry.places.get(command.key)
        )
    if isinstance(command, BlockClient) and command.duration_s:
        return _undo_of_block(command, before)
    return _backend_undo_request(applied, before)


def changed_api_paths(applied: AppliedEntry) -> list[str]:
    """Return the API paths that an entry changed: a block, a place, a backend or several upstreams."""
    command, changes = applied.command, applied.reply.changes if applied.reply else ()
    if isinstance(command, BlockClient):
        return [_block_path(command.client)]
    if isinstance(command, SetPlace | ExpirePlace):
        return [_place_path(command.key)]
    name = command.upstream if command is not None else ""
    if len(changes) == 1:
        return [_upstream_or_backend_path(changes[0].upstream or name, changes[0].key)]
    return sorted({_upstream_or_backend_path(each.upstream or name) for each in changes})


def _split_percentages(registry: Registry, route: str) -> JsonDict | None:
    """Return a route's runtime split in the admin API's form, or None if it has none."""
    split = registry.splits.get(route)
    return None if split is None else {name: f"{100 * share:g}%" for name, share in split.shares}


def _place_path(key: str) -> str:
    return f"{PLACES_PATH}#{key}"


def _undo_of_place(key: str, before: Place | None, after: Place | None) -> Undo | None:
    """Restore a machine or a zone, or return None if one request cannot do that exactly."""
    kind, _, name = key.partition(" ")
    if before is None:
        return Undo("PATCH", PLACES_PATH, {kind: name, "state": "active"})
    # A temporary change ends in the state that is permanent when it begins.
    if before.until is not None and before.is_lasting != (after is not None and after.is_lasting):
        return None
    body = {kind: name, "state": "active" if before.is_paused else "draining"}
    return Undo("PATCH", PLACES_PATH, body, before.until, before.changed.by.note)


def _undo_of_block(command: BlockClient, before: Registry) -> Undo | None:
    if (earlier := before.blocks.get(command.client)) and earlier.until > command.at:
        return None  # Unblocking would also end the block that this one has extended.
    return Undo("DELETE", _block_path(command.client))


def _block_path(client: str) -> str:
    return f"/v1/clients/{quote(client, safe='')}/block"


def _upstream_or_backend_path(upstream: str, key: str = "") -> str:
    path = f"/v1/upstreams/{quote(upstream, safe='')}"
    return f"{path}/backends/{quote(key, safe=':')}" if key else path


def _backend_undo_request(applied: AppliedEntry, before: Registry) -> Undo | None:
    command, reply = applied.command, applied.reply
    if command is None or reply is None or len(reply.changes) != 1 or not command.by.is_api_caller:
        return None
    [change] = reply.changes
    name = change.upstream or command.upstream
    path = _upstream_or_backend_path(name, change.key)
    upstream = before.upstreams.get(name)
    entry = upstream.backends.get(change.key) if upstream else None
    if entry is None:
        return Undo("DELETE", path) if change.action == "added" else None
    if change.action != "removed":
        return _undo_of_edit(path, entry, applied.registry.upstreams[name].backends[change.key])
    if entry.ttl or entry.until:
        return None  # The request would make a lease or a temporary change permanent.
    values = to_full_dict(entry)
    return Undo("PUT", path, {each: values[each] for each in BACKEND_FIELDS})


def _undo_of_edit(path: str, before: BackendEntry, after: BackendEntry) -> Undo | None:
    """Restore only the fields that have changed, or return None if one request cannot do that exactly."""
    old, new = to_full_dict(before), to_full_dict(after)
    names = [
        each
        for each in BACKEND_FIELDS
        if old[each] != new[each]
        or before.revert_to.get(each) != after.revert_to.get(each)
        or before.ends.get(each) != after.ends.get(each)
    ]
    note = next((before.change_of(each).by.note for each in before.exceptional_fields if each in names), "")
    body = {each: old[each] for each in names}
    if "labels" in body:  # A PATCH keeps the labels that it does not name.
        body["labels"] = dict.fromkeys(after.labels) | body["labels"]
    if before.revert_to.keys().isdisjoint(names):
        return Undo("PATCH", path, body, note=note) if body else None
    # A temporary change ends with the values that are permanent when it begins.
    permanent = new | dict(after.revert_to)
    ends_as_before = all(before.revert_to.get(each) == permanent[each] for each in names)
    ends = {before.ends.get(each) for each in names}
    return Undo("PATCH", path, body, ends.pop(), note) if ends_as_before and len(ends) == 1 else None
