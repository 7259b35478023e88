"""The `journal.Journal` contract, tested against each real server."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager
from itertools import count

import pytest

from harness.store_servers import SERVERS, Server
from lb.cluster.stores import zookeeper
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import EntriesCompacted, Journal, JournalEntry, StoreUnavailable
from lb.config.sections.schema import Cluster as ClusterConfig

WAIT_TIMEOUT_S = 60.0
NUMBERS = count(1)


@pytest.fixture(scope="module", params=["etcd", "redis", "zookeeper"])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = SERVERS[request.param](tmp_path_factory.mktemp("store"))
    with server.running():
        yield server


@asynccontextmanager
async def journals(server: Server, many: int = 1) -> AsyncIterator[list[Journal]]:
    """Open the given number of journals for one new cluster."""
    config = ClusterConfig(address="127.0.0.1:1", store=f"{server.url}/group-{next(NUMBERS)}")
    made = [create_journal(config) for _ in range(many)]
    try:
        for journal in made:
            await journal.open()
        yield made
    finally:
        for journal in made:
            await journal.close()


async def read(journal: Journal, start: int, wanted: int) -> list[JournalEntry]:
    """Read the given number of entries, and check their order."""
    found: list[JournalEntry] = []
    async with aclosing(journal.entries(start)) as pages:
        while len(found) < wanted:
            page: Sequence[JournalEntry] = await anext(pages)
            found += page if not found else [each for each in page if each != found[-1]]
    positions = [each.position for each in found]
    assert positions == sorted(set(positions))
    return found


async def test_entries_have_one_order_for_all(server: Server) -> None:
    async with journals(server, 3) as (a, b, c):
        assert await a.last_position() == 0
        live = asyncio.ensure_future(read(c, 0, 200))
        for number in range(100):
            await asyncio.gather(
                a.append(f"a{number}", b"a%d" % number), b.append(f"b{number}", b"\0\xff" * 9)
            )
        found = await read(a, 0, 200)
        assert found == await live
        assert [each.data for each in found if each.data[:1] == b"a"] == [
            b"a%d" % number for number in range(100)
        ]
        assert await b.last_position() == found[-1].position
        assert await read(b, found[150].position, 50) == found[150:]


async def test_large_entry_round_trips(server: Server) -> None:
    async with journals(server) as [journal]:
        data = bytes(range(256)) * (journal.entry_bytes_max // 256)
        await journal.append("one", data)
        await journal.append("two", b"")
        assert [each.data for each in await read(journal, 0, 2)] == [data, b""]


async def test_trimmed_or_missing_entries_are_reported_as_gone(server: Server) -> None:
    async with journals(server) as [journal]:
        for number in range(300):
            await journal.append(f"n{number}", b"x")
        found = await read(journal, 0, 300)
        await journal.trim(found[200].position)
        assert await read(journal, found[200].position, 100) == found[200:]
        assert await journal.last_position() == found[-1].position
        for start in (found[199].position, found[-1].position + 7):
            with pytest.raises(EntriesCompacted):
                await read(journal, start, 1)
        await journal.append("more", b"y")
        assert (await read(journal, found[-1].position, 2))[1].data == b"y"


async def test_snapshot_is_atomic_and_replaces_only_the_expected_one(server: Server) -> None:
    async with journals(server, 2) as (a, b):
        assert await a.snapshot() is None
        assert await a.save(b"first", 0, 0)
        assert not await b.save(b"also first", 0, 0)
        first = await b.snapshot()
        assert first is not None
        assert (first.position, first.data) == (0, b"first")
        data = bytes(range(256)) * 8_000
        assert await b.save(data, 7, first.version)
        assert not await a.save(b"late", 5, first.version)
        second = await a.snapshot()
        assert second is not None
        assert (second.position, second.data) == (7, data)


async def test_lost_server_is_reported_and_reconnected(server: Server) -> None:
    async with journals(server) as [journal]:
        await journal.append("one", b"1")
        live = asyncio.ensure_future(read(journal, 0, 2))
        await asyncio.to_thread(server.kill)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(zookeeper, "CALL_TIMEOUT_S", 0.5)  # It waits for a server.
            with pytest.raises(StoreUnavailable):
                await journal.last_position()
            with pytest.raises(StoreUnavailable):
                await journal.append("two", b"2")
        await asyncio.to_thread(server.start)
        while True:
            try:
                await journal.append("two", b"2")
                break
            except StoreUnavailable:
                await asyncio.sleep(0)
        try:
            found = await live
        except StoreUnavailable:  # The reader is responsible for retrying.
            found = await read(journal, 0, 2)
        assert [each.data for each in found][:2] == [b"1", b"2"]
