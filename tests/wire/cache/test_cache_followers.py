"""Clients read a body while it is written, and a failed fill costs them neither a byte nor their download."""

import errno
import gc
import os
import re
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from harness.wire.cache import MediaScript, age_cache, ask, body, disconnect, install_builtin, purge
from harness.wire.plugin import install
from harness.wire.proxy import DEADLINE_S, Connection, Origin, Proxy, read_all, response, until
from http2.harness import connect
from lb.http.caching.fetch_allowance import DEBT_BYTES_MAX
from lb.model import Buffer, Drain, Endpoint, Upstream
from lb.proxy.cache import claims, disk_fill, fill_reader
from lb.proxy.cache.coalescing import WAIT_S_MAX
from lb.support.gc_control import gc_paused
from wire.cache.test_cache_disk import MIB, disk_of, empty_page_cache, fill, get, is_cached, on_disk
from wire.cache.test_cache_disk import patient as patient  # noqa: PLC0414  # A fixture.
from wire.cache.test_cache_ignore import explain
from wire.cache.test_cache_shared import await_waiters
from wire.cache.test_cache_slow_readers import stall

SIZE = 3 * MIB
HELD_AT = MIB  # The first response stops about here until it is released.
WAITING_HOOK = """
    async def on_response(self, req, res):
        await asyncio.sleep(0.05)
"""


class HeldMedia(MediaScript):
    """Holds back the rest of its first full response. It then sends that rest, unless `is_cut` is set."""

    def __init__(self) -> None:
        super().__init__(SIZE)
        self.release = threading.Event()
        self.is_held = self.is_cut = self.ignores_ranges = False
        self.range_bytes_max = SIZE

    def __call__(self, connection: Connection, number: int) -> None:
        with suppress(ConnectionError):
            while (request := connection.request()) is not None:
                self.requests.append(request)
                wanted = re.sub(rb"bytes=(\d+)-(\d+)", self._shorten_range, request)
                reply = self._respond(wanted.replace(b"Range", b"X") if self.ignores_ranges else wanted)
                if request.startswith(b"HEAD"):
                    reply = reply.removesuffix(body(reply))
                elif not self.is_held:
                    self.is_held = True
                    connection.send(reply[:HELD_AT])
                    self.release.wait(DEADLINE_S)
                    reply = reply[HELD_AT:]
                    if self.is_cut:
                        return
                connection.send(reply)

    def _shorten_range(self, found: re.Match[bytes]) -> bytes:
        return b"bytes=%b-%d" % (found[1], min(int(found[2]), int(found[1]) + self.range_bytes_max - 1))

    @property
    def gets(self) -> int:
        return sum(each.startswith(b"GET") for each in self.requests)

    def cut(self) -> None:
        self.is_cut = True
        self.release.set()

    def replace(self) -> None:
        self.content, self.etag = self.content[::-1], b'"2"'


