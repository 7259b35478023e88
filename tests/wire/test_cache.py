"""Answers that a worker keeps: who gets them, who waits for one, and who never may."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest

from http2.kit import connect
from lb.model import RouteCache
from lb.proxy.purges import Scope
from wire.cache_kit import (
    MINUTE,
    ROUTE,
    ask,
    body,
    caching,
    counting,
    crowd,
    grow_old,
    install_included,
)
from wire.kit import (
    DEADLINE_S,
    Connection,
    answering,
    read_all,
    read_response,
    response,
    until,
)
from wire.plugin_kit import install

# What is kept, and how it is given.


def test_what_may_be_kept_is_asked_for_once() -> None:
    with caching(counting(MINUTE, b"Cache-Tag: a", b"X-More: 1")) as (proxy, origin):
        first, second = ask(proxy), ask(proxy)

        assert len(origin.requests) == 1
        assert body(first) == body(second) == b"1"
        assert b"Cache-Status: lb-00000000; fwd=miss; stored\r\n" in first
        assert b"Cache-Status: lb-00000000; hit; ttl=60\r\n" in second
        assert b"\r\nAge: 0\r\n" in second
        assert b"\r\nX-More: 1\r\n" in second
        assert b"Cache-Tag" not in first + second  # That is between the backend and us.


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ([], b"the response has no freshness lifetime, such as max-age or Expires"),
        ([b"Cache-Control: private, max-age=60"], b"Cache-Control: private"),
        ([MINUTE, b"Set-Cookie: a=b"], b"Set-Cookie"),
    ],
)
def test_what_may_not_be_kept_is_asked_for_each_time(fields: list[bytes], reason: bytes) -> None:
    with caching(counting(*fields)) as (proxy, _):
        assert [body(ask(proxy)) for _ in range(3)] == [b"1", b"2", b"3"]
        assert b'; fwd=miss; detail="%b"\r\n' % reason in ask(proxy)


def test_a_hit_answers_conditions_ranges_and_head() -> None:
    with caching(response(b"0123456789", MINUTE, b'ETag: "v1"', b"Content-Type: a/b")) as (
        proxy,
        origin,
    ):
        ask(proxy)
        known = ask(proxy, "/", 'If-None-Match: "v1"')
        part = ask(proxy, "/", "Range: bytes=2-4")
        head = ask(proxy, "/", method="HEAD")

        assert len(origin.requests) == 1
        assert known.startswith(b"HTTP/1.1 304 Not Modified\r\n")
        assert b'ETag: "v1"' in known
        assert b"Content-" not in known
        assert part.startswith(b"HTTP/1.1 206 Partial Content\r\n")
        assert b"\r\nContent-Range: bytes 2-4/10\r\n" in part
        assert body(part) == b"234"
        assert b"\r\nContent-Length: 10\r\n" in head
        assert body(head) == b""


def test_a_long_answer_is_given_at_the_pace_of_its_client() -> None:
    text = bytes(range(256)) * 4096
    with caching(response(text, MINUTE), memory=10**7, narrow=True) as (proxy, origin):
        assert body(ask(proxy)) == text
        with proxy.connect_slowly() as sock:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            until(lambda: proxy.clogged, "a client that reads slowly")
            assert body(read_all(sock)) == text
        assert len(origin.requests) == 1


def test_variants_are_kept_beside_each_other() -> None:
    with caching(counting(MINUTE, b"Vary: Accept-Encoding, X-Kind")) as (proxy, _):
        kinds = ["X-Kind: a", "X-Kind: b", "X-Kind: a", "X-Other: a"]
        assert [body(ask(proxy, "/", kind)) for kind in kinds] == [b"1", b"2", b"1", b"3"]


def test_other_sites_have_answers_of_their_own() -> None:
    """Many servers give leave only to who names an Origin, and do not say so in Vary."""
    ours, one, other = "X-Our: page", "Origin: https://one.example", "Origin: https://two.example"
    asked = [ours, one, other, ours, one, other]
    with caching(counting(MINUTE)) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked] == [b"1", b"2", b"3"] * 2
    with caching(counting(MINUTE, b"Access-Control-Allow-Origin: *")) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked] == [b"1", b"2", b"2"] * 2


def test_what_is_compressed_is_for_who_takes_it() -> None:
    """aiohttp, for one, says no Vary with it."""
    asked = ["Accept-Encoding: gzip", "Accept: */*", "Accept-Encoding: gzip"]
    with caching(counting(MINUTE, b"Content-Encoding: gzip")) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked] == [b"1", b"2", b"1"]


def test_a_piece_of_a_page_is_not_the_page() -> None:
    """Applications answer these by less than a page, and mostly forget to say so in Vary."""
    asked = [
        "Accept: */*",
        "HX-Request: true",
        "Turbo-Frame: cart",
        "RSC: 1",
        "Accept: application/json",
    ]
    with caching(counting(MINUTE)) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked * 2] == [
            b"%d" % each for each in range(1, 6)
        ] * 2


def test_an_answer_that_is_over_is_asked_about_and_renewed() -> None:
    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(response(b"old", b"Cache-Control: max-age=60", b"Age: 59", b'ETag: "v1"'))
        asked = connection.request() or b""
        assert b'\r\nIf-None-Match: "v1"\r\n' in asked
        connection.send(
            b"HTTP/1.1 304 Not Modified\r\nCache-Control: max-age=70\r\nX-New: 1\r\n\r\n"
        )
        connection.request()

    with caching(script) as (proxy, origin):
        assert body(ask(proxy)) == b"old"
        proxy.call(lambda: grow_old(proxy))
        renewed = ask(proxy)
        assert body(renewed) == b"old"
        assert b"\r\nX-New: 1\r\n" in renewed
        assert b"ttl=70" in ask(proxy)
        assert len(origin.requests) == 2


# Who waits.


def test_one_asks_and_the_others_wait() -> None:
    go = threading.Event()
    with caching(answering(response(b"x", MINUTE), go)) as (proxy, origin), crowd(proxy) as socks:
        go.set()
        assert {read_response(sock)[1] for sock in socks} == {b"x"}
        assert len(origin.requests) == 1


def test_all_go_at_once_when_an_answer_is_for_one() -> None:
    go, all_here = threading.Event(), threading.Barrier(9)

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            if number == 1:
                go.wait(DEADLINE_S)
                connection.send(response(b"1", b"Cache-Control: private"))
                connection.close()
                return
            all_here.wait(DEADLINE_S)  # None is answered before all have asked.
            connection.send(response(b"%d" % number, b"Cache-Control: private"))

    with caching(script) as (proxy, _), crowd(proxy) as socks:
        go.set()
        assert len({read_response(sock)[1] for sock in socks}) == 10


def test_nobody_waits_behind_who_waits_for_news() -> None:
    here = threading.Barrier(3)

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            here.wait(DEADLINE_S)  # None is answered before all have asked.
            connection.send(response(b"news", b"Cache-Control: no-store"))

    with caching(script) as (proxy, _), ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(3)]
        for sock in socks:
            sock.sendall(b"GET /news HTTP/1.1\r\nHost: a\r\nPrefer: wait=60\r\n\r\n")
        assert [read_response(sock)[1] for sock in socks] == [b"news"] * 3


def test_the_next_takes_over_from_who_leaves() -> None:
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        if number > 1:
            go.wait(DEADLINE_S)
            connection.send(response(b"x", MINUTE))
        connection.request()

    with caching(script) as (proxy, origin), crowd(proxy) as socks:
        socks[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        socks[0].close()
        until(lambda: len(origin.requests) == 2, "the next one's request")
        go.set()
        assert {read_response(sock)[1] for sock in socks[1:]} == {b"x"}
        assert len(origin.requests) == 2


def test_a_slow_client_keeps_neither_the_backend_nor_the_others_waiting() -> None:
    text = bytes(range(256)) * 3600
    go = threading.Event()
    with caching(answering(response(text, MINUTE), go), memory=10**7, narrow=True) as (
        proxy,
        origin,
    ):
        with proxy.connect_slowly() as slow:
            slow.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            until(lambda: origin.requests, "its request")
            go.set()
            until(lambda: proxy.clogged, "a client that does not read")
            assert [body(ask(proxy)) for _ in range(3)] == [text] * 3
            assert proxy.busy == 0
            store = proxy.server.config.cache.store
            proxy.call(lambda: store.limit(0))
            assert proxy.call(lambda: store.bytes) > len(text)  # It is still read, and counted.
            assert body(read_all(slow)) == text
        until(lambda: proxy.call(lambda: store.bytes) == 0, "nothing held")
        assert len(origin.requests) == 1


def test_a_slow_client_of_what_is_too_long_to_keep_is_waited_for() -> None:
    text = bytes(range(256)) * 9000
    route = replace(ROUTE, cache=RouteCache(body_max=500_000))
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n" + MINUTE + b"\r\n\r\n"
    answer = chunked + b"%x\r\n" % len(text) + text + b"\r\n0\r\n\r\n"
    with caching(answer, route, memory=10**7, narrow=True) as (proxy, _):
        with proxy.connect_slowly() as slow:
            slow.sendall(b"GET / HTTP/1.0\r\nHost: a\r\n\r\n")
            until(lambda: proxy.clogged, "a client that does not read")
            assert body(read_all(slow)) == text
        until(lambda: proxy.call(lambda: proxy.server.config.cache.store.bytes) == 0, "no octet")


# Who may have what.


def test_what_somebody_known_asks_for_is_kept_only_if_it_is_for_all() -> None:
    with caching(counting(MINUTE)) as (proxy, _):
        mine = ask(proxy, "/account/x.css", "Cookie: session=1")
        assert body(ask(proxy, "/account/x.css")) != body(mine)
        assert body(ask(proxy, "/account/x.css", "Cookie: session=1")) == b"3"
        assert body(ask(proxy, "/account/x.css", "Authorization: Basic x")) == b"4"
        assert body(ask(proxy, "/account/x.css")) == b"2"
    with caching(counting(b"Cache-Control: public, max-age=60")) as (proxy, _):
        assert body(ask(proxy, "/", "Cookie: session=1")) == body(ask(proxy)) == b"1"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("/", "Host: a"), ("/", "Host: b")),
        (("/a", "Host: a"), ("/%61", "Host: a")),  # Two spellings are two answers.
        (("/?a=1", "Host: a"), ("/?a=2", "Host: a")),
        (("/", "Host: a"), ("/", "Host: a", "X-HTTP-Method-Override: PUT")),
        (("/", "Host: a"), ("/", "Host: a", "Content-Length: 1")),
    ],
)
def test_what_may_make_another_answer_is_another_question(
    one: tuple[str, ...], other: tuple[str, ...]
) -> None:
    def asked(path: str, *fields: str) -> bytes:
        lines = "".join(f"{field}\r\n" for field in (*fields, "Connection: close"))
        content = "x" if "Content-Length: 1" in fields else ""
        return body(proxy.talk(f"GET {path} HTTP/1.1\r\n{lines}\r\n{content}".encode()))

    with caching(counting(MINUTE)) as (proxy, _):
        assert asked(*other) == b"1"
        assert asked(*one) == asked(*one) == b"2"


def test_errors_are_nobody_elses() -> None:
    with caching(counting(MINUTE, status=b"502 Bad Gateway")) as (proxy, _):
        assert body(ask(proxy)) != body(ask(proxy))


def test_an_answer_that_was_cut_short_is_not_kept() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n" + MINUTE + b"\r\n\r\nab")

    with caching(script) as (proxy, origin):
        assert body(ask(proxy)) == body(ask(proxy)) == b"ab"
        assert len(origin.requests) == 2
        assert proxy.call(lambda: proxy.server.config.cache.store.bytes) == 0


def test_who_asks_for_ever_new_things_pushes_out_his_own() -> None:
    size = 30_000
    with caching(response(b"x" * size, MINUTE), memory=size * 10) as (proxy, origin):
        ask(proxy, "/liked")
        for number in range(40):
            assert b"; hit;" in ask(proxy, "/liked")
            ask(proxy, f"/{number}")
        store = proxy.server.config.cache.store
        assert proxy.call(lambda: store.bytes) <= size * 10
        assert proxy.call(lambda: len(store.places)) < 50
        assert len(origin.requests) == 41


def test_a_write_voids_what_it_changes() -> None:
    number = iter(range(1, 100))

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            status = b"409 Conflict" if b"X-Fail" in request else b"200 OK"
            fields = [MINUTE]
            if request[:3] != b"GET":
                fields += [b"Content-Location: /list", "Location: /größe".encode()]
            connection.send(response(b"%d" % next(number), *fields, status=status))

    with caching(script) as (proxy, _):
        paths = ["/one", "/list", "/else"]
        before = [body(ask(proxy, path)) for path in paths]
        ask(proxy, "/one", "X-Fail: 1", method="DELETE")
        ask(proxy, "/one", "X-Fail: 1", method="PURGE")  # Nobody's but the backend's.
        assert [body(ask(proxy, path)) for path in paths] == before
        ask(proxy, "/one", method="DELETE")
        after = [body(ask(proxy, path)) for path in paths]
        assert [old == new for old, new in zip(before, after, strict=True)] == [False, False, True]


def test_a_purge_voids_what_is_on_its_way_too() -> None:
    go = threading.Event()
    number = iter(range(1, 100))

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            go.wait(DEADLINE_S)
            connection.send(response(b"%d" % next(number), MINUTE, b"Cache-Tag: a, b"))

    with caching(script) as (proxy, origin), crowd(proxy, 5) as socks:
        purge = proxy.server.config.purges.add
        proxy.call(lambda: purge([Scope(tag="b")]))
        go.set()
        assert [read_response(sock)[1] for sock in socks] == [b"1", b"2", b"2", b"2", b"2"]
        proxy.call(lambda: purge([Scope(tag="c"), Scope(host="other.example")]))
        assert body(ask(proxy)) == b"2"
        proxy.call(lambda: purge([Scope(path="=/", route="shop")]))
        assert body(ask(proxy)) == b"3"
        assert len(origin.requests) == 3


def test_an_old_answer_stands_in_only_where_somebody_asks_or_has_failed() -> None:
    route = replace(ROUTE, cache=RouteCache(stale=600.0))
    with caching(counting(MINUTE), route) as (proxy, _):
        assert body(ask(proxy)) == b"1"
        assert body(ask(proxy, "/", "Cookie: a=b")) == b"2"  # Which is for one client alone.
        proxy.call(lambda: grow_old(proxy, 100))
        assert body(ask(proxy)) == b"3"


@pytest.mark.parametrize("how", ["answers 503", "closes"])
def test_a_failing_backend_is_stood_in_for_as_long_as_the_route_says(how: str) -> None:
    fails = threading.Event()

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            if not fails.is_set():
                connection.send(response(b"good", MINUTE))
            elif how == "closes":
                return
            else:
                connection.send(response(b"bad", MINUTE, status=b"503 Down"))

    route = replace(ROUTE, cache=RouteCache(stale=600.0))
    with caching(script, route) as (proxy, _):
        ask(proxy)
        fails.set()
        for _ in range(3):  # At first somebody asks, and the next do not.
            proxy.call(lambda: grow_old(proxy, 100))
            assert body(ask(proxy)) == body(ask(proxy)) == b"good"
        proxy.call(lambda: grow_old(proxy, 600))
        assert b"HTTP/1.1 50" in ask(proxy)


# Plugins.


def test_plugins_judge_before_a_hit_is_given_and_see_it() -> None:
    with caching(counting(MINUTE)) as (proxy, origin):
        hooks = """
            def on_request(self, req):
                if req.headers.get("X-Barred"):
                    return reply(403, body="no")

            def on_response(self, req, res):
                res.headers.append("Set-Cookie", f"for={req.headers.get('X-Name')}")
        """
        install(proxy, {"guard": hooks})
        first, second = ask(proxy, "/", "X-Name: one"), ask(proxy, "/", "X-Name: two")

        assert body(first) == body(second) == b"1"
        assert b"Set-Cookie: for=one" in first
        assert b"Set-Cookie: for=two" in second
        assert b"for=one" not in second
        assert body(ask(proxy, "/", "X-Barred: 1")) == b"no"
        assert len(origin.requests) == 1


def test_what_a_plugin_tells_a_backend_of_who_asks_makes_another_answer() -> None:
    with caching(counting(MINUTE)) as (proxy, _):
        hooks = """
            def on_request(self, req):
                req.headers.set("X-User", "ann" if req.headers.get("X-Name") == "1" else "bob")
        """
        install(proxy, {"login": hooks})
        names = ["X-Name: 1", "X-Name: 2", "X-Name: 3", "X-Name: 1"]
        assert [body(ask(proxy, "/", name)) for name in names] == [b"1", b"2", b"2", b"1"]


def test_a_kept_answer_says_no_more_than_a_new_one_who_may_read_it() -> None:
    fields = b"Cache-Control: public, max-age=60", b"Access-Control-Allow-Origin: *"
    with caching(counting(*fields)) as (proxy, _):
        install_included(proxy, "cors", {"origins": ["https://a.example"]})
        answers = [ask(proxy, "/", "Origin: https://evil.example") for _ in range(2)]
        assert [body(each) for each in answers] == [b"1", b"1"]
        assert not [each for each in answers if b"Allow-Origin" in each]


def test_a_cookie_of_ours_is_for_one_client_alone() -> None:
    secret = {"secret": ["0123456789abcdef"]}
    with caching(counting(b"Cache-Control: public, max-age=60")) as (proxy, origin):
        install_included(proxy, "sticky", secret)
        first, second = ask(proxy), ask(proxy)
        assert b"Set-Cookie: lb_sticky=" in first
        assert b"fwd=miss; stored" in first  # It was kept without.
        assert b"Set-Cookie" not in second or b"; hit;" in second
        kept = proxy.server.config.cache.store.places.values()
        assert not any(b"lb_sticky" in each.lines for place in kept for each in place.answers)
        assert len(origin.requests) == 1


def test_an_answer_that_names_a_session_is_for_one_client_alone() -> None:
    fields = b"Cache-Control: public, max-age=60", b"X-Visit: 7"
    with caching(counting(*fields)) as (proxy, _):
        install_included(proxy, "sticky", {"secret": ["0123456789abcdef"], "header": "x-visit"})
        assert body(ask(proxy)) != body(ask(proxy))
        assert b'detail="the x-visit header identifies a session"' in ask(proxy)


@pytest.mark.parametrize(
    ("name", "settings", "status"),
    [
        ("ip_filter", {"deny": ["127.0.0.1/32"]}, b"403"),
        ("jwt", {"algorithms": ["HS256"], "secret": "0123456789abcdef" * 2}, b"401"),
        ("rate_limit", {"rate": 0.001, "burst": 1}, b"429"),
    ],
)
def test_who_is_turned_away_gets_nothing_that_is_kept(
    name: str, settings: dict[str, Any], status: bytes
) -> None:
    with caching(counting(b"Cache-Control: public, max-age=60")) as (proxy, _):
        assert body(ask(proxy)) == body(ask(proxy)) == b"1"
        install_included(proxy, name, settings)
        ask(proxy)
        assert ask(proxy).startswith(b"HTTP/1.1 " + status)


# Other protocols.


def test_http2_has_hits_too() -> None:
    text = b"x" * 100_000
    with (
        caching(response(text, MINUTE, b'ETag: "v1"')) as (proxy, origin),
        connect(proxy) as client,
    ):
        assert client.ask().body == client.ask().body == text
        assert client.ask(b"/", (b"range", b"bytes=0-4")).body == text[:5]
        assert client.ask(b"/", (b"if-none-match", b'"v1"')).status == 304
        assert client.ask(method=b"HEAD").fields[b"content-length"] == b"100000"
        assert len(origin.requests) == 1
