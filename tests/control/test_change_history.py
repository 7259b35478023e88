"""The change history: readable, kept across restarts, and undone with one request."""

import io
import json
import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from harness.registries import new_registry
from lb.cluster.log.state_machine import AppliedEntry
from lb.control.history import change_history
from lb.control.history.audit import BATCH_THRESHOLD
from lb.control.history.change_history import (
    CHANGES_FILE,
    ChangeHistory,
    InstanceStateSample,
    describe_state_changes,
)
from lb.control.history.lockouts import RECORDS_BURST_MAX, LockoutReporter
from lb.model import State
from lb.registry.client_blocks import BlockClient
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RemoveBackend,
)
from lb.registry.maintenance import SetMaintenance
from lb.registry.places import SetPlace
from lb.registry.splits import SetSplits
from lb.registry.state_machine import apply
from lb.registry.values import Actor, ChangeStamp, FileBackend, Rollout, RolloutState, UpstreamEntry

OPS = Actor(token="ops", member="a", note="new kernel")
AT = 1_800_000_000.0
KEY = "10.0.0.1:80"
PATH = f"/v1/upstreams/app/backends/{KEY}"


class RegistryWithHistory:
    """A registry and a history that subscribes to it."""

    def __init__(self, workdir: Path) -> None:
        self.now = AT
        self.workdir = workdir
        self.registry = new_registry("g", upstreams={"app": UpstreamEntry(0, {})})
        self.history = ChangeHistory(workdir, self.registry, lambda: self.now)

    def do(self, command: Command, **more: Any) -> None:
        self.registry, reply = apply(self.registry, command)
        assert reply.refusal is None, reply.refusal
        applied = AppliedEntry(1, 1, self.registry, changed=True, command=command, reply=reply, **more)
        self.history.on_applied([applied])

    def changes(self, since: float = 0.0) -> list[Any]:
        return self.history.latest_changes(since, 100)


@pytest.fixture
def group(tmp_path: Path) -> RegistryWithHistory:
    return RegistryWithHistory(tmp_path)


def add(key: str = KEY, at: float = AT) -> PutBackend:
    return PutBackend(upstream="app", key=key, fields=BackendFields(weight=3), by=OPS, at=at)


def test_a_member_that_catches_up_records_when_upstreams_were_added(group: RegistryWithHistory) -> None:
    entries = []
    for number in range(BATCH_THRESHOLD + 1):
        command = ApplyFile(upstream=f"u{number}", declared=(FileBackend(KEY),), by=OPS, at=AT - 3600)
        group.registry, reply = apply(group.registry, command)
        entries.append(AppliedEntry(1, 1, group.registry, changed=True, command=command, reply=reply))

    group.history.on_applied(entries)

    assert [each["at"] for each in group.changes()] == [AT - 3600]


def test_change_is_recorded_with_its_author_and_undo_request(group: RegistryWithHistory) -> None:
    group.do(add())
    group.do(
        PatchBackend(
            upstream="app", key=KEY, by=OPS, at=AT, force=True, fields=BackendFields(state=State.DRAINING)
        )
    )
    group.do(SetSplits(splits=(("r", (("app", 0.9), ("new", 0.1))),), by=OPS, at=AT))
    group.do(BlockClient(client="192.0.2.1", duration_s=60.0, by=OPS, at=AT))
    group.do(RemoveBackend(upstream="app", key=KEY, by=OPS, at=AT, force=True))

    texts = [each["text"] for each in group.changes()]
    assert texts[0] == f"app: {KEY} added"
    assert texts[1] == f"app: {KEY} now has state draining"
    assert texts[2] == "traffic split of route r set to 90% to app, 10% to new"
    assert group.changes()[0]["by"]["token"] == "ops"
    undo = [each["undo"] for each in group.changes()]
    assert undo[:2] == [None, None], "what came later about the same backend would be lost"
    assert undo[2] == ["PATCH", "/v1/splits", {"splits": {"r": None}}]
    assert undo[3] == ["DELETE", "/v1/clients/192.0.2.1/block", None]
    assert undo[4][:2] == ["PUT", PATH]
    assert undo[4][2]["weight"] == 3