@pytest.fixture(autouse=True)
def no_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy test machine is not a stalled fill or a dead worker."""
    monkeypatch.setattr(fill_reader, "STALL_S_MAX", 60.0)
    monkeypatch.setattr(claims, "CLAIM_S", 60.0)
    monkeypatch.setattr(disk_fill, "AWAITED_FILL_S_MAX", 600.0)


@contextmanager
def held_fill(path: Path, media: HeldMedia, **cache: Any) -> Iterator[tuple[Proxy, Proxy, ExitStack]]:
    with on_disk(path, media, narrow=True, **cache) as (one, other):
        with ExitStack() as stack:
            stack.callback(media.release.set)
            yield one, other, stack
        until(lambda: not disk_of(one)._growing and not disk_of(other)._growing, "the release of the fill")


def write_to_full_disk(*_: object) -> int:
    raise OSError(errno.ENOSPC, "No space left on device")


def start_fill(proxy: Proxy, stack: ExitStack) -> socket.socket:
    """Start the fill with a client that does not read, and wait until the held part is in the file."""
    sock = stall(proxy, stack, "/")
    files = disk_of(proxy)._growing
    until(lambda: proxy.call(lambda: any(each.written > HELD_AT - 500 for each in files.values())))
    return sock


@pytest.mark.core
@pytest.mark.parametrize("first_client", ["stalls", "leaves"])
def test_all_workers_follow_one_fill_that_outlives_its_client(tmp_path: Path, first_client: str) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        first = start_fill(one, stack)
        followers = [stall(each, stack, "/") for each in (one, other, other)]
        assert explain(other, "GET /")["result"] == "collapsed"
        assert not is_cached(other)
        if first_client == "leaves":
            disconnect(first)
        media.release.set()
        for reply in map(read_all, followers):
            assert b"; fwd=miss; collapsed" in reply[:500]
            assert body(reply) == media.content
        if first_client == "stalls":
            assert body(read_all(first)) == media.content
        until(lambda: is_cached(other))
        assert media.gets == 1


def test_http2_client_follows_through_a_plugin(tmp_path: Path) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack), ThreadPoolExecutor(1) as pool:
        install_builtin(other, "compress", {})
        start_fill(one, stack)
        with connect(other) as client:
            client.authority = b"a"
            reply = pool.submit(client.ask, b"/")
            until(lambda: disk_of(other)._growing)
            media.release.set()
            assert (reply.result().body, media.gets) == (media.content, 1)


@pytest.mark.parametrize("disk_fills_up", [False, True])
@pytest.mark.parametrize("stage", ["waiting plugin", "buffer"])
def test_clients_behind_other_filters_get_the_whole_body_and_leave_no_garbage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stage: str, disk_fills_up: bool
) -> None:
    def leftovers() -> list[str]:
        names = {"Follower", "FirstClient", "FillReader", "_Resumption", "GrowingFile"}
        return [type(each).__name__ for each in gc.get_objects() if type(each).__name__ in names]

    media = HeldMedia()
    gc.collect()
    with gc_paused(), held_fill(tmp_path, media) as (one, other, stack):
        for proxy in (one, other):
            if stage == "buffer":
                proxy.install(replace(proxy._plans, upstreams=(Upstream("app", buffer=Buffer(0, 200_000)),)))
            else:
                install(proxy, {"one": WAITING_HOOK})
        readers = [start_fill(one, stack), stall(one, stack, "/"), stall(other, stack, "/")]
        if disk_fills_up:
            monkeypatch.setattr(os, "pwrite", write_to_full_disk)
        media.release.set()
        assert [body(read_all(each)) == media.content for each in readers] == [True] * 3
        assert media.gets == (3 if disk_fills_up else 1)
        until(lambda: not leftovers(), lambda: f"the release of {leftovers()}")


def test_range_follows_only_where_the_fill_has_been(tmp_path: Path) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        for proxy in (one, other):
            for start, is_followed in ((5, True), (2 * MIB, False)):
                reply = ask(proxy, "/", f"Range: bytes={start}-{start + 9}")
                assert (body(reply), b"; collapsed" in reply) == (media.content[start:][:10], is_followed)
        assert media.full_fetches == 1


@pytest.mark.parametrize("first_range", ["", "Range: bytes=0-\r\n"])
def test_range_waits_for_a_fill_only_if_the_backend_has_ranges(tmp_path: Path, first_range: str) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        request = "GET / HTTP/1.0\r\nHost: a\r\n%s\r\n"
        stack.enter_context(one.connect_slowly()).sendall((request % first_range).encode())
        until(lambda: explain(other, "GET /")["detail"].startswith("the request reads"))
        seeker = stack.enter_context(other.connect())
        seeker.sendall((request % "Range: bytes=1-\r\n").encode())
        seeker.recv(1, socket.MSG_PEEK)
        media.release.set()
        reply = read_all(seeker)
        assert (body(reply), b"; collapsed" in reply[:500]) == (media.content[1:], bool(first_range))


@pytest.mark.parametrize("field", ['If-Match: "2"', "Authorization: NTLM abc"])
def test_request_that_the_fill_cannot_serve_goes_to_the_backend(tmp_path: Path, field: str) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        media.replace()
        assert body(ask(other, "/", field, "Range: bytes=0-9")) == media.content[:10]


@pytest.mark.parametrize("ignores_ranges", [False, True])
@pytest.mark.parametrize("fault", ["is cut", "stalls"])
def test_followers_continue_from_the_backend(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, ignores_ranges: bool
) -> None:
    media = HeldMedia()
    media.ignores_ranges = ignores_ranges
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        followers = [stall(each, stack, "/") for each in (one, other)]
        if fault == "is cut":
            media.cut()
        else:
            monkeypatch.setattr(fill_reader, "STALL_S_MAX", 0.1)
        assert [body(read_all(each)) == media.content for each in followers] == [True, True]
        assert [b'If-Range: "1"' in each for each in media.requests] == [False, True, True]


@pytest.mark.parametrize("ignores_ranges", [False, True])
def test_follower_is_cut_rather_than_given_another_version(tmp_path: Path, ignores_ranges: bool) -> None:
    media = HeldMedia()
    media.ignores_ranges, old = ignores_ranges, media.content
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        follower = stall(other, stack, "/")
        media.replace()
        media.cut()
        received = body(read_all(follower))
        assert len(received) <= HELD_AT
        assert old.startswith(received)


def test_follower_asks_for_the_encoding_of_the_fill(tmp_path: Path) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        follower = stack.enter_context(other.connect_slowly())
        follower.sendall(b"GET / HTTP/1.0\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n")
        follower.recv(1, socket.MSG_PEEK)
        media.cut()
        assert body(read_all(follower)) == media.content
        assert [b"gzip" in each for each in media.requests] == [False, False]


def test_slow_follower_leaves_the_rest_in_the_buffer_and_frees_its_backend(tmp_path: Path) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        other.install(replace(other._plans, upstreams=(Upstream("app", buffer=Buffer(0, SIZE)),)))
        start_fill(one, stack)
        follower = stall(other, stack, "/")
        media.cut()
        received = b""
        while len(received) <= HELD_AT + 1000:  # The file has less.
            received += follower.recv(65536)
        until(lambda: not disk_of(other).resumptions, "the end of the request for the rest")
        assert (body(received + read_all(follower)) == media.content, media.gets) == (True, 2)


@pytest.mark.slow
def test_nobody_follows_a_fill_whose_pace_a_client_sets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first client may not cause a fetch that runs ahead of it, but it still fills the cache."""
    monkeypatch.setattr(disk_fill, "CLIENT_BYTES_PER_S_MIN", 0)
    media = MediaScript(SIZE)
    with on_disk(tmp_path, media, narrow=True) as (one, other), ExitStack() as stack:
        one.server.config.cache.background.allowance.spend("127.0.0.1", 100 * DEBT_BYTES_MAX)
        first = stall(one, stack, "/")
        until(lambda: explain(other, "GET /")["result"] != "miss")
        followers = [stall(each, stack, "/") for each in (one, other)]

        assert [body(read_all(each)) == media.content for each in followers] == [True, True]
        assert explain(other, "GET /")["result"] == "pass"
        assert body(read_all(first)) == media.content
        until(lambda: is_cached(other))


