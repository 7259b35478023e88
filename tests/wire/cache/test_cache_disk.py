"""Large bodies are cached on disk, and no fault of the disk costs a response."""

import errno
import os
import shutil
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from harness.wire.cache import (
    MINUTE,
    ROUTE,
    MediaScript,
    age_cache,
    ask,
    await_background,
    body,
    body_files,
    disconnect,
    install_builtin,
    purge,
)
from harness.wire.proxy import Connection, Proxy, read_all, response, until
from http2.harness import connect
from lb.http.caching.fetch_allowance import DEBT_BYTES_MAX
from lb.model import CacheDisk, RouteCache
from lb.proxy.cache import background_fetch
from lb.proxy.cache import disk as disk_module
from wire.cache.test_cache_shared import two_workers
from wire.cache.test_cache_slow_readers import stall

MIB = 1024**2
LARGE = MIB + 300_000  # It is written while it arrives.
MEDIUM = 200_000  # It is recorded in memory first.


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy test machine is not a slow disk."""
    monkeypatch.setattr(disk_module, "DISK_WAIT_S_MAX", 30.0)


@contextmanager
def on_disk(
    path: Path, script: Any, size: int = 64 * MIB, *, narrow: bool = False, **cache: Any
) -> Iterator[tuple[Proxy, Proxy]]:
    disk = CacheDisk(size, str(path / "a-1"), str(path / "ledger"))
    route = replace(ROUTE, cache=RouteCache(**cache))
    with two_workers(script, route, disk=disk, narrow=narrow) as (one, other, _):
        yield one, other
        until(lambda: not disk_of(one)._held and not disk_of(other)._held, "the release of all files")


def get(proxy: Proxy, path: str = "/") -> bytes:
    return proxy.talk(f"GET {path} HTTP/1.0\r\nHost: a\r\n\r\n".encode())


def get_as_neighbour(proxy: Proxy, path: str, lines: str = "") -> bytes:
    with socket.create_connection(("127.0.0.1", proxy.port), 30, ("127.0.0.2", 0)) as sock:
        sock.sendall(f"GET {path} HTTP/1.0\r\nHost: a\r\n{lines}\r\n".encode())
        return read_all(sock)


def is_cached(proxy: Proxy, path: str = "/") -> bool:
    return b"; hit;" in ask(proxy, path, method="HEAD")


def fill(proxy: Proxy, path: str = "/") -> None:
    until(lambda: b"; hit;" in get(proxy, path), "a hit")


def disk_of(proxy: Proxy) -> disk_module.DiskCache:
    disk = proxy.server.config.cache.disk
    assert disk is not None
    return disk


def empty_page_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail each read that may not wait, on builds of Python with and without RWF_NOWAIT."""

    def would_block(*_: object) -> int:
        raise BlockingIOError

    monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)
    monkeypatch.setattr(os, "preadv", would_block)


@pytest.mark.core
@pytest.mark.parametrize("size", [MEDIUM, LARGE])
@pytest.mark.parametrize("path", ["/length", "/chunked"])
def test_all_workers_serve_a_body_and_its_ranges_from_one_file(tmp_path: Path, size: int, path: str) -> None:
    media = MediaScript(size)
    with on_disk(tmp_path, media) as (one, other):
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(lambda _: body(get(one, path)), range(4))) == {media.content}
        until(lambda: is_cached(other, path))
        media.requests.clear()
        for fields, status, content in [
            ((), b"200", media.content),
            (("Range: bytes=5-9",), b"206", media.content[5:10]),
            (("Range: bytes=70000-", 'If-Range: "1"'), b"206", media.content[70_000:]),
            (("Range: bytes=5-9", 'If-Range: "0"'), b"200", media.content),
            ((f"Range: bytes={size}-",), b"416", b""),
            (('If-None-Match: "1"',), b"304", b""),
        ]:
            reply = ask(other, path, *fields)
            assert (reply[9:12], body(reply)) == (status, content)
        assert not media.requests
        [file] = body_files(tmp_path)
        assert file.read_bytes() == media.content
        assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)


def test_http2_clients_fill_and_read_the_cache_through_a_plugin(tmp_path: Path) -> None:
    media = MediaScript(3 * MIB)
    with on_disk(tmp_path, media) as (one, _):
        install_builtin(one, "compress", {})
        with connect(one) as client:
            assert [client.ask(b"/").body for _ in range(3)] == [media.content] * 3
        assert len(media.requests) < 3


