"""Slow readers can pin only a share of the cache, and always get their whole response."""

import gc
import socket
import sys
from contextlib import ExitStack
from time import monotonic

import pytest
from h2.settings import SettingCodes

from harness.wire.cache import MINUTE, age_cache, ask, body, caching, purge
from harness.wire.proxy import Connection, Proxy, read_all, response, until
from http2.harness import Client, connect

TEXT = bytes(range(256)) * 1600
PAGE = response(TEXT, MINUTE, b"ETag: 1")
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n%b\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (
    MINUTE,
    len(TEXT),
    TEXT,
)
MEMORY = 8 * len(TEXT) + 100_000  # for eight entries
READERS = 12


def stall(proxy: Proxy, stack: ExitStack, path: str) -> socket.socket:
    """Request a path, and return the connection once the response has started."""
    sock = stack.enter_context(proxy.connect_slowly())
    sock.sendall(f"GET {path} HTTP/1.0\r\nHost: a\r\n\r\n".encode())
    sock.recv(1, socket.MSG_PEEK)
    return sock


def becomes_a_hit(proxy: Proxy) -> bool:
    return bool(until(lambda: b"; hit;" in ask(proxy, "/popular"), "a hit"))


def assert_nothing_is_pinned(proxy: Proxy) -> None:
    store = proxy.server.config.cache.store
    until(lambda: not proxy.clients)
    assert proxy.call(lambda: store.pinned) == 0
    assert store.bytes == sum(each.size for each in store._order)


@pytest.mark.parametrize("page", [PAGE, CHUNKED], ids=["length", "chunked"])
def test_stalled_readers_of_misses_leave_room_and_get_whole_responses(page: bytes) -> None:
    with caching(page, memory=MEMORY, narrow=True) as (proxy, _):
        store = proxy.server.config.cache.store
        with ExitStack() as stack:
            socks = [stall(proxy, stack, f"/{number}") for number in range(READERS)]
            assert becomes_a_hit(proxy)
            until(lambda: proxy.call(lambda: store.pinned) <= MEMORY // 2, "the share")
            assert {body(read_all(sock)) for sock in socks} == {TEXT}
        assert_nothing_is_pinned(proxy)


def test_http2_streams_without_window_leave_room() -> None:
    with caching(PAGE, memory=MEMORY) as (proxy, _):
        with connect(proxy) as client:
            client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
            for number in range(READERS):
                reply = client.answers[client.send(b"/%d" % number)]
                while not reply.status:
                    client.read()
            assert becomes_a_hit(proxy)
        assert_nothing_is_pinned(proxy)


@pytest.mark.parametrize("how", ["cached", "purged", "revalidated"])
def test_a_reader_without_room_goes_to_the_backend_and_none_is_cut(how: str) -> None:
    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            known = b"If-None-Match" in request
            page = response(b"small", MINUTE) if b"/popular" in request else PAGE
            connection.send(b"HTTP/1.1 304 Not Modified\r\n\r\n" if known else page)

    with caching(script, memory=MEMORY, narrow=True) as (proxy, _):
        with ExitStack() as stack:
            for number in range(8):
                until(lambda n=number: b"; hit;" in ask(proxy, f"/{n}"))  # type: ignore[misc]
            if how == "revalidated":
                age_cache(proxy)
            socks = [stall(proxy, stack, f"/{number}") for number in range(8)]
            if how == "purged":
                purge(proxy, route="shop")
                for number in range(8):
                    ask(proxy, f"/{number}", method="HEAD")  # A lookup drops the entry.
            assert becomes_a_hit(proxy)
            replies = [read_all(sock) for sock in socks]
            assert {body(each) for each in replies} == {TEXT}
            assert 0 < sum(b"; hit;" in each for each in replies) <= 6
        assert_nothing_is_pinned(proxy)


def test_paused_readers_outlast_seconds_of_demand_for_their_memory() -> None:
    with caching(PAGE, memory=MEMORY, narrow=True) as (proxy, _):
        with ExitStack() as stack:
            for path in ("/popular", *(f"/{number}" for number in range(7))):
                until(lambda p=path: b"; hit;" in ask(proxy, p))  # type: ignore[misc]
            socks = [stall(proxy, stack, f"/{number}") for number in range(7)]
            pause_ends_at = monotonic() + 2

            def request_another() -> bool:
                assert body(ask(proxy, f"/new-{monotonic()}")) == TEXT
                return monotonic() > pause_ends_at

            until(request_another, "the end of the pause")
            assert {body(read_all(sock)) for sock in socks} == {TEXT}
        assert_nothing_is_pinned(proxy)


@pytest.mark.parametrize("how", ["short range", "replaced"])
def test_a_stalled_reader_keeps_no_evicted_body_alive(how: str) -> None:
    with caching(PAGE, memory=MEMORY, narrow=True) as (proxy, _), connect(proxy) as client:
        ask(proxy, host="a.example")
        store = proxy.server.config.cache.store
        old = proxy.call(lambda: next(iter(store._order)).body)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        if how == "replaced":
            age_cache(proxy)
        reply = client.answers[client.send(b"/", (b"range", b"bytes=0-9"))]
        while not reply.status:
            client.read()
        proxy.call(lambda: store.set_limit(0))
        gc.collect()
        assert sys.getrefcount(old) <= 2  # the variable and the argument


def test_unwritten_http2_frames_keep_no_evicted_body_alive() -> None:
    """A client grants large windows, stops reading its socket, and then cancels the stream."""
    page = response(TEXT * 2, MINUTE)
    with caching(page, memory=MEMORY, narrow=True) as (proxy, _), Client(proxy.connect_slowly()) as client:
        ask(proxy, host="a.example")
        store = proxy.server.config.cache.store
        old = proxy.call(lambda: next(iter(store._order)).body)
        client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**24})
        client.h2.increment_flow_control_window(2**24)
        stream = client.send()
        until(lambda: proxy.is_write_blocked, "backpressure")
        client.h2.reset_stream(stream)
        client.flush()
        until(lambda: not proxy.call(lambda: store.pinned), "the end of the reader")
        proxy.call(lambda: store.set_limit(0))
        gc.collect()
        assert sys.getrefcount(old) <= 2  # the variable and the argument