def test_undo_of_several_splits_lasts_until_one_of_them_changes(group: RegistryWithHistory) -> None:
    new = (("new", 1.0),)
    group.do(SetSplits(splits=(("r", (("app", 1.0),)),), by=OPS, at=AT))
    group.do(SetSplits(splits=(("r", new), ("s", new)), by=OPS, at=AT))
    group.do(SetSplits(splits=(("t", new), ("u", new)), by=OPS, at=AT))
    group.do(SetSplits(splits=(("u", ()),), by=OPS, at=AT))

    assert [each["undo"] for each in group.changes()] == [
        None,
        ["PATCH", "/v1/splits", {"splits": {"r": {"app": "100%"}, "s": None}}],
        None,
        ["PATCH", "/v1/splits", {"splits": {"u": {"new": "100%"}}}],
    ]


def test_undo_of_maintenance_mode_restores_the_allowed_networks(group: RegistryWithHistory) -> None:
    path = "/v1/sites/shop/maintenance"
    group.do(SetMaintenance(site="shop", enabled=True, allow=("::1",), by=OPS, at=AT))
    assert [each["undo"] for each in group.changes()] == [["DELETE", path, None]]

    group.do(SetMaintenance(site="shop", enabled=False, by=OPS, at=AT))
    assert [each["undo"] for each in group.changes()] == [None, ["PUT", path, {"exempt": ["::1"]}]]


def test_undo_restores_the_previous_value(group: RegistryWithHistory) -> None:
    group.do(add())
    group.do(PatchBackend(upstream="app", key=KEY, by=OPS, at=AT, fields=BackendFields(weight=7)))

    assert group.changes()[-1]["undo"] == ["PATCH", PATH, {"weight": 3}]


def patch(duration_s: float | None = None, **fields: Any) -> PatchBackend:
    values = BackendFields(**fields)
    return PatchBackend(
        upstream="app", key=KEY, by=OPS, at=AT, force=True, fields=values, duration_s=duration_s
    )


DRAIN = {"state": State.DRAINING}


@pytest.mark.parametrize(
    ("first", "second", "undo"),
    [
        (
            patch(600, **DRAIN),
            patch(state=State.ACTIVE),
            [f"{PATH}?for=500s&note=new+kernel", {"state": "draining"}],
        ),
        (
            patch(600, **DRAIN),
            patch(7200, **DRAIN),
            [f"{PATH}?for=500s&note=new+kernel", {"state": "draining"}],
        ),
        (patch(600, **DRAIN), patch(weight=9), [PATH, {"weight": 3}]),
        (patch(600, **DRAIN), patch(86_400, weight=9), [PATH, {"weight": 3}]),
        (patch(weight=4), patch(600, **DRAIN), [PATH, {"state": "active"}]),
        (patch(labels={"a": "1"}), patch(labels={"b": "2"}), [PATH, {"labels": {"a": "1", "b": None}}]),
        (patch(60, **DRAIN), patch(state=State.ACTIVE), None),  # The drain would be over by now.
        (patch(600, weight=7), patch(weight=9), None),  # The weight would end as 9 instead of 3.
        (patch(600, **DRAIN), RemoveBackend(upstream="app", key=KEY, by=OPS, at=AT, force=True), None),
    ],
)
def test_undo_keeps_a_temporary_change_temporary(
    group: RegistryWithHistory, first: Command, second: Command, undo: list[Any] | None
) -> None:
    for each in (add(), first, second):
        group.do(each)
    group.now += 100

    assert group.changes()[-1]["undo"] == (undo and ["PATCH", *undo])


def test_undo_restores_the_end_and_the_note_of_its_own_field(group: RegistryWithHistory) -> None:
    drain = replace(patch(600, **DRAIN), by=Actor(note="bad disk"))
    for each in (add(), drain, patch(86_400, weight=9), patch(state=State.ACTIVE)):
        group.do(each)

    assert group.changes()[-1]["undo"] == ["PATCH", f"{PATH}?for=600s&note=bad+disk", {"state": "draining"}]


def place(seconds: float | None = None, *, is_out: bool = True, name: str = "a") -> SetPlace:
    return SetPlace(key=f"zone {name}", is_out=is_out, duration_s=seconds, by=Actor(note="power"), at=AT)


@pytest.mark.parametrize(
    ("commands", "query", "state"),
    [
        ([place()], "", "active"),
        ([place(), place(is_out=False)], "?note=power", "draining"),
        ([place(600), place(is_out=False)], "?for=600s&note=power", "draining"),
        ([place(), place(600, is_out=False), place()], "?for=600s&note=power", "active"),
        ([place(600), place()], None, None),  # The zone would stay out afterwards.
    ],
)
def test_undo_of_a_zone(
    group: RegistryWithHistory, commands: list[Command], query: str | None, state: str | None
) -> None:
    for each in (*commands, place(name="other")):
        group.do(each)

    *earlier, last, _ = (each["undo"] for each in group.changes())

    assert last == (state and ["PATCH", f"/v1/backends{query}", {"zone": "a", "state": state}])
    assert not any(earlier)


