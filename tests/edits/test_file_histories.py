"""
Random histories of config files on three members, with the real reloader, records and registry.

A member can miss a version, get one without a reload, lose its quorum, crash or be replaced. Operators
roll back, reapply, roll out and restore. The test counts the changes of the list itself, so its idea of
which member is behind does not depend on the versions that the code compares.
`test_late_commits.py` adds deploys and drains to these histories.
"""

import itertools
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

import pytest

from harness.registries import new_registry
from lb.admin import api_types as api
from lb.cluster.log.registry_store import NoQuorum, OnChange, RefusedError
from lb.cluster.transport.rpc import Replies
from lb.config.load import LoadedConfig
from lb.config.sections.schema import Config
from lb.config.source.rollout import AppliedRollout, StoredRollout
from lb.config.source.written import WrittenConfig
from lb.control.reload import reloader
from lb.control.reload.active_config import ActiveConfig
from lb.control.reload.last_applied import LastAppliedStore
from lb.edits.file_edits import FileUpstreams
from lb.registry.codec import decode_command, encode_command
from lb.registry.commands import ApplyFile, Command, Reply, Restore
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import Actor, DeclaredBackends
from lb.storage.atomic_file import AtomicFileIo
from registry.harness import json_round_trip
from registry.test_rollouts import play

HISTORIES = 40
LISTS = ("ab", "cd", "abc", "ae", "ef")  # Each letter is a backend.


class File(NamedTuple):
    backends: str
    serial: int | None = None
    upstream: str = "app"
    naming: Literal["letter", "position", "none"] = "letter"  # What the backends are named after.


def address_of(letter: str) -> str:
    return f"10.0.0.{ord(letter)}:80"


@cache
def parsed(file: File, *, is_standalone: bool = False) -> LoadedConfig:
    backends = [
        {"address": address_of(letter)}
        | {"letter": {"name": letter}, "position": {"name": f"web{position}"}, "none": {}}[file.naming]
        for position, letter in enumerate(file.backends)
    ]
    settings: dict[str, Any] = {"upstream": {file.upstream: {"backends": backends}}, "serial": file.serial}
    if not is_standalone:
        settings["cluster"] = {"address": "127.0.0.1:7001", "join": ["127.0.0.1:7002"]}
    return LoadedConfig(Config.model_validate(settings), (), repr(file), ())


async def do_nothing(*_: object) -> Any:
    return ()


# These stand in for the supervisor, the resolver and the workers, which do not affect the registry.
PROCESSES: Any = SimpleNamespace(
    bind_listeners=do_nothing,
    check_listeners=do_nothing,
    unbind=lambda _: None,
    temporarily_resolve=nullcontext,
    wait_first_lookups=do_nothing,
    dry_run=lambda: None,
    publish=lambda: SimpleNamespace(number=1, revision=1),
    wait_acked=do_nothing,
)


class MemoryDisk(AtomicFileIo):
    def __init__(self) -> None:
        self.files: dict[Path, bytes] = {}

    def replace(self, path: Path, data: bytes) -> None:
        self.files[path] = data

    def read(self, path: Path) -> bytes | None:
        return self.files.get(path)


class CrashError(Exception):
    """The controller dies after the commit, before it records the outcome."""


