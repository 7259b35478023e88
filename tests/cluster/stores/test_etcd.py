"""Behaviour specific to etcd: passwords, certificates, compaction and quotas."""

import asyncio
import json
import urllib.request
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.stores.test_journals import read
from harness.store_servers import Etcd, Server
from lb.cluster.stores.etcd import EtcdJournal
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import Journal, StoreError, StoreFull, StoreUnavailable
from lb.config.sections.schema import Cluster as ClusterConfig

PASSWORD = "a-password-of-the-tests"


def ask(server: Server, path: str, **body: Any) -> dict[str, Any]:
    """Call etcd as an operator."""
    url = f"http://{server.address}/v3/{path}"
    with urllib.request.urlopen(url, json.dumps(body).encode(), 60) as response:
        return dict(json.loads(response.read()))


@asynccontextmanager
async def journal_at(server: Etcd, user: str = "", also: str = "", **more: Any) -> AsyncIterator[Journal]:
    """Create an unopened journal."""
    url = f"etcd://{user}{server.address}{also}"
    journal = create_journal(ClusterConfig(address="127.0.0.1:1", store=url, **more))
    try:
        yield journal
    finally:
        await journal.close()


@pytest.fixture
def etcd(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Etcd]:
    server = Etcd(tmp_path, *getattr(request, "param", ()))
    with server.running():
        yield server


async def test_expired_token_triggers_reauthentication(etcd: Etcd) -> None:
    first, end = (b64encode(key).decode() for key in (b"accord/", b"accord0"))
    keys = {"permType": "READWRITE", "key": first, "range_end": end}
    for user in ("root", "lb"):
        ask(etcd, "auth/user/add", name=user, password=PASSWORD)
        ask(etcd, "auth/role/add", name=user)
        ask(etcd, "auth/user/grant", user=user, role=user)
    ask(etcd, "auth/role/grant", name="lb", perm=keys)
    ask(etcd, "auth/enable")
    for user, password in (("", ""), ("lb@", "wrong")):
        async with journal_at(etcd, user, store_password=password) as stranger:
            with pytest.raises(StoreError, match="denied access"):
                await stranger.open()
    async with journal_at(etcd, "lb@", store_password=PASSWORD) as journal:
        await journal.open()
        await journal.append("one", b"1")
        await asyncio.to_thread(etcd.kill)  # It keeps tokens in memory only.
        await asyncio.to_thread(etcd.start)
        await journal.append("two", b"2")
        assert len(await read(journal, 0, 2)) == 2


async def test_authentication_can_be_enabled_and_disabled_under_a_running_member(etcd: Etcd) -> None:
    ask(etcd, "auth/user/add", name="root", password=PASSWORD)
    ask(etcd, "auth/role/add", name="root")
    ask(etcd, "auth/user/grant", user="root", role="root")
    async with journal_at(etcd, "root@", store_password=PASSWORD) as journal:
        assert isinstance(journal, EtcdJournal)
        await journal.open()
        live = asyncio.ensure_future(read(journal, 0, 3))
        await journal.append("before", b"1")
        ask(etcd, "auth/enable")
        await journal.append("during", b"2")
        await journal._call_with_failover("auth/disable", {})
        await journal.append("after", b"3")
        assert len(await live) == 3


def responding(status: int, text: str) -> RawTestServer:
    """Return a server that gives the same response to every request."""

    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=text)

    return RawTestServer(respond)


@pytest.mark.parametrize(
    ("status", "text", "hint", "maybe_applied"),
    [
        (400, "CommonName of client sending a request against gateway\n", "without a common name", False),
        (400, "Client sent an HTTP request to an HTTPS server.", "store_tls", False),
        (404, "404 page not found", "enable-grpc-gateway", False),
        (504, "<h1>Gateway Timeout</h1>", "proxy", True),
        (200, "[]", "client port", True),
    ],
)
async def test_a_response_that_is_not_from_the_json_api_is_quoted(
    status: int, text: str, hint: str, maybe_applied: bool, tmp_path: Path
) -> None:
    stopped = Etcd(tmp_path)
    async with responding(status, text) as other, journal_at(stopped, also=f",127.0.0.1:{other.port}") as one:
        with pytest.raises(StoreUnavailable) as caught:
            await one.open()

    assert caught.value.message.endswith(f"returned status {status}: {text.strip()}")
    assert hint in caught.value.hint
    assert caught.value.maybe_applied is maybe_applied


async def test_a_learner_is_skipped(etcd: Etcd) -> None:
    refusal = json.dumps({"code": 9, "message": "etcdserver: rpc not supported for learner"})
    async with responding(400, refusal) as learner:
        for user in ("", "lb@"):
            more = {"store_password": PASSWORD} if user else {}
            async with journal_at(etcd, user, f",127.0.0.1:{learner.port}", **more) as journal:
                assert isinstance(journal, EtcdJournal)
                journal._server_index = 1
                await journal.open()
                assert journal._server_index == 0