def test_undo_outlasts_a_change_of_another_field(group: RegistryWithHistory) -> None:
    for each in (add(), patch(weight=7), patch(**DRAIN)):
        group.do(each)

    added, weighted, _ = group.changes()

    assert added["undo"] is None
    assert weighted["undo"] == ["PATCH", PATH, {"weight": 3}]
    assert weighted["undo_revision"] == group.registry.revision
    group.do(patch(weight=8))
    assert group.changes()[1]["undo"] is None


def test_undo_of_a_block_does_not_end_a_later_one(group: RegistryWithHistory) -> None:
    for seconds in (60.0, 3600.0):
        group.do(BlockClient(client="192.0.2.1", duration_s=seconds, by=OPS, at=AT))

    assert [each["undo"] for each in group.changes()] == [None, None]


def test_flood_of_lockouts_is_summarised_and_limited() -> None:
    texts: list[str] = []
    reporter = LockoutReporter(texts.append)

    for second in range(500):
        reporter.update({f"10.{second}.0.{each}": "site.a" for each in range(100)}, second)
    assert len(texts) <= RECORDS_BURST_MAX + 2
    assert texts[0].endswith("client 10.0.0.4 is locked out by site.a; and 95 more")

    reporter.update({}, 86_400.0)
    assert texts[-1].endswith("is no longer locked out; and 95 more")


def test_reload_is_recorded_and_only_the_last_can_be_undone(group: RegistryWithHistory) -> None:
    group.history.record_reload(["route.api removed"], OPS, undo=False)
    group.history.record_reload([], OPS, undo=False)
    group.history.record_reload(["route.b added"], OPS, undo=False)

    first, second = group.changes()
    assert first["text"] == "reloaded: route.api removed"
    assert (first["undo"], second["undo"][0]) == (None, "POST")


def test_undone_reload_cannot_be_undone_again(group: RegistryWithHistory) -> None:
    """A second undo would restore the wrong config."""
    group.history.record_reload(["route.api removed"], OPS, undo=False)
    group.history.record_reload(["route.api added"], OPS, undo=True)

    assert [each["undo"] for each in group.changes()] == [None, None]


def test_later_change_without_an_undo_disables_earlier_undos(group: RegistryWithHistory) -> None:
    """An API change to a backend is followed by a config change or a bulk change."""
    other = "10.0.0.2:80"
    group.do(add())
    group.do(add(other))
    edits = ((KEY, BackendFields(weight=1)), (other, BackendFields(weight=2)))
    group.do(PatchUpstream(upstream="app", edits=edits, by=OPS, at=AT))
    assert [each["undo"] for each in group.changes()] == [None, None, None]

    group.do(PatchBackend(upstream="app", key=KEY, by=OPS, at=AT, fields=BackendFields(weight=7)))
    assert group.changes()[-1]["undo"] is not None
    by = replace(OPS, source="file")
    group.do(PatchBackend(upstream="app", key=KEY, by=by, at=AT, fields=BackendFields(weight=9)))
    assert group.changes()[-2]["undo"] is None
    assert "touched" not in group.changes()[-1]


def test_changes_can_be_filtered_by_kind(group: RegistryWithHistory) -> None:
    group.history.record("rollout", "rollout 7 is committed", at=AT)
    for number in range(9):
        group.history.record("note", f"number {number}", at=AT)

    assert [each["kind"] for each in group.history.latest_changes(0.0, 2, "rollout")] == ["rollout"]


def test_missed_changes_do_not_hide_recorded_ones(group: RegistryWithHistory) -> None:
    group.history.record("start", "started", at=AT - 60)
    group.do(add(at=AT - 7200))
    group.do(add("10.0.0.2:80", at=AT - 30))

    assert [each["text"] for each in group.changes(AT - 3600)] == ["started", "app: 10.0.0.2:80 added"]


def test_history_survives_a_restart_and_drops_month_old_changes(
    group: RegistryWithHistory, tmp_path: Path
) -> None:
    group.do(add(at=AT - 40 * 86_400))
    group.do(add("10.0.0.2:80"))
    group.history.flush()
    with open(tmp_path / CHANGES_FILE, "a") as file:
        file.write('{"no": "time"}\n{"cut off}\n{"cut off')

    after = ChangeHistory(tmp_path, group.registry, lambda: AT)
    after.load()

    assert [each["text"] for each in after.latest_changes(0.0, 9)] == ["app: 10.0.0.2:80 added"]
    assert after.latest_changes(AT + 1, 9) == []


