"""
Random histories of config files, deploys and drains, on the members of `test_file_histories`.

A team deploys, rolls back, drains and commits, while its pipeline applies the commits late and in
order. `Team` has its own idea of which addresses are retired or drained, and checks every member's traffic.
"""

from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest

from edits.test_file_histories import Cluster, CrashError, File, Member, address_of, parsed, quick_retries
from lb.edits.file_edits import FileUpstreams
from lb.model import State
from lb.registry.codec import decode_command, encode_command
from lb.registry.commands import (
    BackendFields,
    Command,
    PatchBackend,
    Reply,
    required_feature_level,
)
from lb.registry.deploys import AdvanceDeploy, DeploySettings, DeployStage, StartDeploy
from lb.registry.rollouts import EndRollout, ProposeRollout, VoteOnRollout
from lb.registry.state import Registry
from lb.registry.values import Actor, Rollout, RolloutState
from registry.harness import run

__all__ = ["quick_retries"]

HISTORIES = 60
STEPS = 30
LETTERS = {address_of(letter): letter for letter in "abcdefxyz"}
SUCCESS = (DeployStage.DRAINING, DeployStage.SUCCEEDED)
FAILURE = (DeployStage.SHIFTING, DeployStage.ROLLED_BACK)


def serving(registry: Registry, upstream: str) -> str:
    backends = registry.upstreams[upstream].backends.values()
    return "".join(sorted({LETTERS[each.address] for each in backends if each.is_active}))


class DeployMember(Member):
    """A member whose backends may differ from its file."""

    async def propose(self, command: Command) -> Reply:
        await self.read_barrier()
        assert required_feature_level(command) <= self.cluster.registry.feature_level
        registry, reply = run(self.cluster.registry, decode_command(encode_command(command)))
        self.cluster.commit(registry)
        if self.will_crash:
            raise CrashError
        return reply

    def note_load(self) -> None:
        """Do nothing, because `test_file_histories` checks which members are up to date."""

    @property
    def upstream(self) -> str:
        [name] = self.reloader.active.loaded.config.upstream
        return name

    def traffic(self) -> str:
        """Return the backends to which this member's workers send requests."""
        return serving(self.registry, self.upstream)


class DeployCluster(Cluster):
    """A cluster with the commands of an operator."""

    def __init__(self, names: str = "abc") -> None:
        super().__init__(names, DeployMember)

    def commit(self, registry: Registry) -> None:
        self.registry = registry
        for member in self.members:
            if member.is_running:
                member.on_change(member.registry)

    def serving(self, upstream: str = "app") -> str:
        return serving(self.registry, upstream)

    def command(self, kind: type[Command], **fields: Any) -> None:
        registry, reply = run(self.registry, kind(by=Actor(member="a"), at=next(self.clock), **fields))
        assert reply.refusal is None, reply.refusal
        self.commit(registry)

    def deploy(self, letters: str, stages: tuple[DeployStage, ...] = SUCCESS, upstream: str = "app") -> None:
        settings = DeploySettings(len(letters), tuple(map(address_of, letters)))
        self.command(StartDeploy, upstream=upstream, settings=settings)
        self.advance(stages, upstream)

    def advance(self, stages: tuple[DeployStage, ...], upstream: str = "app") -> None:
        for stage in stages:
            revision = self.registry.deploys[upstream].changed.revision
            self.command(AdvanceDeploy, upstream=upstream, term=0, revision=revision, to=stage)

    def drain(self, letter: str, upstream: str = "app") -> None:
        for key, backend in self.registry.upstreams[upstream].backends.items():
            if backend.address == address_of(letter):
                self.command(
                    PatchBackend, upstream=upstream, key=key, fields=BackendFields(state=State.DRAINING)
                )

    def offer(self, file: File, *, force: bool = False) -> Rollout:
        """Roll out `file`, and return the rollout after the vote."""
        self.command(ProposeRollout, name="lb.toml", config="#", voters=("a",), force=force)
        id_ = self.registry.revision
        declared = FileUpstreams.from_config(parsed(file).config)
        self.command(VoteOnRollout, rollout=id_, digest=declared.digest(), declared=declared)
        rollout = self.registry.rollout(id_)
        assert rollout is not None
        return rollout