@pytest.mark.parametrize("path", ["/private", "/too-large", "/chunked-too-large"])
def test_uncacheable_body_leaves_no_file(tmp_path: Path, path: str) -> None:
    media = MediaScript(2 * MIB)
    with on_disk(tmp_path, media, 64 * MIB if path == "/private" else 6 * MIB) as (one, _):
        assert body(get(one, path)) == media.content
        assert b"; detail=" in get(one, path)[:500]
        until(lambda: not body_files(tmp_path))


@pytest.mark.parametrize(
    ("size", "body_max", "limit"),
    [
        (0, None, "1 MiB, the default of route.shop.cache.body_max"),
        (8 * MIB, None, "2 MiB, a quarter of cache.disk, which is the default of route.shop.cache.body_max"),
        (8 * MIB, 1000, "1000 bytes, the value of route.shop.cache.body_max"),
        (2 * MIB, 9 * MIB, "2 MiB, the most that cache.disk allows"),
    ],
)
def test_reason_names_the_size_limit_and_its_source(
    tmp_path: Path, size: int, body_max: int | None, limit: str
) -> None:
    (tmp_path / "ledger").touch()
    with on_disk(tmp_path, MediaScript(3 * MIB), size, body_max=body_max) as (one, _):
        for fields in (["Range: bytes=0-0"], ["Range: bytes=0-0"], []):
            assert f'detail="the response body exceeds {limit}"'.encode() in ask(one, "/", *fields)[:500]


def test_chunked_body_evicts_only_once_it_is_known_to_fit(tmp_path: Path) -> None:
    media = MediaScript(LARGE)
    with on_disk(tmp_path, media, 6 * MIB, body_max=3 * MIB) as (one, _):
        for number in range(4):
            fill(one, f"/{number}")
        until(lambda: not disk_of(one).files.locks)
        files, media.content = body_files(tmp_path), bytes(4 * MIB)
        for number in range(3):
            assert body(get(one, f"/chunked?{number}")) == media.content
        assert b"exceeds 3 MiB" in get(one, "/chunked?0")[:500]
        until(lambda: not disk_of(one).writers.used)
        assert body_files(tmp_path) == files
        media.content = bytes(3 * MIB)
        for _attempt in range(2):
            get(one, "/chunked")
            until(lambda: not disk_of(one).writers.used)
        assert is_cached(one, "/chunked")


@pytest.mark.parametrize("field", ["Range: bytes=0-0", 'If-None-Match: "1"'])
def test_key_of_an_uncoalesced_partial_response_expires(tmp_path: Path, field: str) -> None:
    with on_disk(tmp_path, MediaScript(100)) as (one, _):
        assert ask(one, "/", field, "Accept: text/event-stream")[9:12] in (b"206", b"304")
        store = one.server.config.cache.store
        one.call(lambda: store.expire_empty_slots(float("inf")))
        assert not store.slots


def test_hit_reads_its_file_about_twice_without_rwf_nowait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    media, pread = MediaScript(3 * MIB), os.pread
    sizes: list[int] = []

    def counted(fd: int, size: int, offset: int) -> bytes:
        sizes.append(size)
        return pread(fd, size, offset)

    with on_disk(tmp_path, media) as (one, _):
        fill(one)
        until(lambda: not disk_of(one)._open)
        empty_page_cache(monkeypatch)
        monkeypatch.setattr(os, "pread", counted)
        assert body(get(one)) == media.content
        assert 1 <= sum(sizes) / len(media.content) < 2.5


def test_closing_a_worker_closes_the_file_of_a_running_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite

    def write_after_close(fd: int, data: bytes, offset: int) -> int:
        if len(data) == MEDIUM:
            until(lambda: disk.write_threads._closed, "the end of the worker")
        return pwrite(fd, data, offset)

    with on_disk(tmp_path, MediaScript(MEDIUM)) as (one, _):
        disk = disk_of(one)
        monkeypatch.setattr(os, "pwrite", write_after_close)
        get(one)
        until(lambda: disk.writers.used and disk.files.locks, "the start of the write")

    assert not disk.files.locks