@pytest.mark.parametrize("torn", ['{"at":1,"text":"cut o', "7", '{"at":1}'])
def test_line_truncated_by_a_full_disk_does_not_affect_others(
    group: RegistryWithHistory, tmp_path: Path, torn: str
) -> None:
    (tmp_path / CHANGES_FILE).write_text(f'{torn}{{"at":{AT},"text":"next","undo":null}}\n{torn}')
    after = ChangeHistory(tmp_path, group.registry, lambda: AT)
    after.load()
    after.record("note", "first")
    after.flush()
    again = ChangeHistory(tmp_path, group.registry, lambda: AT)
    again.load()
    again.record("note", "second")

    assert [each["text"] for each in again.latest_changes(0.0, 9)] == ["first", "second"]


def test_failed_write_leaves_the_next_line_intact(
    group: RegistryWithHistory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Full(io.BytesIO):
        def write(self, data: Any) -> int:
            (tmp_path / CHANGES_FILE).write_bytes(data[:20])
            return 20

    group.history.record("note", "lost")
    monkeypatch.setattr(change_history, "open", lambda *_, **__: Full(), raising=False)
    group.history.flush()
    monkeypatch.undo()
    group.history.record("note", "kept")
    group.history.flush()

    after = ChangeHistory(tmp_path, group.registry, lambda: AT)
    after.load()
    assert [each["text"] for each in after.latest_changes(0.0, 9)] == ["kept"]


def test_line_added_during_a_write_is_written_next(group: RegistryWithHistory, tmp_path: Path) -> None:
    """A thread writes while the event loop may already hold the list."""
    unwritten = group.history._unwritten
    group.history.record("note", "first")
    group.history.flush()
    unwritten.append(f'{{"at":{AT},"text":"second","undo":null}}\n'.encode())
    group.history.flush()

    assert (tmp_path / CHANGES_FILE).read_text().count("\n") == 2


def test_file_size_is_limited(
    group: RegistryWithHistory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(change_history, "HISTORY_BYTES_MAX", 2_000)
    for number in range(100):
        group.history.record("note", f"number {number}")
        group.history.flush()

    assert (tmp_path / CHANGES_FILE).stat().st_size <= 4_000 + 200
    assert group.changes()[-1]["text"] == "number 99"
    lines = (tmp_path / CHANGES_FILE).read_bytes().splitlines()
    assert json.loads(lines[-1])["text"] == "number 99"


def test_log_replay_does_not_duplicate_changes(group: RegistryWithHistory) -> None:
    group.do(add(), replayed=True)
    assert group.changes() == []


def test_changes_in_instance_state_are_recorded() -> None:
    old: Any = {"names": ["a.example"], "expires": 1.0}
    before = InstanceStateSample("a", "", [old], {})
    now = replace_in(before, leader="b", unready="stopping", certificates=[old | {"expires": 2.0}])
    assert [text for _, text in describe_state_changes(before, now)] == [
        "the cluster leader is now b; the previous leader was a",
        "not ready: stopping",
        "loaded a new certificate for a.example",
    ]
    forced = replace_in(before, forced={"app": {KEY: "down"}})
    [(kind, text)] = describe_state_changes(before, forced)
    assert (kind, text) == ("forced", f"app: {KEY} is forced down on this instance only")
    assert "no longer forced" in dict(describe_state_changes(forced, before))["forced"]


def replace_in(picture: InstanceStateSample, **more: Any) -> InstanceStateSample:
    return picture._replace(**more)


def test_history_takes_little_more_memory_than_its_size_limit_counts(group: RegistryWithHistory) -> None:
    tracemalloc.start()
    try:
        for number in range(200):
            group.history.record("reload", f"reloaded: route.r{number} added", OPS)
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()

    group.history.flush()
    assert allocated < 3 * (group.workdir / CHANGES_FILE).stat().st_size


def test_summary_of_a_rollout_does_not_depend_on_its_file_name(group: RegistryWithHistory) -> None:
    rollout = Rollout(1, ChangeStamp(OPS, 1, AT), RolloutState.ACTIVE, "draft: new.toml", "", {})

    group.history.record_rollout(rollout, ["listener.web added"])

    assert group.history.latest_changes(0.0, 1)[0]["summary"] == "listener.web added"