@asynccontextmanager
async def playing(cluster: DeployCluster, seed: int) -> AsyncIterator[None]:
    """Name the seed of a history that fails, and stop the members at its end."""
    try:
        yield
    except AssertionError as error:
        error.add_note(f"seed {seed}")
        raise
    finally:
        for member in cluster.members:
            await member.stop()


class Team:
    """The operators of one site, their repository and their pipeline."""

    def __init__(self, rng: Random, names: str) -> None:
        self.rng, self.cluster = rng, DeployCluster(names)
        self.head = self.applied = File("ab", naming=rng.choice(["letter", "position", "none"]))
        self.commits: deque[File] = deque()  # Those that the pipeline has yet to apply.
        self.is_unapplied = False  # The cluster has refused the list of the commit in `applied`.
        self.deployed: set[str] = set()
        self.retired: set[str] = set()
        self.drained: set[str] = set()
        self.counts = Counter[str]()

    @property
    def serving(self) -> set[str]:
        return set(self.cluster.serving(self.applied.upstream))

    def deploy(self) -> None:
        before, succeeds = self.serving, self.rng.random() < 0.75
        free = sorted(set("abcdef") - before - self.drained)
        # Teams often return to the backends that their file lists.
        listed = [each for each in self.applied.backends if each in free]
        new = set(listed if listed and self.rng.random() < 0.5 else self.rng.sample(free, min(2, len(free))))
        if new:
            self.cluster.deploy("".join(sorted(new)), SUCCESS if succeeds else FAILURE, self.applied.upstream)
            self.deployed = self.serving
            self.retired = (self.retired | before | new) - self.deployed

    def drain(self) -> None:
        if len(self.serving) > 1:
            letter = self.rng.choice(sorted(self.serving))
            self.cluster.drain(letter, self.applied.upstream)
            self.drained.add(letter)

    def commit(self, **changes: Any) -> None:
        self.head = self.head._replace(**changes)
        self.commits.append(self.head)

    async def run_pipeline(self) -> None:
        previous, file = self.applied, self.commits.popleft()
        before, listed = self.cluster.serving(previous.upstream), set(file.backends)
        is_edit = self.is_unapplied or (file.backends, file.naming) != (previous.backends, previous.naming)
        if is_edit and self.deployed & set(before) <= listed and not listed & self.retired:
            self.retired.clear()
        for member in self.rng.sample(self.cluster.members, len(self.cluster.members)):
            await self._load(member, file)
        *_, reply = [await member.reload() for member in self.cluster.members]
        self.applied, self.is_unapplied = file, bool(reply["unapplied"])
        if self.is_unapplied:
            assert self.cluster.serving(file.upstream) == before, "a list that is not applied had an effect"
            self.counts.update(each["reason"] for each in reply["unapplied"])
        entries = self.cluster.registry.upstreams[file.upstream].backends.values()
        self.drained &= {LETTERS[each.address] for each in entries}  # A removal ends a drain.

    async def _load(self, member: Member, file: File) -> None:
        assert isinstance(member, DeployMember)
        member.file = file
        match self.rng.choice(["reload", "reload", "start", "no quorum", "crash"]):
            case "reload":
                await member.reload()
            case "start":
                await member.start()
            case "no quorum":
                member.isolated_at = member.registry
                await member.reload()
                self.check(member)
                await member.reconnect()
            case _:
                await member.crash_in_reload()
                await member.start()
        self.check(member)

    def check(self, member: DeployMember) -> None:
        traffic = set(member.traffic())
        assert traffic
        assert not traffic & self.retired, "a retired address gets traffic"
        assert not traffic & self.drained, "a drained address gets traffic"

    async def play(self) -> None:
        await self.cluster.start(self.head)
        for _ in range(STEPS):
            match self.rng.choice(["deploy", "deploy", "export", "export", "drain", "name", "run", "run"]):
                case "deploy":
                    self.deploy()
                case "drain":
                    self.drain()
                case "export":
                    self.commit(backends="".join(sorted(self.serving | self.drained)))
                case "name":
                    self.commit(naming=self.rng.choice(["letter", "position", "none"]))
                case "run" if self.commits:
                    await self.run_pipeline()
        while self.commits:
            await self.run_pipeline()

    async def revert(self) -> None:
        """Catch up with a last deploy, and return to the list before it."""
        old = self.serving
        self.cluster.deploy("xy", upstream=self.applied.upstream)
        for backends in ("xy", "".join(sorted(old))):
            for member in self.cluster.members:
                await member.reload(self.applied._replace(backends=backends, naming="none"))
            assert self.cluster.serving(self.applied.upstream) == backends


