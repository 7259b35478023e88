"""Which entries of an old log are applied."""

import json
import zlib
from typing import Any

from lb.cluster.conversion.replay import LastGood, replay_log
from lb.cluster.conversion.store import FENCE_ITEM, FENCE_WRITER, converted_snapshot
from lb.cluster.stores.journal import StoredSnapshot
from lb.cluster.stores.journal_replay import Batch, BatchItem, ItemKind, JournalState
from lb.raft.messages import Entry, EntryKind
from lb.registry.state import Registry, registry_from_dict

STAMP = {"by": {}, "revision": 1, "at": 1.0}
DRAINED = {"address": "10.0.0.1:80", "changed": STAMP, "state": "draining"}
APP = {"revision": 1, "backends": [DRAINED], "last_applied": {"declared": [], "changed": STAMP}}
START = {"id": "c", "revision": 1, "upstreams": {"app": APP}}
SNAPSHOT = b"\4" + zlib.compress(json.dumps(START).encode())


def command(kind: str, **fields: Any) -> bytes:
    return b"\1" + json.dumps({"kind": kind, "by": {}, "at": 2.0, **fields}).encode()


def put(number: int, **more: Any) -> bytes:
    return command("put-backend", upstream="app", key=f"10.0.0.{number}:80", **more)


def replay(commands: list[bytes], last_good: LastGood | None = None) -> Registry:
    entries = [Entry(index, 1, EntryKind.NORMAL, data) for index, data in enumerate(commands, 2)]
    return replay_log(SNAPSHOT, entries, last_good, commit=1)[1]


def numbers(registry: Registry) -> list[int]:
    return [int(key.split(".")[3].split(":")[0]) for key in registry.upstreams["app"].backends]


def test_the_last_good_registry_stands_for_the_entries_up_to_its_position() -> None:
    refused_by_the_old_rules = LastGood(registry_from_dict(START), ("log", 2, 1))

    assert numbers(replay([put(2), put(3)], refused_by_the_old_rules)) == [1, 3]
    assert numbers(replay([put(2), put(3)])) == [1, 2, 3]


def test_the_last_good_registry_of_another_cluster_is_ignored() -> None:
    assert numbers(
        replay([put(2)], LastGood(registry_from_dict({"id": "other", "revision": 99}), ("log", 2, 1)))
    ) == [1, 2]


def test_a_last_good_registry_that_is_ahead_of_the_log_wins() -> None:
    newer = LastGood(registry_from_dict(START | {"revision": 9}), ("log", 10, 1))

    assert replay([put(2)], newer) is newer.registry


def test_a_retry_of_an_earlier_command_has_no_effect() -> None:
    removed_since = LastGood(registry_from_dict(START), ("log", 2, 1))

    assert numbers(replay([put(2, idempotency_key="k")] * 2, removed_since)) == [1]


def test_a_renamed_upstream_keeps_its_drains() -> None:
    registry = replay([command("inherit-upstream", upstream="shop", predecessors=["app"])])

    assert registry.upstreams["shop"].backends["10.0.0.1:80"].state == "draining"


def test_a_store_is_converted_up_to_its_first_fence_and_ignores_late_batches() -> None:
    def batch(number: int) -> Batch:
        return Batch(7, number, (BatchItem(ItemKind.COMMAND, put(number)),))

    def fence(number: int) -> Batch:
        return Batch(FENCE_WRITER, number, (FENCE_ITEM,))

    header = json.dumps(JournalState(registry_from_dict(START)).snapshot().header).encode()
    batches = list(enumerate([batch(2), batch(3), fence(5), batch(4), fence(2)], 1))
    own = LastGood(registry_from_dict(START), ("store", 7, 2))

    state = JournalState.decode(
        *converted_snapshot(StoredSnapshot(0, header + b"\n" + SNAPSHOT, 1), batches, own, 2.0)
    )

    assert (state.position, state.last_batch) == (5, (FENCE_WRITER, 2))
    assert [state.apply_batch(6, batch(5)), state.apply_batch(7, fence(9))] == [(), ()]
    assert numbers(state.registry) == [1, 3]
    assert state.registry.revision > 1_000_000