class SignedMedia(HeldMedia):
    """Rejects a request whose Authorization header does not repeat its range, as S3 does with a signature."""

    def _respond(self, request: bytes) -> bytes:
        signed = re.search(rb"Authorization: Signed (\S+)", request)
        if signed and b"\nRange: %b\r" % signed[1] not in request:
            return response(b"wrong signature", status=b"403 Forbidden")
        return super()._respond(request).replace(b"\r\nETag", b"\r\nAccept-Ranges: bytes\r\nETag", 1)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_follower_with_a_signed_range_repeats_its_own_request(tmp_path: Path, is_replaced: bool) -> None:
    media = SignedMedia()
    wanted = media.content[100:]
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        follower = stack.enter_context(other.connect_slowly())
        follower.sendall(
            b"GET / HTTP/1.0\r\nHost: a\r\nRange: bytes=100-\r\nAuthorization: Signed bytes=100-\r\n\r\n"
        )
        follower.recv(1, socket.MSG_PEEK)
        if is_replaced:
            media.replace()
        media.cut()
        reply = read_all(follower)
        assert b"; collapsed" in reply[:500]
        assert wanted.startswith(body(reply))
        assert (len(body(reply)) == len(wanted)) is not is_replaced


@pytest.mark.parametrize("stale", [0.0, 9000.0])
def test_fill_that_has_expired_is_followed_only_while_it_may_be_stale(tmp_path: Path, stale: float) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media, stale=stale) as (one, other, stack):
        start_fill(one, stack)
        one.call(lambda: age_cache(one))
        late = stall(other, stack, "/")
        media.release.set()
        assert (body(read_all(late)) == media.content, media.gets) == (True, 1 if stale else 2)


