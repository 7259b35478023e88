"""The last-applied config makes each edit apply once, whenever the machine crashes."""

import asyncio
import errno
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from cluster.fake_stores import FileStore
from harness.registries import new_registry
from lb.cluster.log.registry_store import NoQuorum, RegistryStore, UnknownOutcome
from lb.config.sections.schema import Config
from lb.control.reload.backend_sync import FileSyncResult, dry_run_commands, propose_file_commands
from lb.control.reload.backend_warnings import runtime_change_warnings
from lb.control.reload.last_applied import UPSTREAMS_MAX, LastAppliedStore
from lb.edits.file_edits import (
    AppliedRecord,
    FileUpstreams,
    LoadedLists,
    plan_apply_file_commands,
    plan_sync_file_commands,
)
from lb.errors import AccordError, StartError
from lb.model import State
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    Outcome,
    PatchBackend,
    PutBackend,
    RefusalCode,
    RemoveBackend,
    Reply,
)
from lb.registry.state_machine import apply
from lb.registry.values import Actor, FileBackend
from lb.storage.atomic_file import AtomicFileIo, encode_checksummed
from lb.storage.data_dir import LAST_APPLIED_FILE

BY = Actor(member="a", source="file")
NEW = new_registry()
TIMES = itertools.count(1_000)


def file_upstreams(
    version: int | None = None, active_min: float = 0.0, **upstreams: str | None
) -> FileUpstreams:
    """Build a config: `app="a=1 b=3"` sets the backends of `app`, and None omits them."""
    return FileUpstreams(
        {name: None if text is None else file_backends(text) for name, text in upstreams.items()},
        version,
        dict.fromkeys(upstreams, active_min),
    )


def file_backends(text: str) -> tuple[FileBackend, ...]:
    words = [word.partition("=") for word in text.split()]
    return tuple(FileBackend(f"{name}:80", name, int(weight or 1)) for name, _, weight in words)


class SharedStore:
    """An in-memory store shared by two instances, with fault injection."""

    def __init__(self) -> None:
        self.registry = NEW
        self.error: AccordError | None = None
        self.lose_answers = False

    async def propose(self, command: Command) -> Reply:
        if self.error:
            raise self.error
        self.registry, reply = apply(self.registry, command)
        if self.lose_answers:
            raise UnknownOutcome("the leader is unreachable")
        return reply

    def subscribe(self, on_change: Any) -> None:
        raise AssertionError("this test expects no subscriber")

    def holds(self, upstream: str = "app") -> str:
        backends = self.registry.upstreams[upstream].backends
        return " ".join(f"{key}={each.weight}" for key, each in sorted(backends.items()))

    def api(self, command: type[PatchBackend] | type[PutBackend], key: str, weight: int) -> None:
        fields = BackendFields(address=f"{key}:80", weight=weight)
        at = float(next(TIMES))
        write = command(upstream="app", by=Actor(member="b"), at=at, key=key, fields=fields)
        self.registry, reply = apply(self.registry, write)
        assert reply.refusal is None


class SyncedInstance:
    """One instance with its data_dir."""

    def __init__(self, store: SharedStore, data_dir: Path, member: str = "a") -> None:
        self.group = store
        self.data_dir = data_dir
        self.member = member
        data_dir.mkdir(exist_ok=True)

    def reload(self, file: FileUpstreams, *, force: bool = False) -> FileSyncResult:
        """Reload as if after a restart."""
        memory = LastAppliedStore.open(self.data_dir)
        assert not memory.warning
        return asyncio.run(load(self.group, memory, file, Actor(member=self.member), force=force))


async def load(
    store: RegistryStore,
    memory: LastAppliedStore,
    file: FileUpstreams,
    by: Actor = BY,
    *,
    force: bool = False,
) -> FileSyncResult:
    lists, at = LoadedLists(file), float(next(TIMES))
    plans = plan_apply_file_commands(memory.records, lists, store.registry, by=by, at=at, force=force)
    return await propose_file_commands(store, memory, lists, plans)


