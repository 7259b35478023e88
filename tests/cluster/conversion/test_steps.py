"""The steps convert every field that a release can store."""

import copy
import json
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest

from harness.registries import new_registry
from lb.cluster.conversion.backups import convert_backup
from lb.cluster.conversion.steps import Conversion
from lb.edits.file_edits import AppliedRecord
from lb.registry.commands import command_from_dict
from lb.registry.serialize import from_dict, to_dict
from lb.registry.state import registry_from_dict
from lb.registry.values import Actor, AppliedConfig, ChangeStamp, FileBackend, UpstreamEntry
from lb.storage.data_format import UnsupportedFormatError
from registry.harness import json_round_trip
from registry.recorded import kinds, largest
from versions.record import STORED_TYPES, Release, data_of, releases

each_release = pytest.mark.parametrize("release", releases(converted=True))
KINDS_OF_FORMAT_1 = {
    "AcquireLock": "take-lock",
    "BumpRevision": "renumber",
    "EndOverrides": "end-intents",
    "MigrateRegistry": "move-registry",
    "ProposeRollout": "offer-rollout",
    "RaiseFeatureLevel": "raise-level",
    "SetSplit": "set-split",
}
NESTED_TYPES = {
    "/upstreams/upstreams": "UpstreamEntry",
    "/upstreams/upstreams/backends": "BackendEntry",
    "/upstreams/upstreams/last_applied": "AppliedConfig",
    "/members": "Member",
    "/deploys/deploys": "Deploy",
    "/rollouts": "Rollout",
    "/rollouts/declared": "DeclaredBackends",
    "/rollouts/rollback_data/rollback_data": "RollbackData",
}
A, B = {"address": "10.0.0.1:80"}, {"address": "10.0.0.2:80"}
LISTED = AppliedConfig({"10.0.0.1:80": FileBackend("10.0.0.1:80")}, ChangeStamp(Actor(), 7, 100.0), serial=3)


def stored_types(release: Release, tmp_path: Path) -> dict[str, Any]:
    return dict(json.loads((data_of(release, tmp_path / "old") / STORED_TYPES).read_text())["values"])


def with_every_field(value: Any, types: dict[str, Any], path: str = "") -> Any:
    """Complete the nested values, which lack the fields that were added after their parent was recorded."""
    if isinstance(value, list):
        return [with_every_field(each, types, path) for each in value]
    if not isinstance(value, dict):
        return value
    complete = types.get(NESTED_TYPES.get(path, ""), {}) | value
    return {name: with_every_field(each, types, f"{path}/{name}") for name, each in complete.items()}


def leaves(value: Any, path: str = "") -> set[str]:
    """Return the paths of the values in JSON data."""
    if isinstance(value, list):
        return set().union(*(leaves(each, path) for each in value))
    if isinstance(value, dict):
        return set().union(*(leaves(each, f"{path}/{name}") for name, each in value.items()))
    return {path}


@each_release
def test_registry_with_every_field_is_converted(release: Release, tmp_path: Path) -> None:
    types = stored_types(release, tmp_path)
    old = with_every_field(types["Registry"], types)
    before = copy.deepcopy(old)
    dropped = ("past", "merged", "is_replaced", "predecessors", "answers", "idempotency_results", "level")

    converted = json_round_trip(to_dict(registry_from_dict(Conversion(release.format).registry(old))))

    assert old == before
    assert len(leaves(converted)) == sum(not any(word in each for word in dropped) for each in leaves(old))
    assert converted["rollouts"][0]["state"] == "detached"


@each_release
def test_each_command_with_every_field_is_converted(release: Release, tmp_path: Path) -> None:
    converted = 0
    for name, old in stored_types(release, tmp_path).items():
        if "by" not in old or "at" not in old or "upstream" not in old or name == "InheritUpstream":
            continue
        kind = (release.format == 1 and KINDS_OF_FORMAT_1.get(name)) or kinds()[name].kind
        command = command_from_dict(Conversion(release.format).command({"kind": kind, **old}, new_registry()))
        assert type(command).__name__ == ("SetSplits" if name == "SetSplit" else name)
        converted += 1
    assert converted > 20


@each_release
def test_record_of_an_upstream_is_converted(release: Release, tmp_path: Path) -> None:
    old = stored_types(release, tmp_path)["AppliedRecord"]

    record = from_dict(AppliedRecord, Conversion(release.format).applied_record(old, None))

    assert record.declared
    assert [each.address for each in record.declared] == ["address"]
    if release.format == 4:
        assert all(
            getattr(record, each.name) == getattr(largest(AppliedRecord), each.name)
            for each in fields(record)
        )


@pytest.mark.parametrize(
    ("old", "declared", "may_edit"),
    [
        ({"declared": [A]}, A, True),
        ({"declared": [B]}, B, False),  # Another member has applied a newer file.
        ({"declared": [B], "attempted": [A], "attempted_at": 100.0}, A, True),
        ({"declared": [A], "attempted": [B], "attempted_at": 101.0}, A, True),
    ],
)
def test_only_a_member_with_the_clusters_list_may_edit_it(old: Any, declared: Any, may_edit: bool) -> None:
    record = from_dict(AppliedRecord, Conversion(3).applied_record(old, LISTED))

    assert record.declared == (FileBackend(**declared),)
    assert (record.base, record.serial) == ((LISTED.version, 3) if may_edit else (None, None))


@pytest.mark.parametrize(("previous", "base"), [([A], [7, 100.0]), ([B], None), (None, None)])
def test_edit_of_a_file_is_based_on_the_list_that_it_follows(previous: Any, base: Any) -> None:
    registry = replace(new_registry(), upstreams={"app": UpstreamEntry(7, last_applied=LISTED)})
    old = {"kind": "apply-file", "upstream": "app", "remembered": previous, "said": [A, B]}

    assert Conversion(1).command(old, registry).get("base") == base


@pytest.mark.parametrize("more", [{"format": 0}, {"format": "4"}, {"format": True}, {"upstreams": {"a": 1}}])
def test_malformed_backup_is_refused(more: dict[str, Any]) -> None:
    with pytest.raises(UnsupportedFormatError, match="nothing was changed"):
        convert_backup({"id": "a", "revision": 1, **more}, "the backup")