def test_follower_continues_from_a_backend_that_shortens_ranges(tmp_path: Path) -> None:
    media = HeldMedia()
    media.range_bytes_max = 256 * 1024
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        follower = stall(other, stack, "/")
        media.cut()
        assert body(read_all(follower)) == media.content


def test_follower_finds_the_only_backend_that_has_its_version(tmp_path: Path) -> None:
    media, copy = HeldMedia(), MediaScript(SIZE)
    copy.etag = b'"2"'
    with held_fill(tmp_path, media) as (one, other, stack):
        start_fill(one, stack)
        address = stack.enter_context(Origin(copy)).address
        plans = replace(other._plans, upstreams=(Upstream("app", balance="round_robin"),))
        other.install(plans, [*other._endpoints, *(Endpoint(f"copy-{n}", address) for n in range(15))])
        followers = [stall(other, stack, "/") for _ in range(3)]
        media.cut()
        assert [body(read_all(each)) == media.content for each in followers] == [True] * 3
        assert copy.requests


def test_drain_timeout_moves_a_follower_to_another_backend(tmp_path: Path) -> None:
    media, copy = HeldMedia(), MediaScript(SIZE)
    with held_fill(tmp_path, media) as (one, other, stack):
        other.install(replace(other._plans, upstreams=(Upstream("app", drain=Drain(timeout=0.1)),)))
        start_fill(one, stack)
        follower = stall(other, stack, "/")
        media.cut()
        received = b""
        while len(received) <= HELD_AT + 1000:  # The file has less.
            received += follower.recv(65536)
        address = stack.enter_context(Origin(copy)).address
        [drained] = other.server.config.upstreams["app"].endpoints_named([other._endpoints[0].key])
        other.install(None, [Endpoint(address, address)])
        until(lambda: not drained.active_requests, "the end of the drain")
        assert body(received + read_all(follower)) == media.content
        assert len(copy.requests) == 1


def test_follower_returns_to_a_stalled_fill_if_the_backend_has_another_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    media = HeldMedia()
    old = media.content
    with held_fill(tmp_path, media) as (one, other, stack), ThreadPoolExecutor(1) as pool:
        start_fill(one, stack)
        monkeypatch.setattr(fill_reader, "STALL_S_MAX", 0.1)
        media.replace()
        reply = pool.submit(get, other)
        until(lambda: media.gets > 2)
        media.release.set()
        assert body(reply.result()) == old