class Cluster:
    """The committed registry, and the number of times that its list has changed."""

    def __init__(self, names: str = "abc", member_type: type[Member] | None = None) -> None:
        self.registry = new_registry()
        self.backends, self.serial, self.changes = "", 0, 0
        self.clock = itertools.count(1_000.0)
        self.members = [(member_type or Member)(self, name) for name in names]
        self.reasons = Counter[str]()

    async def start(self, file: File) -> list[Member]:
        for member in self.members:
            member.file = file
            await member.start()
        return self.members

    def commit(self, registry: Registry) -> None:
        applied = registry.applied_list("app")
        assert applied is not None
        backends = "".join(sorted(registry.upstreams["app"].backends))
        assert backends == "".join(sorted(applied.declared))
        self.changes += backends != self.backends
        self.registry, self.backends, self.serial = registry, backends, applied.serial
        for member in self.members:
            if member.is_running:
                member.on_change(member.registry)

    def restore(self, backup: Registry) -> None:
        command = Restore(content=json_round_trip(to_dict(backup)), by=Actor(), at=next(self.clock))
        registry, reply = apply(self.registry, command)
        assert reply.refusal is None
        self.commit(registry)

    async def roll_out(self, backends: str, ending: str) -> None:
        """Activate a rollout on all members, and end it with `rollback` or `detach`."""
        await self.recover()
        loaded = replace(
            parsed(File(backends), is_standalone=len(self.members) == 1),
            digest="rollout",
            rollout=AppliedRollout(1, "new.toml", ""),
            written=WrittenConfig({}, {}, StoredRollout(1, "new.toml", ""), {}),
        )
        declared = DeclaredBackends(FileUpstreams.from_config(loaded.config).upstreams)
        self.commit(play(self.registry, "offer a b c", declared))
        for member in self.members:
            assert not member.reloader.backend_differences().unapplied
            await member.reloader.apply_rollout(loaded)
        self.commit(play(self.registry, ending))
        for member in self.members:
            if ending == "rollback":
                await member.reload()
            await member.reloader.detach_rollout()

    async def recover(self) -> None:
        for member in self.members:
            await member.reconnect()
            if not member.is_running:
                await member.start()

    def check_reports(self) -> None:
        for member in self.members:
            if member.is_running and member.isolated_at is None:
                unapplied = member.reloader.backend_differences().unapplied
                named = {key for each in unapplied for key in each["only_in_file"] + each["only_in_cluster"]}
                assert named == set(member.running.backends) ^ set(self.backends)
                self.reasons.update(each["reason"] for each in unapplied)