async def test_a_history_that_is_compacted_loses_nothing(etcd: Etcd) -> None:
    async with journal_at(etcd) as journal:
        await journal.open()
        await journal.append("one", b"1")
        live = asyncio.ensure_future(read(journal, 0, 40))
        for number in range(39):
            await journal.append(f"n{number}", b"x")
            newest = await journal.last_position()
            await asyncio.to_thread(ask, etcd, "kv/compaction", revision=newest, physical=True)
        assert len(await live) == len(await read(journal, 0, 40)) == 40


async def test_idle_cluster_sends_few_requests_while_other_clients_write(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other clients' later revisions are compacted, so a watch cannot start at the last entry."""
    post, watches = EtcdJournal._post, asyncio.Event()
    begun: list[str] = []

    def counted(self: EtcdJournal, path: str, *more: Any) -> Any:
        if path == "watch":
            begun.append(path)
            watches.set()
        return post(self, path, *more)

    monkeypatch.setattr(EtcdJournal, "_post", counted)
    async with journal_at(etcd) as journal:
        await journal.open()
        await journal.append("one", b"1")
        other = b64encode(b"other").decode()
        for _ in range(5):
            await asyncio.to_thread(ask, etcd, "kv/put", key=other, value=other)
        revision = await journal.last_position() + 5
        await asyncio.to_thread(ask, etcd, "kv/compaction", revision=revision, physical=True)
        reading = asyncio.ensure_future(read(journal, 0, 2))
        await watches.wait()
        for _ in range(500):
            await journal.last_position()
        await journal.append("two", b"2")
        await reading
        assert len(begun) <= 2


def free_space(server: Etcd) -> None:
    """Follow the hint in the error."""
    revision = ask(server, "kv/range", key=b64encode(b"x").decode())["header"]["revision"]
    ask(server, "kv/compaction", revision=revision, physical=True)
    ask(server, "maintenance/defragment")
    for alarm in ask(server, "maintenance/alarm", action="GET")["alarms"]:
        ask(server, "maintenance/alarm", action="DEACTIVATE", **alarm)


async def fill(journal: Journal) -> None:
    for number in range(20):
        await journal.append(f"n{number}", bytes(500_000))


@pytest.mark.parametrize("etcd", [("--quota-backend-bytes", "2000000")], indirect=True)
async def test_exceeded_quota_is_reported_until_space_is_freed(etcd: Etcd) -> None:
    async with journal_at(etcd) as journal:
        await journal.open()
        with pytest.raises(StoreFull, match="space exceeded") as caught:
            await fill(journal)
        assert "etcdctl alarm disarm" in caught.value.hint
        await journal.trim(await journal.last_position())  # Deleting is still allowed.
        await asyncio.to_thread(free_space, etcd)
        await journal.append("more", b"1")


@pytest.mark.parametrize("last_words", ["", "grpc: the client connection is closing"])
async def test_rejection_by_one_server_does_not_hide_an_unknown_outcome(last_words: str) -> None:
    writes = 0

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal writes
        with suppress(asyncio.IncompleteReadError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
                status, body = b"200 OK", b"{}"
                if b"/kv/range" not in head:
                    writes += 1
                    if writes == 1 and not last_words:
                        break
                    status = b"429 Too Many Requests"
                    body = b'{"code": 8, "message": "database space exceeded"}'
                    if writes == 1:
                        body = b'{"code": 1, "message": "%b"}' % last_words.encode()
                writer.write(b"HTTP/1.1 %b\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        host, port = server.sockets[0].getsockname()
        url = f"etcd://{host}:{port},{host}:{port}"
        journal = create_journal(ClusterConfig(address="127.0.0.1:1", store=url))
        try:
            await journal.open()
            with pytest.raises(StoreUnavailable) as caught:
                await journal.append("one", b"1")
            assert caught.value.maybe_applied
            with pytest.raises(StoreFull):
                await journal.append("two", b"2")
        finally:
            await journal.close()


async def test_snapshot_with_a_lost_response_counts_as_saved(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry on the next server finds the snapshot already replaced by the first attempt."""
    ask_one = EtcdJournal._call_current_server
    lost: list[str] = []

    async def lose_one(self: EtcdJournal, path: str, body: dict[str, Any]) -> dict[str, Any]:
        response = await ask_one(self, path, body)
        if path == "kv/txn" and not lost:
            lost.append(path)
            raise StoreUnavailable("no answer")
        return response

    monkeypatch.setattr(EtcdJournal, "_call_current_server", lose_one)
    async with journal_at(etcd, also=f",{etcd.address}") as journal:
        await journal.open()
        assert await journal.save(b"all", 7, 0)
        saved = await journal.snapshot()
        assert saved is not None
        assert (saved.data, saved.position) == (b"all", 7)
        assert not await journal.save(b"other", 8, 0)
        assert await journal.snapshot() == saved