def test_truncated_response_is_not_stored(tmp_path: Path) -> None:
    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(response(bytes(LARGE), MINUTE)[:-1])

    with on_disk(tmp_path, script) as (one, _):
        assert len(body(get(one))) < LARGE
        until(lambda: not disk_of(one).writers.used and not body_files(tmp_path))
        assert not is_cached(one)


@pytest.mark.parametrize("how", ["304", "background 304", "503"])
def test_expired_body_is_served_from_its_file(tmp_path: Path, how: str) -> None:
    media = MediaScript(LARGE)
    stale = 7200.0 if "background" in how else 0.0
    with on_disk(tmp_path, media, stale=stale, stale_if_error=9000.0) as (one, other):
        fill(one)
        files = body_files(tmp_path)
        one.call(lambda: age_cache(one))
        if how == "503":
            media.status = b"503 Service Unavailable"
        assert body(ask(other, "/", "Range: bytes=9-")) == media.content[9:]
        await_background(other)
        assert b"If-None-Match" in media.requests[-1]
        assert body(get(other)) == media.content
        assert body_files(tmp_path) == files


@pytest.mark.parametrize("how", ["purged", "replaced"])
def test_reader_keeps_its_version_and_the_file_goes_afterwards(tmp_path: Path, how: str) -> None:
    media = MediaScript(LARGE)
    with on_disk(tmp_path, media, narrow=True) as (one, _), ExitStack() as stack:
        fill(one)
        old, [file], reader = media.content, body_files(tmp_path), stall(one, stack, "/")
        media.content, media.etag = old[::-1], b'"2"'
        if how == "purged":
            purge(one, route="shop")
        else:
            one.call(lambda: age_cache(one))
        assert body(ask(one, "/", "Range: bytes=0-99")) == media.content[:100]
        assert body(get(one)) == media.content
        assert body(read_all(reader)) == old
        until(lambda: not file.exists())


def test_file_goes_when_the_ring_evicts_its_entry(tmp_path: Path) -> None:
    media = MediaScript(MEDIUM)
    with on_disk(tmp_path, media) as (one, _):
        fill(one)
        ring = one.server.config.cache.store.ring
        assert ring is not None
        one.call(lambda: [ring.append(os.urandom(16), b"", bytes(60_000)) for _ in range(300)])
        until(lambda: not body_files(tmp_path))


def test_responses_pass_through_while_readers_hold_all_the_room(tmp_path: Path) -> None:
    media = MediaScript(LARGE)
    with (
        on_disk(tmp_path, media, 3 * MIB, narrow=True, body_max=2 * MIB) as (one, other),
        ExitStack() as stack,
    ):
        readers = []
        for path in ("/1", "/2"):
            fill(one, path)
            readers.append(stall(one, stack, path))
        assert body(get(other, "/3")) == media.content
        assert not is_cached(other, "/3")
        assert {body(read_all(each)) for each in readers} == {media.content}
        fill(other, "/3")
        assert disk_of(one).files.used_bytes() <= 3 * MIB


@pytest.mark.parametrize("how", ["emptied", "truncated"])
def test_lost_file_is_fetched_again(tmp_path: Path, how: str) -> None:
    media = MediaScript(LARGE)
    with on_disk(tmp_path, media) as (one, other):
        fill(one)
        if how == "emptied":
            shutil.rmtree(tmp_path / "a-1")
        else:
            os.truncate(body_files(tmp_path)[0], 100)
        assert body(get(one)) == media.content  # This worker still has the file open.
        assert body(get(other)) == media.content
        fill(other)