def test_purge_ends_no_download_but_later_clients_get_the_new_version(tmp_path: Path) -> None:
    media = HeldMedia()
    old = media.content
    with held_fill(tmp_path, media) as (one, other, stack):
        readers = [start_fill(one, stack), stall(other, stack, "/")]
        media.replace()
        at = monotonic()
        for proxy in (one, other):
            purge(proxy, at, route="shop")
        assert body(get(other)) == media.content
        media.release.set()
        assert {body(read_all(each)) for each in readers} == {old}
        assert body(get(other)) == media.content


def test_failed_fill_leaves_the_stale_response(tmp_path: Path) -> None:
    media = HeldMedia()
    old, media.is_held = media.content, True
    with held_fill(tmp_path, media, stale_if_error=9000.0) as (one, other, stack):
        fill(one)
        one.call(lambda: age_cache(one))
        media.replace()
        media.is_held = False
        start_fill(one, stack)
        media.cut()
        until(lambda: not disk_of(one).writers.used)
        media.status = b"503 Service Unavailable"
        assert body(get(other)) == old


def test_first_client_needs_no_second_request_if_the_disk_fills_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        first = start_fill(one, stack)
        follower = stall(other, stack, "/")
        monkeypatch.setattr(os, "pwrite", write_to_full_disk)
        media.release.set()
        old = media.content
        assert body(read_all(follower)) == old
        media.replace()
        assert (body(read_all(first)), media.gets) == (old, 2)


def test_clients_continue_from_the_backend_if_the_file_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    media = HeldMedia()
    with held_fill(tmp_path, media) as (one, other, stack):
        readers = [start_fill(one, stack), stall(other, stack, "/")]
        media.release.set()
        until(lambda: is_cached(one))
        empty_page_cache(monkeypatch)
        monkeypatch.setattr(os, "pread", broken)
        assert {body(read_all(each)) for each in readers} == {media.content}


@pytest.mark.parametrize("client", ["stalls", "leaves"])
def test_client_that_reads_nothing_causes_only_bounded_fetches(tmp_path: Path, client: str) -> None:
    with on_disk(tmp_path, MediaScript(SIZE), narrow=True) as (one, _), ExitStack() as stack:
        one.server.config.cache.background.allowance.spend("127.0.0.1", DEBT_BYTES_MAX - 1)
        for path in ("/allowed", "/refused"):
            sock = stall(one, stack, path)
            if client == "leaves":
                disconnect(sock)
            until(lambda: not disk_of(one).writers.used)
        assert (is_cached(one, "/allowed"), is_cached(one, "/refused")) == (True, False)


@pytest.mark.parametrize("fault", ["", "stops", "is too slow"])
def test_without_a_strong_validator_clients_wait_while_the_file_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    media = HeldMedia()
    media.etag = b'W/"1"'
    with held_fill(tmp_path, media) as (one, other, _), ThreadPoolExecutor(3) as pool:
        replies = [pool.submit(get, one)]
        until(lambda: disk_of(one).writers.used)
        replies.append(pool.submit(get, other))
        await_waiters(other, 1)
        # The seek returns only once the fill has lasted for `LONG_FILL_S`.
        began = monotonic()
        assert body(ask(other, "/", "Range: bytes=5-9")) == media.content[5:10]
        assert monotonic() - began < 10 * disk_fill.LONG_FILL_S
        replies.append(pool.submit(get, one))
        await_waiters(one, 1)
        if fault == "stops":
            monkeypatch.setattr(fill_reader, "STALL_S_MAX", 0.1)
        elif fault:  # A third of the body has taken at least `LONG_FILL_S`.
            monkeypatch.setattr(disk_fill, "AWAITED_FILL_S_MAX", 2 * disk_fill.LONG_FILL_S)
        if fault:
            until(lambda: replies[1].done() and replies[2].done())
            assert monotonic() - began < WAIT_S_MAX - 1
        media.release.set()
        assert {body(each.result()) for each in replies} == {media.content}
        assert media.full_fetches == (3 if fault else 1)
