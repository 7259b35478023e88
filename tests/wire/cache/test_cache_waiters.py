"""Coalesced requests: waiters are released promptly and get their own timeouts."""

import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from time import monotonic

from harness.wire.cache import (
    MINUTE,
    ROUTE,
    age_cache,
    ask,
    body,
    caching,
    coalesced_requests,
    counting_script,
)
from harness.wire.plugin import install
from harness.wire.proxy import (
    DEADLINE_S,
    Connection,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Buffer, Files, Upstream, UpstreamLimits
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.exchanges.exchange import Exchange

EACH_ANOTHER = """
    count = 0

    def on_request(self, req):
        One.count += 1
        req.headers.set("X-Visit", str(One.count))
"""


def one_then_all(fields: bytes, others: int) -> tuple[threading.Event, Callable[..., None]]:
    """Respond to the first request once the event is set, and to the rest once all arrive."""
    go, all_here = threading.Event(), threading.Barrier(others)

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            if number == 1:
                go.wait(DEADLINE_S)
                connection.send(response(b"1", fields))
                connection.close()
                return
            all_here.wait(DEADLINE_S)
            connection.send(response(b"%d" % number, fields))

    return go, script


def test_waiters_that_need_their_own_responses_are_not_serialised() -> None:
    go, script = one_then_all(MINUTE, 9)
    with caching(script) as (proxy, _):
        install(proxy, {"visits": EACH_ANOTHER})
        with coalesced_requests(proxy) as socks:
            go.set()
            assert len({read_response(sock)[1] for sock in socks}) == 10


def test_tracing_headers_do_not_separate_entries() -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        install(proxy, {"visits": EACH_ANOTHER.replace("X-Visit", "traceparent")})
        assert [body(ask(proxy)) for _ in range(3)] == [b"1"] * 3


def test_request_with_a_cookie_does_not_disable_coalescing() -> None:
    go = threading.Event()
    with caching(response_script(response(b"x", MINUTE), go)) as (proxy, origin):
        go.set()
        assert b'detail="the request has credentials' in ask(proxy, "/", "Cookie: a=b")
        go.clear()
        with coalesced_requests(proxy) as socks:
            go.set()
            assert {read_response(sock)[1] for sock in socks} == {b"x"}
        assert len(origin.requests) == 2


def test_queue_timeout_starts_after_the_coalescing_wait() -> None:
    go, free = threading.Event(), threading.Event()

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            (go if number == 1 else free).wait(DEADLINE_S)
            connection.send(response(b"x", b"Cache-Control: private"))
            if number == 1:
                return

    busy = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    with caching(script, upstream=busy) as (proxy, _), coalesced_requests(proxy, 5) as socks:
        queue = proxy.server.config.upstreams["app"].dispatcher.queue

        def wait_long() -> None:
            for client in proxy.server.clients:
                assert isinstance(client, ClientConnection)
                assert isinstance(client.exchange, Exchange)
                client.exchange.started -= 3600.0

        proxy.call(wait_long)
        go.set()
        until(lambda: proxy.call(lambda: len(queue)) == 3, "a queue")
        assert proxy.call(lambda: min(each.deadline for each in queue.entries())) > monotonic()
        free.set()
        assert {read_response(sock)[0][:12] for sock in socks} == {b"HTTP/1.1 200"}


def test_partial_response_with_a_new_etag_invalidates_the_entry() -> None:
    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            if b"Range:" in request:
                part = b"Content-Range: bytes 0-0/9", b'ETag: "2"'
                connection.send(response(b"n", *part, status=b"206 Partial Content"))
            else:
                connection.send(response(b"old", MINUTE, b'ETag: "1"'))

    with caching(script) as (proxy, _):
        ask(proxy)
        age_cache(proxy)
        [outdated] = proxy.server.config.cache.store._order
        assert body(ask(proxy, "/", "Range: bytes=0-0")) == b"n"
        [place] = proxy.server.config.cache.store.slots.values()
        assert outdated not in place.entries


def test_hit_replaced_by_a_plugin_releases_the_entry() -> None:
    with caching(response_script(response(b"x" * 500_000, MINUTE))) as (proxy, _):
        ask(proxy)
        install(proxy, {"no": "def on_response(self, req, res):\n    return reply(410)"})
        assert ask(proxy).startswith(b"HTTP/1.1 410")
        [place] = proxy.server.config.cache.store.slots.values()
        assert [len(each.readers) for each in place.entries] == [0]


def test_slow_client_with_response_buffering_blocks_no_waiters() -> None:
    text = bytes(range(256)) * 3600
    upstream = Upstream("app", buffer=Buffer(response=64 * 1024))
    with caching(response_script(response(text, MINUTE)), memory=10**7, narrow=True, upstream=upstream) as (
        proxy,
        origin,
    ):
        with proxy.connect_slowly() as slow:
            slow.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            until(lambda: proxy.is_write_blocked, "a client that does not read")
            assert body(ask(proxy)) == text
            assert body(read_all(slow)) == text
        assert len(origin.requests) == 1


def test_split_route_with_static_files_falls_through_to_backends(tmp_path: Path) -> None:
    shares = (("app", 1.0),)
    route = replace(ROUTE, cache=None, upstream=None, split=shares, files=Files(str(tmp_path)))
    with caching(response_script(response(b"x")), route) as (proxy, _):
        assert body(ask(proxy, "/cart")) == b"x"
        assert body(ask(proxy, "/cart", method="POST")) == b"x"
