"""A restore in batches completes after any interruption, and never overwrites what followed it."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from harness.admin_api import MemoryStore
from harness.waiting import async_until
from lb.cluster.log.registry_store import NoQuorum, UnknownOutcome
from lb.cluster.operations import host_restorer
from lb.cluster.operations.host_restorer import PENDING_RESTORE_FILE, HostRestorer
from lb.registry.commands import Command, Reply, Restore
from lb.registry.host_commands import PutHosts, RemoveHosts, RestoreHosts
from lb.registry.hosts import Host, HostTable
from lb.registry.restore import split_restore
from lb.registry.serialize import to_dict
from registry.harness import BY


def names(prefix: str, count: int) -> HostTable:
    return HostTable().with_edits({f"{prefix}{each}.example": Host("s", "", 1) for each in range(count)})


OLD, SAVED = names("old", 50), names("saved", 2_100)


class InterruptedStore(MemoryStore):
    """Fails after `writes_left` writes. With `commits_anyway`, the first write that fails is applied."""

    def __init__(self, writes_left: int, *, commits_anyway: bool = False) -> None:
        super().__init__()
        self.registry = replace(self.registry, hosts=OLD)
        self.writes_left = writes_left + 1  # A restore starts with a write that has no effect.
        self._commits_anyway = commits_anyway

    async def propose(self, command: Command) -> Reply:
        self.writes_left -= 1
        if self.writes_left >= 0:
            return await super().propose(command)
        if self.writes_left < -1:
            raise NoQuorum("there is no quorum")
        if self._commits_anyway:
            await super().propose(command)
        raise UnknownOutcome("the leader was lost")

    def split(self, hosts: HostTable, key: str = "k") -> tuple[Restore, list[RestoreHosts]]:
        content = to_dict(replace(self.registry, hosts=hosts))
        return split_restore(Restore(content=content, by=BY, at=100.0, idempotency_key=key), hosts)


async def interrupt(store: InterruptedStore, directory: Path) -> HostRestorer:
    restorer = HostRestorer(store, directory)
    with pytest.raises(UnknownOutcome):
        await restorer.restore(*store.split(SAVED))
    store.writes_left = 100
    return restorer


async def resume(restorer: HostRestorer, directory: Path) -> None:
    task = asyncio.create_task(restorer.run())
    await async_until(lambda: not (directory / PENDING_RESTORE_FILE).exists())
    task.cancel()


@pytest.mark.parametrize("commits_anyway", [False, True])
@pytest.mark.parametrize("writes", range(4))
async def test_restart_leaves_all_names_or_none(tmp_path: Path, writes: int, commits_anyway: bool) -> None:
    store = InterruptedStore(writes, commits_anyway=commits_anyway)
    await interrupt(store, tmp_path)

    await resume(HostRestorer(store, tmp_path), tmp_path)

    assert store.registry.hosts == (SAVED if writes or commits_anyway else OLD)


async def test_restore_resumes_when_the_quorum_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_restorer, "RETRY_DELAY_S", 0.001)
    store = InterruptedStore(2)
    restorer = HostRestorer(store, tmp_path)
    task = asyncio.create_task(restorer.run())
    with pytest.raises(UnknownOutcome):
        await restorer.restore(*store.split(SAVED))
    await async_until(lambda: store.writes_left < -3)

    store.writes_left = 100

    await async_until(lambda: store.registry.hosts == SAVED)
    task.cancel()


async def test_names_that_are_added_during_the_interruption_stay(tmp_path: Path) -> None:
    store = InterruptedStore(1)
    restorer, added = await interrupt(store, tmp_path), names("new", 30)
    await store.propose(PutHosts(site="s", names=tuple(added), by=BY, at=99.0))  # Its clock is slow.

    await resume(restorer, tmp_path)

    assert set(store.registry.hosts) == {*SAVED, *added}


async def test_names_that_are_removed_or_moved_during_the_interruption_stay_so(tmp_path: Path) -> None:
    store = InterruptedStore(1)
    store.registry = replace(store.registry, hosts=OLD.with_edits(SAVED))
    _, (first, *_, last) = store.split(SAVED)
    moved, removed = first.saved[0].name, tuple(each.name for each in (first.saved[1], *last.saved))
    assert set(last.names_in_range(OLD)), "the batch that loses all its names must still remove others"
    restorer = await interrupt(store, tmp_path)
    await store.propose(RemoveHosts(site="s", names=removed, by=BY, at=200.0))
    await store.propose(PutHosts(site="t", names=(moved,), force=True, by=BY, at=200.0))

    await resume(restorer, tmp_path)

    assert store.registry.hosts == SAVED.with_edits({moved: Host("t", "", 1), **dict.fromkeys(removed)})


@pytest.mark.parametrize("count", [10, 1_100])
async def test_later_restore_through_another_member_wins(tmp_path: Path, count: int) -> None:
    store, later = InterruptedStore(2), names("later", count)
    restorer = await interrupt(store, tmp_path)
    first, batches = store.split(later, "another")
    for command in (first, *batches):
        await store.propose(command)

    await resume(restorer, tmp_path)

    assert store.registry.hosts == later