@pytest.mark.heavy
@pytest.mark.parametrize("members", ["a", "abc"])
async def test_no_late_commit_returns_traffic_to_a_retired_or_drained_address(members: str) -> None:
    counts = Counter[str]()
    for seed in range(HISTORIES):
        team = Team(Random(seed), members)
        async with playing(team.cluster, seed):
            await team.play()
            await team.revert()
        counts += team.counts

    assert counts["retired"] > HISTORIES / 2


async def returned_to_the_file(names: str = "abc") -> DeployCluster:
    """Return a cluster that has deployed `cd`, and then the backends in its file again."""
    cluster = DeployCluster(names)
    await cluster.start(File("ab"))
    cluster.deploy("cd")
    cluster.deploy("ab")
    return cluster


@pytest.mark.parametrize("members", ["a", "abc"])
async def test_a_late_commit_is_skipped_and_names_the_address_the_deploy_and_the_override(
    members: str,
) -> None:
    cluster = await returned_to_the_file(members)
    a, deploy = cluster.members[0], cluster.registry.deploys["app"]

    replies = [await a.reload(File("cd"), dry_run=True), await a.reload(), await a.reload(force=True)]

    assert [each["skipped"] for each in replies] == [["app"], ["app"], []]
    for reply in replies:
        [unapplied] = reply["unapplied"]
        assert (unapplied["reason"], reply["refused"], reply["warnings"]) == ("retired", [], [])
        assert f"{address_of('c')}, which deploy {deploy.id} of app retired" in unapplied["detail"]
        assert "start those backends first, because `lb reload --reapply`" in unapplied["hint"]
    assert cluster.serving() == "ab"
    assert not (await a.reload(reapply=True))["unapplied"]
    assert cluster.serving() == "cd"


@pytest.mark.parametrize("event", ["new member", "serial", "rollback", "reapply", "restore"])
async def test_a_file_that_only_happens_to_have_the_deployed_backends_has_not_caught_up(event: str) -> None:
    cluster = await returned_to_the_file()
    a, b, _ = cluster.members
    match event:
        case "new member":
            b.disk.files.clear()
            await b.start()
        case "serial":
            await a.reload(File("ab", 2))
        case "rollback":
            await a.reload(File("cd"))
            await a.reload(undo=True)
        case "reapply":
            await a.reload(reapply=True)
        case _:
            backup = cluster.registry
            await a.reload(File("abe"))
            cluster.restore(backup)
            await a.reload(File("ab"))

    assert (await a.reload(File("cd", 3)))["skipped"] == ["app"]
    assert cluster.serving() == "ab"


async def test_a_corrected_file_has_caught_up_but_a_member_that_missed_it_has_not() -> None:
    cluster = await returned_to_the_file()
    a, b, c = cluster.members
    await b.reload(File("cd"))
    await a.reload(File("cd"))
    await a.reload(File("ab"))

    await b.reload()
    await c.reload(File("cd"))
    assert cluster.serving() == "ab"

    await a.reload(File("cd"))
    assert cluster.serving() == "cd"


async def test_a_skipped_commit_applies_once_its_backends_are_deployed_again() -> None:
    cluster = await returned_to_the_file()
    await cluster.members[0].reload(File("cd"))
    cluster.deploy("cd")

    assert not (await cluster.members[0].reload())["unapplied"]


