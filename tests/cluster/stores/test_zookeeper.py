"""Behaviour specific to ZooKeeper: sequence number exhaustion and kazoo's threads."""

import asyncio
import errno
import socket
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from kazoo import exceptions as zk

from cluster.stores.test_journals import journals, read
from harness.daemons.daemon import until
from harness.store_servers import ZooKeeper
from lb.cluster.stores import zookeeper
from lb.cluster.stores.journal import StoreError, StoreUnavailable
from lb.config.sections.store import parse_store_url

MANY = 400  # More requests than kazoo queues before it blocks.


async def test_entries_stay_ordered_when_sequence_numbers_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zookeeper, "EPOCH_ENTRIES", 10)
    server = ZooKeeper(tmp_path)

    with server.running():
        async with journals(server, 2) as (a, b):
            for number in range(20):
                await a.append(f"a{number}", b"%d" % number)
            first = await a.last_position()
            assert await b.save(b"state", first, 0)
            assert await a.last_position() == first
            for number in range(20, 30):
                await a.append(f"a{number}", b"%d" % number)
            found = await read(b, first, 11)
            assert [each.data for each in found] == [b"%d" % number for number in range(19, 30)]
            assert await b.last_position() == found[-1].position > first + 10
            await b.trim(found[5].position)
            assert await read(a, found[5].position, 6) == found[5:]


async def test_missing_snapshot_chunk_is_an_error(tmp_path: Path) -> None:
    server = ZooKeeper(tmp_path)

    with server.running():
        async with journals(server, 1) as (journal,):
            assert isinstance(journal, zookeeper.ZooKeeperJournal)
            await journal.append("one", b"1")
            assert await journal.save(b"state", await journal.last_position(), 0)
            (chunk,) = await journal._call("get_children", f"{journal._root}/snapshots")
            await journal._call("delete", f"{journal._root}/snapshots/{chunk}")
            with pytest.raises(StoreError, match="snapshot in ZooKeeper are missing"):
                await journal.snapshot()


def test_transaction_reports_its_real_error() -> None:
    """Regression: a permission error was reported as `RolledBackError`."""
    results = [zk.RolledBackError(), zk.NoAuthError(), zk.RuntimeInconsistency()]
    assert zookeeper._transaction_error(results) is results[1]
    assert zookeeper._transaction_error(results[:1]) is results[0]


async def test_long_wait_for_an_entry_leaves_one_watch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zookeeper, "WATCH_TIMEOUT_S", 0.0)
    server = ZooKeeper(tmp_path)

    with server.running():
        async with journals(server, 1) as (journal,):
            assert isinstance(journal, zookeeper.ZooKeeperJournal)
            await journal.append("one", b"1")
            reading = asyncio.ensure_future(read(journal, 0, 2))
            for _ in range(100):
                await journal.last_position()
            assert sum(map(len, journal._client._data_watchers.values())) <= 1
            await journal.append("two", b"2")
            assert len(await reading) == 2


async def test_long_server_outage_blocks_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = ZooKeeper(tmp_path)
    with server.running():
        async with journals(server) as [journal]:
            await journal.append("one", b"1")
            server.kill()
            with monkeypatch.context() as impatient:
                impatient.setattr(zookeeper, "CALL_TIMEOUT_S", 0.0)
                for _ in range(MANY):
                    with pytest.raises(StoreUnavailable):
                        await journal.last_position()
            await asyncio.to_thread(server.start)
            assert await journal.last_position() == 1


async def test_client_reconnects_after_name_lookups_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A lookup without a free descriptor fails differently from other errors."""
    server = ZooKeeper(tmp_path)
    asked = []

    def fail(*words: Any) -> Any:
        asked.append(words)
        raise OSError(errno.EMFILE, "Too many open files")

    with server.running():
        async with journals(server) as [journal]:
            with monkeypatch.context() as full:
                full.setattr(socket, "getaddrinfo", fail)
                server.kill()
                await asyncio.to_thread(until, lambda: len(asked) > 1, "it was tried again")
            await asyncio.to_thread(server.start)
            await journal.append("one", b"1")


async def test_close_does_not_wait_for_an_unresponsive_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zookeeper, "CALL_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        place = parse_store_url(f"zookeeper://127.0.0.1:{mute.getsockname()[1]}")
        journal = zookeeper.ZooKeeperJournal(place, "", None)
        with pytest.raises(StoreUnavailable):
            await journal.open()
        began = monotonic()
        await journal.close()
        assert monotonic() - began < zookeeper.SESSION_TIMEOUT_S / 2