@pytest.mark.parametrize("start", [0, 2 * MIB], ids=["after the headers", "before the headers"])
@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_unreadable_block_keeps_requests_off_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, start: int
) -> None:
    media, repaired, pread = MediaScript(3 * MIB), threading.Event(), os.pread

    def faulty(fd: int, size: int, offset: int) -> bytes:
        if offset <= 2 * MIB < offset + size and not repaired.wait(60 * (fault == "hangs")):
            raise OSError(errno.EIO, "Input/output error")
        return pread(fd, size, offset)

    with on_disk(tmp_path, media) as (one, other), ExitStack() as stack:
        fill(one, "/intact")
        fill(one)
        stack.callback(repaired.set)
        empty_page_cache(monkeypatch)
        monkeypatch.setattr(os, "pread", faulty)
        monkeypatch.setattr(disk_module, "LASTING_FAILURE_S", 0.3)
        reply = b""
        with other.connect() as sock, suppress(ConnectionResetError):
            if fault == "hangs" and start:
                monkeypatch.setattr(disk_module, "DISK_WAIT_S_MAX", 0.1)
            sock.sendall(b"GET / HTTP/1.0\r\nHost: a\r\nRange: bytes=%d-\r\n\r\n" % start)
            reply = sock.recv(9000)
            if fault == "hangs":
                monkeypatch.setattr(disk_module, "DISK_WAIT_S_MAX", 0.1)
                monkeypatch.setattr(disk_module, "READ_S_MAX", 1.0)
            reply += read_all(sock)
        assert (b"; hit;" in reply) is (start == 0)
        assert media.content[start:].startswith(body(reply))
        assert (body(reply) == media.content[start:]) is (start > 0)
        assert is_cached(one) is (fault == "hangs" and start > 0)
        disk = disk_of(other)
        until(lambda: disk._view[disk._failing_gauge], "the alarm's metric")
        assert b"; hit;" not in ask(other, "/intact", "Range: bytes=0-9")
        assert body(get(other)) == media.content
        monkeypatch.undo()
        repaired.set()
        disk._avoided_until = 0.0
        until(lambda: not disk.is_failing)
        fill(other)


@pytest.mark.parametrize("call", ["pwrite", "pread"])
@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_faulty_disk_costs_hits_but_no_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, fault: str
) -> None:
    media, repaired, real = MediaScript(3 * MIB), threading.Event(), getattr(os, call)

    def faulty(fd: int, *arguments: Any) -> Any:
        if os.readlink(f"/proc/self/fd/{fd}").endswith(".body") and not repaired.wait(
            60 * (fault == "hangs")
        ):
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, *arguments)

    with on_disk(tmp_path, media) as (one, other), ExitStack() as stack:
        fill(one)
        stack.callback(repaired.set)
        monkeypatch.setattr(disk_module, "DISK_WAIT_S_MAX", 0.1)
        monkeypatch.setattr(disk_module, "READ_ERROR_PAUSE_S", 0.0)
        monkeypatch.setattr(os, call, faulty)
        assert {body(get(other, path)) for path in ("/", "/new", "/new")} == {media.content}
        until(lambda: disk_of(other).is_failing)
        monkeypatch.setattr(disk_module, "DISK_WAIT_S_MAX", 30.0)
        repaired.set()
        until(lambda: not disk_of(other).is_failing)
        fill(other, "/new")
        until(lambda: (disk_of(other).writers.used, disk_of(other).unwritten_bytes) == (0, 0))


def test_ranges_fill_the_cache_only_in_proportion_to_their_size(tmp_path: Path) -> None:
    media = MediaScript(LARGE)
    with on_disk(tmp_path, media) as (one, _):
        one.server.config.cache.background.allowance.spend("127.0.0.1", DEBT_BYTES_MAX - 1)
        for number in range(20):
            assert body(ask(one, f"/{number}", "Range: bytes=0-0")) == media.content[:1]
        until(lambda: is_cached(one, "/0"))
        assert media.full_fetches == 1
        assert b'detail="clients have received too little' in ask(one, "/19", "Range: bytes=0-0")
        get_as_neighbour(one, "/other", "Range: bytes=0-0\r\n")
        until(lambda: is_cached(one, "/other"))
        ask(one, "/watched", "Range: bytes=0-500000")
        ask(one, "/next", "Range: bytes=0-0")
        until(lambda: is_cached(one, "/next"))


@pytest.mark.parametrize("is_allowed", [True, False])
@pytest.mark.parametrize("client", ["leaves", "pauses"])
def test_fill_does_not_depend_on_its_client(tmp_path: Path, client: str, is_allowed: bool) -> None:
    media = MediaScript(3 * MIB)
    with on_disk(tmp_path, media, narrow=True) as (one, _), ExitStack() as stack:
        if not is_allowed:
            one.server.config.cache.background.allowance.spend("127.0.0.1", 2 * DEBT_BYTES_MAX)
        sock = stall(one, stack, "/")
        if client == "leaves":
            disconnect(sock)
        until(lambda: not disk_of(one).writers.used and is_cached(one) is is_allowed)
        if client == "pauses":
            assert body(read_all(sock)) == media.content