async def test_the_retry_of_a_refused_commit_is_not_a_correction() -> None:
    cluster = DeployCluster()
    a, b, _ = await cluster.start(File("a"))
    cluster.deploy("c")
    cluster.deploy("d")
    for member in (a, b):
        await member.reload(File("c"))
    cluster.deploy("ac")
    await a.reload()
    await b.reloader.record_matching_lists(["app"])  # As it does after a start.
    await b.reload()

    await a.reload()
    await a.reload(File("d"))

    assert cluster.serving() == "c"


async def test_a_commit_that_arrives_during_its_deploy_has_caught_up() -> None:
    cluster = DeployCluster()
    a, _, _ = await cluster.start(File("ab"))
    cluster.deploy("cd", (DeployStage.SHIFTING,))
    await a.reload(File("cd"))
    cluster.advance(SUCCESS)

    await a.reload(File("ab"))

    assert cluster.serving() == "ab"


async def test_an_edit_of_a_version_that_was_rolled_back_keeps_the_old_one_and_says_what_to_commit() -> None:
    cluster = DeployCluster()
    a, _, _ = await cluster.start(File("ab"))
    cluster.deploy("cd", (DeployStage.SHIFTING,))
    await a.reload(File("cd"))
    cluster.advance((DeployStage.ROLLED_BACK,))

    warning, drained = (await a.reload(File("cde")))["warnings"]

    assert cluster.serving() == "abe"
    assert "`lb upstream export app`" in warning
    assert "sends no traffic to c, d" in drained
    assert not (await a.reload(File("ab")))["warnings"]
    assert cluster.serving() == "ab"


async def test_the_rollback_of_a_reload_returns_a_retired_address_drained() -> None:
    cluster = DeployCluster()
    a, _, _ = await cluster.start(File("ab"))
    cluster.deploy("cd")
    await a.reload(File("b"))

    await a.reload(undo=True)

    assert cluster.serving() == "cd"
    assert cluster.registry.upstreams["app"].backends["a"].state is State.DRAINING


@pytest.mark.parametrize("members", ["a", "abc"])
@pytest.mark.parametrize("next_commit", [File("cd", 2), File("ce")])
async def test_a_rollback_does_not_apply_a_list_that_was_refused(members: str, next_commit: File) -> None:
    cluster = await returned_to_the_file(members)
    a = cluster.members[0]
    await a.reload(File("cd"))
    await a.reload(next_commit)

    reply = await a.reload(undo=True)

    assert [each["reason"] for each in reply["unapplied"]] == ["retired"]
    assert cluster.serving() == "ab"


async def test_a_rollout_with_a_retired_address_is_refused_whole_unless_it_is_forced() -> None:
    cluster = await returned_to_the_file()
    before = cluster.registry.upstreams

    rollout = cluster.offer(File("cd"))
    assert (rollout.state, cluster.registry.upstreams) == (RolloutState.ABORTED, before)
    assert address_of("c") in rollout.reason
    assert "`lb rollout apply --force`" in rollout.reason

    cluster.offer(File("cd"), force=True)
    assert cluster.serving() == "cd"


async def test_the_rollback_of_a_rollout_that_had_caught_up_restores_the_retired_addresses() -> None:
    cluster = await returned_to_the_file()
    cluster.command(EndRollout, rollout=cluster.offer(File("abe")).id, action="rollback")

    assert cluster.offer(File("cd")).state is RolloutState.ABORTED


async def test_reapplying_a_file_after_a_restore_replaces_the_backups_deployed_backends() -> None:
    cluster = DeployCluster()
    a, _, _ = await cluster.start(File("ab"))
    cluster.deploy("c")
    backup = cluster.registry
    await a.reload(File("c"))
    await a.reload(File("e"))
    cluster.restore(backup)

    assert not (await a.reload(reapply=True))["warnings"]

    assert cluster.serving() == "e"


async def test_an_upstream_gets_nothing_from_a_removed_one_with_the_same_address() -> None:
    cluster = DeployCluster()
    a, _, _ = await cluster.start(File("ab"))
    cluster.deploy("cd")

    await a.reload(File("a", upstream="blog"))

    assert (cluster.serving("blog"), cluster.serving("app")) == ("a", "cd")