@pytest.fixture
def group() -> SharedStore:
    return SharedStore()


@pytest.fixture
def synced_instance(group: SharedStore, tmp_path: Path) -> SyncedInstance:
    return SyncedInstance(group, tmp_path / "a")


# --- Proposals --------------------------------------------------------------------------------


def test_a_file_that_has_not_changed_proposes_nothing(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    assert synced_instance.reload(file_upstreams(app="a b", web="x")).replies.keys() == {"app", "web"}
    group.api(PatchBackend, "a", 9)

    assert synced_instance.reload(file_upstreams(app="b a", web="x")).replies == {}
    assert synced_instance.reload(file_upstreams(app="b a", web="y")).replies.keys() == {"web"}
    assert group.holds() == "a=9 b=1"  # The API change survived restarts.


def test_config_is_converted_to_registry_input() -> None:
    config = Config.model_validate(
        {
            "listener": {"web": {"address": "127.0.0.1:8080", "upstream": "app"}},
            "upstream": {
                "app": {
                    "backends": [
                        "10.0.0.1:80",
                        {"address": "10.0.0.2:80", "name": "b", "weight": 3, "backup": True},
                    ],
                    "active_min": "20%",
                },
                "none": {"backends": []},
                "silent": {},
            },
            "serial": 7,
        }
    )

    file = FileUpstreams.from_config(config)

    assert file.upstreams == {
        "app": (FileBackend("10.0.0.1:80"), FileBackend("10.0.0.2:80", "b", 3, True)),
        "none": (),
        "silent": None,
    }
    assert file.serial == 7
    assert file.active_min["app"] == 0.2


def test_upstream_without_a_backends_key_is_registered_once(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    assert synced_instance.reload(file_upstreams(app=None)).replies["app"].outcome is Outcome.CREATED
    assert synced_instance.reload(file_upstreams(app=None)).replies == {}


def test_memory_is_kept_when_an_upstream_leaves_the_file(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    synced_instance.reload(file_upstreams(app="a b", web="x"))
    group.api(PatchBackend, "a", 9)

    synced_instance.reload(file_upstreams(web="x"))
    synced_instance.reload(file_upstreams(web="x", app=None))
    outcome = synced_instance.reload(file_upstreams(web="x", app="a b=2"))

    assert outcome.changed() == [
        {"upstream": "app", "backend": "b", "action": "changed", "fields": ["weight"]}
    ]
    assert group.holds() == "a=9 b=2"


def test_earlier_changes_are_reported_when_an_upstream_returns(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    file = file_upstreams(app="a b", new="a")
    synced_instance.reload(file)
    assert not [*runtime_change_warnings((), file, group.registry)]
    about: dict[str, Any] = {"upstream": "app", "by": BY, "at": 1.0}
    for write in (
        RemoveBackend(**about, key="a"),
        PutBackend(**about, key="c", fields=BackendFields(address="c:80")),
        PatchBackend(**about, key="b", fields=BackendFields(state=State.DISABLED)),
    ):
        group.registry, _ = apply(group.registry, write)

    [warning] = runtime_change_warnings((), file, group.registry)
    assert "lb backend list app" in warning
    assert "a was removed, b is disabled, c was added" in warning
    assert not [*runtime_change_warnings({"app"}, file, group.registry)]


def test_rejected_upstream_keeps_its_last_applied_config(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    synced_instance.reload(file_upstreams(app="a b", web="x"))

    outcome = synced_instance.reload(file_upstreams(app="", web="x=2"))

    refused = outcome.refused()
    assert [each["upstream"] for each in refused] == ["app"]
    assert refused[0]["reason"] == RefusalCode.WOULD_EMPTY
    assert group.holds("web") == "x=2"  # The rest of the reload is applied.
    assert synced_instance.reload(file_upstreams(app="", web="x=2")).refused() == refused
    assert synced_instance.reload(file_upstreams(app="", web="x=2"), force=True).refused() == []
    assert group.holds() == ""


def test_active_min_is_enforced_on_the_proposal(group: SharedStore, synced_instance: SyncedInstance) -> None:
    synced_instance.reload(file_upstreams(app="a b c d"))

    assert synced_instance.reload(file_upstreams(app="a", active_min=0.5)).refused()


def test_dry_run_gives_the_same_result_and_changes_nothing(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    synced_instance.reload(file_upstreams(app="a b", web="x"))
    before = group.registry
    memory = LastAppliedStore.open(synced_instance.data_dir)
    file = file_upstreams(app="a=2 b", web="")

    foreseen, _ = dry_run_commands(
        before,
        plan_apply_file_commands(memory.records, LoadedLists(file), before, by=BY, at=1.0),
    )

    assert group.registry is before
    done = synced_instance.reload(file)
    assert foreseen.changed() == done.changed() != []
    assert foreseen.refused() == done.refused() != []


def test_a_dry_run_after_an_upgrade_refuses_nothing_that_is_new() -> None:
    services = (FileBackend("srv://_http._tcp.example.org"),)
    command = ApplyFile(upstream="app", by=BY, at=1.0, declared=services)
    outcome, _ = dry_run_commands(NEW, [command])
    assert not outcome.refused()


def test_sync_makes_the_registry_match_the_file(group: SharedStore, synced_instance: SyncedInstance) -> None:
    synced_instance.reload(file_upstreams(app="a b", silent=None))
    memory = LastAppliedStore.open(synced_instance.data_dir)
    file = file_upstreams(app="a=2 c", silent=None)
    plans = plan_sync_file_commands(file, by=BY, at=float(next(TIMES)))

    outcome = asyncio.run(propose_file_commands(group, memory, LoadedLists(file), plans))

    assert len(outcome.changed()) == 3
    assert group.holds() == "a=2 c=1"
    assert synced_instance.reload(file_upstreams(app="a=2 c", silent=None)).replies == {}


# --- Several instances ------------------------------------------------------------------------


def test_same_edit_on_two_instances_is_applied_once(group: SharedStore, tmp_path: Path) -> None:
    first, second = SyncedInstance(group, tmp_path / "a", "a"), SyncedInstance(group, tmp_path / "b", "b")
    for synced_instance in (first, second):
        synced_instance.reload(file_upstreams(app="a b"))

    first.reload(file_upstreams(app="a=5 b"))
    group.api(PatchBackend, "a", 9)
    assert second.reload(file_upstreams(app="a=5 b")).skipped() == set()
    assert group.holds() == "a=9 b=1"

    first.reload(file_upstreams(app="a=6 b"))
    assert second.reload(file_upstreams(app="a=7 b")).skipped() == {"app"}
    assert group.holds() == "a=6 b=1"


def test_new_instance_changes_nothing_until_it_has_loaded_the_current_list(
    group: SharedStore, tmp_path: Path
) -> None:
    SyncedInstance(group, tmp_path / "a").reload(file_upstreams(app="a b"))
    new = SyncedInstance(group, tmp_path / "b", "b")

    assert new.reload(file_upstreams(app="a=2 b")).skipped() == {"app"}
    assert group.holds() == "a=1 b=1"
    assert new.reload(file_upstreams(app="a=2 b")).replies == {}
    assert new.reload(file_upstreams(app="a=2 b=4")).skipped() == {"app"}
    new.reload(file_upstreams(app="a b"))
    new.reload(file_upstreams(app="a b=4"))
    assert group.holds() == "a=1 b=4"


def test_new_instance_with_a_higher_version_is_trusted(group: SharedStore, tmp_path: Path) -> None:
    SyncedInstance(group, tmp_path / "a").reload(file_upstreams(app="a b", version=3))

    SyncedInstance(group, tmp_path / "b", "b").reload(file_upstreams(app="a=2 b", version=4))

    assert group.holds() == "a=2 b=1"


def test_rejected_attempt_is_not_confused_with_a_forced_one_elsewhere(
    group: SharedStore, tmp_path: Path
) -> None:
    """This instance's edit was rejected and reverted; another instance then forced it."""
    first, second = SyncedInstance(group, tmp_path / "a", "a"), SyncedInstance(group, tmp_path / "b", "b")
    for synced_instance in (first, second):
        synced_instance.reload(file_upstreams(app="a b"))
    assert first.reload(file_upstreams(app="")).refused()
    assert first.reload(file_upstreams(app="a b")).changed() == []
    second.reload(file_upstreams(app=""), force=True)

    assert first.reload(file_upstreams(app="a b")).replies == {}
    assert group.holds() == ""


# --- No quorum and lost responses -------------------------------------------------------------


def test_edit_without_a_quorum_is_proposed_later(group: SharedStore, synced_instance: SyncedInstance) -> None:
    synced_instance.reload(file_upstreams(app="a b"))
    group.error = NoQuorum("no leader is known")

    outcome = synced_instance.reload(file_upstreams(app="a=2 b"))
    assert (outcome.pending, outcome.pending_reason) == (["app"], "no leader is known")
    assert group.holds() == "a=1 b=1"

    group.error = None
    assert synced_instance.reload(file_upstreams(app="a=2 b")).pending == []
    assert group.holds() == "a=2 b=1"


def test_lost_response_does_not_apply_an_edit_twice(
    group: SharedStore, synced_instance: SyncedInstance
) -> None:
    synced_instance.reload(file_upstreams(app="a b"))
    group.lose_answers = True
    assert synced_instance.reload(file_upstreams(app="a=2 b")).pending == ["app"]
    group.api(PatchBackend, "a", 9)
    group.lose_answers = False

    outcome = synced_instance.reload(file_upstreams(app="a=2 b"))

    assert (outcome.pending, outcome.changed(), outcome.skipped()) == ([], [], set())
    assert group.holds() == "a=9 b=1"


def test_edit_after_a_lost_response_is_applied(group: SharedStore, synced_instance: SyncedInstance) -> None:
    synced_instance.reload(file_upstreams(app="a b"))
    group.lose_answers = True
    synced_instance.reload(file_upstreams(app="a=2 b"))
    group.lose_answers = False

    outcome = synced_instance.reload(file_upstreams(app="a=3 b"))

    assert outcome.skipped() == set()
    assert group.holds() == "a=3 b=1"


# --- Damage and bad disks ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"{",
        encode_checksummed(1, [1]),
        encode_checksummed(1, {"app": {"declared": 1}}),
        encode_checksummed(9, {}),
    ],
)
def test_damaged_last_applied_config_is_ignored_and_reported(tmp_path: Path, data: bytes) -> None:
    (tmp_path / LAST_APPLIED_FILE).write_bytes(data)

    memory = LastAppliedStore.open(tmp_path)

    assert "lb status" in memory.warning
    assert LAST_APPLIED_FILE in memory.warning
    assert not memory.records


def test_unreadable_last_applied_config_fails_startup(tmp_path: Path) -> None:
    (tmp_path / LAST_APPLIED_FILE).mkdir()

    with pytest.raises(StartError, match=LAST_APPLIED_FILE):
        LastAppliedStore.open(tmp_path)


def test_edit_is_applied_even_if_the_disk_is_full(group: SharedStore, tmp_path: Path) -> None:
    class Full(AtomicFileIo):
        def sync(self, descriptor: int) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    memory = LastAppliedStore.open(tmp_path, Full())

    outcome = asyncio.run(load(group, memory, file_upstreams(app="a b")))

    assert group.holds() == "a=1 b=1"
    assert any("No space left" in warning for warning in outcome.warnings)
    assert SyncedInstance(group, tmp_path).reload(file_upstreams(app="a b")).changed() == []


def test_last_applied_config_size_is_limited(tmp_path: Path) -> None:
    memory = LastAppliedStore.open(tmp_path)
    one, other = AppliedRecord(file_backends("a")), AppliedRecord(file_backends("b"))
    asyncio.run(memory.update({f"u{n}": one for n in range(UPSTREAMS_MAX)}))
    asyncio.run(memory.update({"u0": other, "new": one}))

    records = LastAppliedStore.open(tmp_path).records

    assert "u1" not in records  # The least recently seen upstream.
    assert (records["u0"], records["new"]) == (other, one)


# --- A crash at each step ---------------------------------------------------------------------


class PowerCutError(Exception):
    """The machine stops without any cleanup."""


class CutDisk(AtomicFileIo):
    """A disk that stops at step `last` and tears unsynced writes."""

    def __init__(self, last: int) -> None:
        self.left = last

    def _step(self) -> None:
        if self.left <= 0:
            raise PowerCutError
        self.left -= 1

    def write(self, path: Path, data: bytes) -> None:
        if self.left <= 1:
            path.write_bytes(data[: len(data) // 2])
        self._step()
        super().write(path, data)

    def sync(self, fd: int) -> None:
        self._step()
        super().sync(fd)

    def rename(self, source: Path, target: Path) -> None:
        self._step()
        super().rename(source, target)


async def live(data_dir: Path, disk: AtomicFileIo, files: Sequence[str], acknowledged: list[str]) -> None:
    """Start, then load each config in turn and set a weight through the API after each."""
    store = FileStore(data_dir, disk)
    memory = LastAppliedStore.open(data_dir, disk)
    for number, file in enumerate(files):
        by, at = BY, float(next(TIMES))
        outcome = await load(store, memory, file_upstreams(app=file))
        assert not outcome.skipped()
        acknowledged.append(f"file {number}")
        key, fields = "xy"[number % 2], BackendFields(weight=10 + number)
        write = PatchBackend(upstream="app", by=by, at=at, key=key, fields=fields)
        reply = await store.propose(write)
        assert reply.refusal is None
        acknowledged.append(f"{key}={10 + number}")


def life(data_dir: Path, disk: AtomicFileIo, files: Sequence[str], acknowledged: list[str]) -> bool:
    """Return whether the run finished. A power cut is not reported to the loop."""

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _loop, _context: None)
        await live(data_dir, disk, files, acknowledged)

    try:
        asyncio.run(main())
    except PowerCutError, AccordError:
        return False
    return True


FILES = ("x y a", "x y a=2 b", "x y a=3 c")


@pytest.mark.parametrize("then", ["x y a=3 c", "x y a=4 b=9"], ids=["same file", "edited since"])
def test_a_crash_at_any_step_is_harmless(tmp_path: Path, then: str) -> None:
    for step in itertools.count():
        data_dir = tmp_path / str(step)
        data_dir.mkdir()
        acknowledged: list[str] = []
        whole = life(data_dir, CutDisk(step), FILES, acknowledged)

        store, memory = FileStore(data_dir), LastAppliedStore.open(data_dir)
        assert not memory.warning
        known = store.registry
        acknowledged_files = sum(each.startswith("file") for each in acknowledged)
        assert known.revision >= len(acknowledged)  # Every acknowledged write is present.
        outcome = asyncio.run(load(store, memory, file_upstreams(app=then)))

        assert not outcome.skipped()
        assert not outcome.refused()
        backends = store.registry.upstreams["app"].backends
        weights = {key: each.weight for key, each in backends.items()}
        wanted = {each.key: each.weight for each in file_backends(then)}
        assert {key: weights[key] for key in wanted if key not in "xy"} == {
            key: weight for key, weight in wanted.items() if key not in "xy"
        }
        assert weights.keys() == wanted.keys()
        for each in (each for each in acknowledged if "=" in each):
            key, _, weight = each.partition("=")
            assert weights[key] >= int(weight), (step, acknowledged_files)  # No restart undid it.
        if whole:
            assert step > 20
            return
