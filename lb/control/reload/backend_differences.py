"""
Finds the differences between the active config's backend lists and the registry.

They are derived from the current state, so they are reported for as long as they exist.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final

from lb.admin import api_types as api
from lb.admin.controller_api import BackendDifferences
from lb.control.reload.backend_warnings import list_first
from lb.edits.file_edits import NO_RECORD, AppliedRecord, EditState, ListSource, LoadedLists, Records
from lb.edits.undone_commands import find_abandoned_commands
from lb.registry.describe import format_time
from lb.registry.file_lists import FIELDS, FileBackends, diff_backends
from lb.registry.serialize import to_full_dict
from lb.registry.state import Registry
from lb.registry.values import AppliedConfig, UpstreamEntry, backends_by_key

UNDONE_MAX: Final = 2  # The alarm names the first undone command, and says whether there are more.
_FETCH: Final = "fetch the current config file and reload it before you edit it; only if this file is right,"
HINTS: Final = {
    "outdated": f"{_FETCH} run `lb reload --reapply`",
    "lower-serial": f"{_FETCH} raise its serial or run `lb reload --reapply`",
    "retired": "commit the list that `lb upstream export {upstream}` prints; to use this file's list"
    " instead, start those backends first, because `lb reload --reapply` switches to them without a check",
    "restored": "to return to this file's backends, run `lb reload --reapply`; to keep the restored ones,"
    " commit the list that `lb upstream export {upstream}` prints",
    "refused": "correct the config file and reload; to override the check for active backends, add --force",
    "pending": "Accord keeps trying; see `lb cluster status`",
}
OPEN_EDIT_REASONS: Final[Mapping[EditState, api.UnappliedReason]] = {
    EditState.NEW: "pending",
    EditState.PENDING: "pending",
    EditState.REFUSED: "refused",
    EditState.RETIRED: "retired",
}


def find_differences(lists: LoadedLists, records: Records, registry: Registry) -> BackendDifferences:
    """Compare each of `lists` with the cluster's list, and with the backends in use."""
    unapplied, changed = [], []
    for name, backends in lists.file.upstreams.items():
        if backends is None:
            continue
        expected: FileBackends = backends_by_key(backends)
        applied, record = registry.applied_list(name), records.get(name, NO_RECORD)
        differs = applied.declared != expected if applied else bool(record.refusal)
        if differs and (reason := _find_reason(name, lists, record, registry)):
            unapplied.append(_describe_unapplied(name, expected, applied, *reason))
            expected = applied.declared if applied else {}
        if name in registry.upstreams and _has_runtime_changes(registry.upstreams[name], expected):
            changed.append(name)
    undone = islice(find_abandoned_commands(registry, lists.file.upstreams), UNDONE_MAX)
    return BackendDifferences(tuple(unapplied), tuple(changed), tuple(undone))


def replaced_list_warnings(lists: LoadedLists, records: Records, registry: Registry) -> Iterator[str]:
    """
    Yield a warning for each list that differs from the cluster's, but cannot be outdated.

    These are the lists of a single instance or of a rollout, for example after a restore.
    """
    if registry.active_rollout is not None and lists.source is not ListSource.ROLLOUT:
        return
    for name, backends in lists.file.upstreams.items():
        applied = registry.applied_list(name)
        if backends is None or applied is None or applied.matches(backends):
            continue
        if _find_reason(name, lists, records.get(name, NO_RECORD), registry) is None:
            yield (
                f"upstream {name} keeps the backend list from {_describe_origin(applied)}; see it with"
                f" `lb backend list {name}`, or replace it with the config's list with `lb reload --reapply`"
            )


def _find_reason(
    name: str, lists: LoadedLists, record: AppliedRecord, registry: Registry
) -> tuple[api.UnappliedReason, str] | None:
    """Return why a list differs from the cluster's, as a code and a clause, or None if that is no problem."""
    if registry.active_rollout is not None:
        return None
    state = lists.edit_state(name, record, registry)
    if state is not EditState.SETTLED:
        reason = OPEN_EDIT_REASONS[state]
        return reason, "it is not committed yet" if reason == "pending" else record.refusal
    if lists.is_single_instance(registry):
        return None  # Only a command can have replaced the list.
    applied, serial = registry.applied_list(name), lists.file.serial
    if applied and serial is not None and serial < applied.serial:
        return "lower-serial", f"the file has serial {serial}, and the cluster has {applied.serial}"
    if applied and applied.origin == "restore":
        return "restored", "a restore has replaced it"
    return "outdated", "the file may be outdated"


def _describe_unapplied(
    name: str, listed: FileBackends, applied: AppliedConfig | None, reason: api.UnappliedReason, cause: str
) -> api.UnappliedList:
    changes = list(diff_backends(applied.declared if applied else {}, listed))
    only_in_file = [key for key, before, _ in changes if before is None]
    only_in_cluster = [key for key, _, after in changes if after is None]
    different = [key for key, before, after in changes if before and after]
    groups = {
        "only in the file": only_in_file,
        "only in the cluster's list": only_in_cluster,
        "with other settings": different,
    }
    parts = [f"upstream {name}: the backend list of the loaded config file is not applied, because {cause}"]
    parts += [f"{label}: {list_first(keys)}" for label, keys in groups.items() if keys]
    if applied:
        parts.append(f"the cluster's list is from {_describe_origin(applied)}")
    return {
        "upstream": name,
        "reason": reason,
        "only_in_file": only_in_file,
        "only_in_cluster": only_in_cluster,
        "different": different,
        "applied": to_full_dict(applied.changed) if applied else None,
        "detail": "; ".join(parts),
        "hint": HINTS[reason].format(upstream=name),
    }


def _describe_origin(applied: AppliedConfig) -> str:
    by = applied.changed.by
    origins = {
        "file": f"the config file of member {by.member}",
        "restore": f"a backup that member {by.member} restored",
        "rollout": "a rollout or its rollback",
    }
    author = f" by {by.token or by.source}" if by.is_api_caller else ""
    return f"{origins[applied.origin]}, applied{author} at {format_time(int(applied.changed.at))}"


def _has_runtime_changes(entry: UpstreamEntry, listed: FileBackends) -> bool:
    """Return whether the backends in use differ from `listed`, apart from leases and operators' drains."""
    return not listed.keys() <= entry.backends.keys() or any(
        key not in listed
        or (each.drained_by_deploy and not each.is_enabled)
        or any(getattr(each, name) != getattr(listed[key], name) for name in FIELDS)
        for key, each in entry.backends.items()
        if each.ttl is None
    )