class Member:
    """A member, which is also its reloader's `RegistryStore`."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.file = File("ab")
        self.disk = MemoryDisk()
        self.is_running = self.will_crash = self.has_pending_load = False
        self.isolated_at: Registry | None = None  # Its registry while it has no quorum.
        self.changes_seen = -1  # `Cluster.changes` when it last loaded the cluster's list.

    @property
    def registry(self) -> Registry:
        return self.isolated_at or self.cluster.registry

    @property
    def running(self) -> File:
        config = self.reloader.active.loaded.config
        return File("".join(each.key for each in config.upstream["app"].backends or ()), config.serial)

    def subscribe(self, on_change: OnChange) -> None:
        self.on_change = on_change

    async def read_barrier(self) -> None:
        if self.isolated_at is not None:
            raise NoQuorum("no leader is known")

    async def query_members(self) -> Any:
        return Replies({}, {})

    async def propose(self, command: Command) -> Reply:
        await self.read_barrier()
        cluster, before = self.cluster, self.cluster.backends
        may_change = not before or not isinstance(command, ApplyFile) or self._wins_comparison()
        registry, reply = apply(cluster.registry, decode_command(encode_command(command)))
        cluster.commit(registry)
        assert cluster.backends in (before, self.running.backends), "the list mixes two files"
        assert may_change or cluster.backends == before, "a member that is behind has changed the list"
        self.note_load()
        if self.will_crash:
            raise CrashError
        return reply

    def _wins_comparison(self) -> bool:
        cluster, serial = self.cluster, self.running.serial
        if len(cluster.members) == 1:
            return True
        if serial is None or serial == cluster.serial or self.reloader.active.rolled_back_digest:
            return self.changes_seen == cluster.changes
        return serial > cluster.serial

    def note_load(self) -> None:
        self.has_pending_load = self.isolated_at is not None
        active = self.reloader.active
        is_rollout = active.loaded.digest == "rollout" and not active.rolled_back_digest
        if self.running.backends == self.cluster.backends and not is_rollout:
            self.changes_seen = self.cluster.changes

    async def parse(self) -> LoadedConfig:
        return parsed(self.file, is_standalone=len(self.cluster.members) == 1)

    async def start(self, resumed: ActiveConfig | None = None) -> None:
        await self.stop()
        deps = reloader.ReloaderDeps(
            parse=self.parse,
            prepare=do_nothing,
            activate=lambda _: None,
            supervisor=PROCESSES,
            store=self,
            memory=LastAppliedStore.open("data", self.disk),
            publisher=PROCESSES,
            resolver=PROCESSES,
            wall=partial(next, self.cluster.clock),
            query_members=self.query_members,
            read_barrier=self.read_barrier,
            member=self.name,
        )
        active = resumed or ActiveConfig(await self.parse(), 1, "lb.toml", deps.wall())
        self.reloader: reloader.Reloader = reloader.Reloader(deps, active)
        self.is_running = True
        await self.reloader.start(is_resumed=resumed is not None)
        await self._wait_for_retries()
        if resumed is None:
            self.note_load()

    async def stop(self) -> None:
        if self.is_running:
            await self.reloader.close()
        self.is_running = False

    async def reload(self, file: File | None = None, **options: Any) -> api.Reload:
        self.file = file or self.file
        reply = await self.reloader.reload(Actor(member=self.name), **options)
        if not options.get("dry_run"):
            self.note_load()
        return reply

    async def crash_in_reload(self) -> None:
        self.will_crash = True
        with suppress(CrashError):
            await self.reload()
        self.will_crash = False
        await self.stop()

    async def reconnect(self) -> None:
        self.isolated_at = None
        self.on_change(self.registry)
        await self._wait_for_retries()
        if self.is_running and self.has_pending_load:
            self.note_load()

    async def _wait_for_retries(self) -> None:
        if self.isolated_at is None and self.reloader._retry_task is not None:
            await self.reloader._retry_task


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reloader, "PENDING_RETRY_S", 0.002)


async def have_accident(member: Member, rng: Random) -> None:
    before = member.reloader.active
    events = "stop start replace isolate reconnect reload upgrade crash rollback reapply"
    match rng.choice(events.split()) if member.is_running else "start":
        case "stop":
            await member.stop()
        case "start":
            await member.start()
        case "replace":
            member.disk, member.changes_seen = MemoryDisk(), -1
            await member.start()
        case "isolate":
            member.isolated_at = member.registry
        case "reconnect":
            await member.reconnect()
        case "upgrade":
            await member.start(before)
        case "crash":
            await member.crash_in_reload()
            await member.start(rng.choice([None, before, member.reloader.active]))
        case event:
            with suppress(RefusedError):  # There may be no reload to roll back.
                await member.reload(undo=event == "rollback", reapply=event == "reapply")


async def run_history(rng: Random, serial_steps: tuple[int, ...]) -> Counter[str]:
    cluster, file = Cluster(), File("ab", 10 if serial_steps else None)
    members = await cluster.start(file)
    backups = []
    for _ in range(6):
        backups.append(cluster.registry)
        file = File(rng.choice(LISTS), file.serial and file.serial + rng.choice(serial_steps))
        for member in rng.sample(members, 3):
            if rng.random() < 0.8:
                member.file = file
            if member.is_running and rng.random() < 0.7:
                await member.reload()
            if rng.random() < 0.6:
                await have_accident(member, rng)
            cluster.check_reports()
        if rng.random() < 0.1:
            cluster.restore(rng.choice(backups))
        if rng.random() < 0.1:
            await cluster.roll_out(rng.choice(LISTS), rng.choice(["rollback", "detach"]))
        cluster.check_reports()

    # Whatever has happened, loading the cluster's list lets a member make the next edit.
    await cluster.recover()
    for member, edited in zip(members, "xyz", strict=True):
        await member.reload(File(cluster.backends))
        await member.reload(File(edited))
        assert cluster.backends == edited
    return cluster.reasons


@pytest.mark.parametrize("serial_steps", [(), (1,), (1, 0, -1)], ids=["no serial", "rising", "careless"])
async def test_no_history_lets_a_member_that_is_behind_change_mix_or_hide_a_list(
    serial_steps: tuple[int, ...],
) -> None:
    reasons = Counter[str]()
    for seed in range(HISTORIES):
        try:
            reasons += await run_history(Random(seed), serial_steps)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise

    assert reasons["lower-serial" if serial_steps else "outdated"] > HISTORIES


async def test_only_the_reload_of_a_new_edit_counts_as_skipped() -> None:
    a, _, c = await Cluster().start(File("ab"))
    await a.reload(File("bc"))

    replies = [await c.reload(File("cd"), dry_run=True), await c.reload(), await c.reload()]

    assert [each["skipped"] for each in replies] == [["app"], ["app"], []]
    for reply in replies:
        [unapplied] = reply["unapplied"]
        assert (unapplied["reason"], reply["changed"], reply["warnings"]) == ("outdated", [], [])
        assert "the config file of member a" in unapplied["detail"]
    assert not c.reloader.backend_differences().changed_at_runtime


async def test_pending_and_refused_edits_are_reported() -> None:
    a, _, _ = await Cluster().start(File("ab"))
    a.isolated_at = a.registry

    assert (await a.reload(File("")))["unapplied"][0]["reason"] == "pending"
    await a.reconnect()
    assert a.reloader.backend_differences().unapplied[0]["reason"] == "refused"


@pytest.mark.parametrize(("is_upgrade", "expected"), [(False, "cd"), (True, "ab")])
async def test_a_start_brings_a_member_up_to_date_but_an_upgrade_does_not(
    is_upgrade: bool, expected: str
) -> None:
    cluster = Cluster()
    a, _, c = await cluster.start(File("ab"))
    c.isolated_at = c.registry
    await a.reload(File("cd"))
    await a.reload(File("ab"))

    await c.start(c.reloader.active if is_upgrade else None)
    await c.reconnect()
    await c.reload(File("cd"))

    assert cluster.backends == expected


async def test_a_controller_that_resumes_the_previous_config_reverts_nothing() -> None:
    cluster = Cluster()
    a, b, _ = await cluster.start(File("ab"))
    previous = b.reloader.active
    await a.reload(File("cd"))
    await b.reload(File("cd"))

    await b.start(previous)

    assert cluster.backends == "cd"


@pytest.mark.parametrize(
    ("serials", "expected"), [((None, None, None), "ab"), ((1, 2, 1), "cd"), ((1, 2, 3), "ab")]
)
async def test_an_old_file_reverts_the_cluster_unless_it_has_a_lower_serial(
    serials: tuple[int | None, ...], expected: str
) -> None:
    cluster = Cluster()
    await cluster.start(File("ab", serials[0]))

    for file in (File("cd", serials[1]), File("ab", serials[2])):
        for member in cluster.members:
            await member.reload(file)

    assert cluster.backends == expected


async def test_reapply_lets_an_outdated_file_replace_the_clusters_list() -> None:
    cluster = Cluster()
    a, b, _ = await cluster.start(File("ab"))
    await a.reload(File("cd"))
    await b.reload()
    assert cluster.backends == "cd"

    await b.reload(reapply=True)

    assert cluster.backends == "ab"


async def test_rollback_overrides_the_serial_and_reapply_resets_it() -> None:
    cluster = Cluster()
    a, b, _ = await cluster.start(File("ab", 1))
    await a.reload(File("cd", 9))

    await a.reload(undo=True)
    assert (await b.reload(File("cd", 9)))["skipped"] == ["app"]  # The faulty file arrives late.
    assert (cluster.backends, cluster.serial) == ("ab", 9)

    await a.reload(File("ef", 2), reapply=True)
    await b.reload()
    assert (cluster.backends, cluster.serial) == ("ef", 2)


async def test_the_list_of_a_detached_rollout_must_be_loaded_before_it_is_edited() -> None:
    cluster = Cluster()
    a, _, _ = await cluster.start(File("ab"))
    await cluster.roll_out("cd", "detach")
    await a.start(a.reloader.active)

    assert "a rollout" in (await a.reload())["unapplied"][0]["detail"]
    assert (await a.reload(File("ef")))["skipped"] == ["app"]
    await a.reload(File("cd"))
    await a.reload(File("ef"))
    assert cluster.backends == "ef"


@pytest.mark.parametrize("ending", ["rollback", "detach"])
async def test_the_end_of_a_rollout_does_not_apply_an_outdated_file(ending: str) -> None:
    cluster = Cluster()
    a, _, c = await cluster.start(File("ab"))
    c.file = File("cd")
    await a.reload(File("ef"))

    await cluster.roll_out("ef", ending)
    await c.start()
    assert cluster.backends == "ef"

    await a.reload(File("ae"))  # The rollout did not change the list, so this member is still up to date.
    assert cluster.backends == "ae"


async def test_a_single_instance_never_finds_its_file_outdated() -> None:
    cluster = Cluster("a")
    [a] = await cluster.start(File("ab", 5))
    backup = cluster.registry
    await a.reload(File("cd", 4))
    assert cluster.backends == "cd"

    cluster.restore(backup)
    reply = await a.reload()
    assert (cluster.backends, reply["unapplied"]) == ("ab", [])
    assert "a backup" in reply["warnings"][0]
    assert a.reloader.backend_differences().changed_at_runtime == ("app",)

    a.disk, a.file = MemoryDisk(), File("ef")
    await a.start()
    assert cluster.backends == "ef"


async def test_a_reload_after_a_restore_blames_the_restore_and_not_the_file() -> None:
    cluster = Cluster()
    a, _, _ = await cluster.start(File("ab"))
    backup = cluster.registry
    await a.reload(File("cd"))
    cluster.restore(backup)

    [unapplied] = (await a.reload())["unapplied"]

    assert unapplied["reason"] == "restored"
    assert "outdated" not in unapplied["detail"]
    assert unapplied["hint"].startswith("to return to this file's backends, run `lb reload --reapply`")


async def test_a_revert_applies_although_the_member_starts_with_an_older_registry() -> None:
    cluster = Cluster()
    a, _, _ = await cluster.start(File("ab"))
    last_good = a.registry
    await a.reload(File("cd"))

    a.file, a.isolated_at = File("ab"), last_good
    await a.start()
    await a.reconnect()

    assert cluster.backends == "ab"


@pytest.mark.parametrize("absence", ["no reload", "stopped", "skipped edit", "higher serial"])
async def test_a_rollback_does_not_return_to_a_members_older_list(absence: str) -> None:
    cluster = Cluster()
    a, _, c = await cluster.start(File("ab"))
    if absence == "stopped":
        c.isolated_at = c.registry
        await c.stop()
    await a.reload(File("cd"))
    if absence == "skipped edit":
        await c.reload(File("ae"))
    if absence != "higher serial":
        await a.reload(File("ef"))
    if absence == "stopped":
        await c.start()
        await c.reconnect()
    await c.reload(File("ef", 2))

    assert (await c.reload(undo=True, dry_run=True))["skipped"] == ["app"]
    assert (await c.reload(undo=True))["skipped"] == ["app"]
    await c.start(c.reloader.active)
    assert cluster.backends == "ef"


async def test_a_member_that_has_only_caught_up_says_so_and_can_roll_back() -> None:
    cluster = Cluster()
    a, b, _ = await cluster.start(File("ab"))

    replies = [await each.reload(File("cd")) for each in (a, b, b)]
    await b.reload(undo=True)

    assert [each["caught_up"] for each in replies] == [[], ["app"], []]
    assert cluster.backends == "ab"


async def test_a_refused_edit_can_be_reset_to_until_it_is_outdated() -> None:
    a, b, _ = await Cluster().start(File("ab"))
    assert (await b.reload(File("")))["refused"]
    async with b.reloader.hold_backend_list("app", dry_run=True) as listed:
        assert listed == ()

    await a.reload(File("cd"))

    with pytest.raises(RefusedError, match="may be outdated"):
        await b.reloader.hold_backend_list("app", dry_run=True).__aenter__()