def test_seek_does_not_wait_for_a_long_fill_or_start_another(tmp_path: Path) -> None:
    media, may_finish = MediaScript(LARGE), threading.Event()

    def script(connection: Connection, number: int) -> None:
        if media.requests:
            media(connection, number)
            return
        media.requests.append(connection.request() or b"")
        connection.send(response(media.content, MINUTE)[:-1])
        may_finish.wait(60)
        connection.send(media.content[-1:])

    with on_disk(tmp_path, script) as (one, _), ThreadPoolExecutor(1) as pool:
        first = pool.submit(get, one)
        until(lambda: body_files(tmp_path))
        seek = ask(one, "/", "Range: bytes=5-9")
        may_finish.set()
        assert (body(seek), body(first.result())) == (media.content[5:10], media.content)
        until(lambda: is_cached(one))
        assert media.full_fetches == 1


@pytest.mark.parametrize(("path", "is_hit"), [("/open", True), ("/closed", False)])
def test_limit_on_open_files_costs_only_the_hits_of_further_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, is_hit: bool
) -> None:
    media = MediaScript(LARGE)
    with on_disk(tmp_path, media, narrow=True) as (one, _), ExitStack() as stack:
        fill(one, "/closed")
        fill(one, "/open")
        stall(one, stack, "/open")
        until(lambda: len(disk_of(one).files.locks) == 1 and not disk_of(one)._open)
        monkeypatch.setattr(disk_module, "OPEN_FILES_MAX", 1)
        reply = get_as_neighbour(one, path)
        assert (b"; hit;" in reply, body(reply)) == (is_hit, media.content)


def test_one_client_cannot_hold_all_open_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    media, paths = MediaScript(LARGE), [f"/{number}" for number in range(5)]
    with on_disk(tmp_path, media, narrow=True) as (one, other), ExitStack() as stack:
        for path in paths:
            fill(other, path)
        until(lambda: disk_of(one)._is_tested)
        monkeypatch.setattr(disk_module, "OPEN_FILES_MAX", 4)
        readers = [stall(one, stack, path) for path in paths[:4]]
        assert b"; hit;" in get_as_neighbour(one, paths[4])
        replies = [read_all(each) for each in readers]
        assert [b"; hit;" in each for each in replies] == [True, True, False, False]
        assert set(map(body, replies)) == {media.content}


@pytest.mark.parametrize("lines", ["", "Range: bytes=0-0\r\n"], ids=["writers", "background fetches"])
def test_one_client_cannot_hold_all_fills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: str
) -> None:
    if lines:
        monkeypatch.setattr(background_fetch, "BACKGROUND_FETCHES_MAX", 2)
    else:
        monkeypatch.setattr(disk_module, "WRITERS_MAX", 2)

    class Unfinished(MediaScript):
        def _respond(self, request: bytes) -> bytes:
            return super()._respond(request)[: 9000 if b"/held" in request else None]

    with on_disk(tmp_path, Unfinished(LARGE)) as (one, _), ExitStack() as stack:
        for number in range(2):
            sock = stack.enter_context(one.connect())
            sock.sendall(f"GET /held{number} HTTP/1.0\r\nHost: a\r\n{lines}\r\n".encode())
            assert (b"; detail=" in sock.recv(9000)) is bool(number)
        get_as_neighbour(one, "/", lines)
        until(lambda: is_cached(one))


@pytest.mark.parametrize("size", [2 * MIB, 4 * MIB], ids=["no room", "above body_max"])
def test_old_version_goes_if_the_new_one_cannot_be_stored(tmp_path: Path, size: int) -> None:
    media = MediaScript(LARGE)
    room = 3 * MIB if size == 2 * MIB else 64 * MIB
    with (
        on_disk(tmp_path, media, room, narrow=True, body_max=3 * MIB, stale=7200.0) as (one, _),
        ExitStack() as stack,
    ):
        fill(one, "/chunked")
        stall(one, stack, "/chunked")
        media.content, media.etag = bytes(size), b'"2"'
        one.call(lambda: age_cache(one))
        get(one, "/chunked")
        await_background(one)
        until(lambda: not disk_of(one).writers.used)
        assert len(body(get(one, "/chunked"))) == size
