"""Who waits for another's answer: not in a line, not for long, and with time of his own after."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from time import monotonic

from lb.model import Buffer, Files, Upstream, UpstreamLimits
from lb.proxy.clients.client_http1 import ClientConnection
from lb.proxy.exchange import Exchange
from wire.cache_kit import MINUTE, ROUTE, ask, body, caching, counting, crowd, grow_old
from wire.kit import DEADLINE_S, Connection, answering, read_all, read_response, response, until
from wire.plugin_kit import install

EACH_ANOTHER = """
    count = 0

    def on_request(self, req):
        One.count += 1
        req.headers.set("X-Visit", str(One.count))
"""


def one_then_all(fields: bytes, others: int) -> tuple[threading.Event, Callable[..., None]]:
    """Answer the first once told to, and the others once all of them have asked."""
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


def test_nobody_stands_in_a_line_for_what_will_be_anothers() -> None:
    go, script = one_then_all(MINUTE, 9)
    with caching(script) as (proxy, _):
        install(proxy, {"visits": EACH_ANOTHER})
        with crowd(proxy) as socks:
            go.set()
            assert len({read_response(sock)[1] for sock in socks}) == 10


def test_what_is_written_for_a_trace_makes_no_other_answer() -> None:
    with caching(counting(MINUTE)) as (proxy, _):
        install(proxy, {"visits": EACH_ANOTHER.replace("X-Visit", "traceparent")})
        assert [body(ask(proxy)) for _ in range(3)] == [b"1"] * 3


def test_a_visitor_with_a_cookie_leaves_the_others_together() -> None:
    go = threading.Event()
    with caching(answering(response(b"x", MINUTE), go)) as (proxy, origin):
        go.set()
        assert b'detail="the request has credentials' in ask(proxy, "/", "Cookie: a=b")
        go.clear()
        with crowd(proxy) as socks:
            go.set()
            assert {read_response(sock)[1] for sock in socks} == {b"x"}
        assert len(origin.requests) == 2


def test_who_has_waited_has_time_of_his_own_in_a_queue() -> None:
    go, free = threading.Event(), threading.Event()

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            (go if number == 1 else free).wait(DEADLINE_S)
            connection.send(response(b"x", b"Cache-Control: private"))
            if number == 1:
                return

    busy = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    with caching(script, upstream=busy) as (proxy, _), crowd(proxy, 5) as socks:
        queue = proxy.server.config.upstreams["app"]._queue

        def wait_long() -> None:
            for client in proxy.server.clients:
                assert isinstance(client, ClientConnection)
                assert isinstance(client.exchange, Exchange)
                client.exchange.started -= 3600.0

        proxy.call(wait_long)
        go.set()
        until(lambda: proxy.call(lambda: len(queue)) == 3, "a queue")
        assert proxy.call(lambda: min(each.deadline for each in queue)) > monotonic()
        free.set()
        assert {read_response(sock)[0][:12] for sock in socks} == {b"HTTP/1.1 200"}


def test_a_part_of_another_file_ends_what_was_kept() -> None:
    def script(connection: Connection, number: int) -> None:
        while (request := connection.request()) is not None:
            if b"Range:" in request:
                part = b"Content-Range: bytes 0-0/9", b'ETag: "2"'
                connection.send(response(b"n", *part, status=b"206 Partial Content"))
            else:
                connection.send(response(b"old", MINUTE, b'ETag: "1"'))

    with caching(script) as (proxy, _):
        ask(proxy)
        grow_old(proxy)
        assert body(ask(proxy, "/", "Range: bytes=0-0")) == b"n"
        [place] = proxy.server.config.cache.store.places.values()
        assert place.answers == []


def test_a_kept_answer_that_a_plugin_replaces_is_let_go() -> None:
    with caching(answering(response(b"x" * 500_000, MINUTE))) as (proxy, _):
        ask(proxy)
        install(proxy, {"no": "def on_response(self, req, res):\n    return reply(410)"})
        assert ask(proxy).startswith(b"HTTP/1.1 410")
        [place] = proxy.server.config.cache.store.places.values()
        assert [len(each.readers) for each in place.answers] == [0]


def test_a_slow_client_with_a_buffer_keeps_nobody_waiting() -> None:
    text = bytes(range(256)) * 3600
    upstream = Upstream("app", buffer=Buffer(response=64 * 1024))
    with caching(
        answering(response(text, MINUTE)), memory=10**7, narrow=True, upstream=upstream
    ) as (proxy, origin):
        with proxy.connect_slowly() as slow:
            slow.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            until(lambda: proxy.clogged, "a client that does not read")
            assert body(ask(proxy)) == text
            assert body(read_all(slow)) == text
        assert len(origin.requests) == 1


def test_a_split_reaches_its_backends_past_a_folder(tmp_path: Path) -> None:
    shares = (("app", 1.0),)
    route = replace(ROUTE, cache=None, upstream=None, split=shares, files=Files(str(tmp_path)))
    with caching(answering(response(b"x")), route) as (proxy, _):
        assert body(ask(proxy, "/cart")) == b"x"
        assert body(ask(proxy, "/cart", method="POST")) == b"x"
