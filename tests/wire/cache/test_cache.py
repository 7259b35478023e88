"""The response cache: storage, request coalescing, privacy and invalidation."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest

from harness.wire.cache import (
    MINUTE,
    ROUTE,
    age_cache,
    ask,
    body,
    caching,
    coalesced_requests,
    counting_script,
    install_builtin,
    purge,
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
from http2.harness import connect
from lb.model import RouteCache
from lb.proxy.cache import background_fetch as background

pytestmark = pytest.mark.core

# Storing and serving responses.


def test_cacheable_response_is_fetched_once() -> None:
    with caching(counting_script(MINUTE, b"Cache-Tag: a", b"X-More: 1")) as (proxy, origin):
        first, second = ask(proxy), ask(proxy)

        assert len(origin.requests) == 1
        assert body(first) == body(second) == b"1"
        assert b"Cache-Status: lb-00000000; fwd=miss; stored\r\n" in first
        assert b"Cache-Status: lb-00000000; hit; ttl=60\r\n" in second
        assert b"\r\nAge: 0\r\n" in second
        assert b"\r\nX-More: 1\r\n" in second
        assert b"Cache-Tag" not in first + second  # The proxy strips this header.


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ([], b"the response has no freshness lifetime, such as max-age or Expires"),
        ([b"Cache-Control: private, max-age=60"], b"Cache-Control: private"),
        ([MINUTE, b"Set-Cookie: a=b"], b"Set-Cookie"),
    ],
)
def test_uncacheable_response_is_fetched_every_time(fields: list[bytes], reason: bytes) -> None:
    with caching(counting_script(*fields)) as (proxy, _):
        assert [body(ask(proxy)) for _ in range(3)] == [b"1", b"2", b"3"]
        assert b'; fwd=miss; detail="%b"\r\n' % reason in ask(proxy)


@pytest.mark.parametrize("fields", [[], [MINUTE]])
def test_cache_status_names_the_credentials_of_each_request(fields: list[bytes]) -> None:
    route = replace(ROUTE, cache=RouteCache(default_ttl=60.0, ignore_cookies=("_ga",)))
    with caching(counting_script(*fields), route) as (proxy, _):
        for sent in (["Cookie: a=b"], ["Cookie: _ga=1", "X-Api-Key: 1"], ["Authorization: Bearer 1"]):
            name = sent[-1].partition(":")[0].encode()
            assert b'detail="the request has credentials (the %b header), and' % name in ask(
                proxy, "/", *sent
            )


@pytest.mark.parametrize(
    "reply",
    [
        response(b"ok", b"Cache-Control: no-store, max-age=60"),
        response(b"ok", b"Cache-Control: no-cache, max-age=60"),
        response(b"ok", MINUTE, b"CDN-Cache-Control: no-store"),
        response(b"ok", MINUTE, b"Vary: *"),
        response(b"large", MINUTE),
        b"HTTP/1.1 200 OK\r\n%b\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nlarge\r\n0\r\n\r\n" % MINUTE,
        b"HTTP/1.1 200 OK\r\n%b\r\n\r\nok" % MINUTE,
    ],
    ids=["no-store", "no-cache", "targeted", "vary", "large", "large and chunked", "unframed"],
)
def test_forbidden_oversized_or_unframed_response_is_never_cached(reply: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(reply.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))

    with caching(script, replace(ROUTE, cache=RouteCache(body_max=4))) as (proxy, origin):
        assert [ask(proxy)[9:12] for _ in range(3)] == [b"200"] * 3
        assert len(origin.requests) == 3


def test_client_cannot_bypass_the_cache_with_cache_control() -> None:
    demands = [f"Cache-Control: {each}" for each in ("no-cache", "no-store", "max-age=0", "min-fresh=9999")]
    with caching(counting_script(b"Cache-Control: max-age=3600")) as (proxy, _):
        ask(proxy)

        assert {body(ask(proxy, "/", each)) for each in (*demands, "Pragma: no-cache")} == {b"1"}


def test_hit_supports_conditional_range_and_head_requests() -> None:
    with caching(response(b"0123456789", MINUTE, b'ETag: "v1"', b"Content-Type: a/b")) as (proxy, origin):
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


def test_large_hit_respects_client_backpressure() -> None:
    text = bytes(range(256)) * 4096
    with caching(response(text, MINUTE), memory=10**7, narrow=True) as (proxy, origin):
        assert body(ask(proxy)) == text
        with proxy.connect_slowly() as sock:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            until(lambda: proxy.is_write_blocked, "a client that reads slowly")
            assert body(read_all(sock)) == text
        assert len(origin.requests) == 1


def test_variants_are_cached_separately() -> None:
    with caching(counting_script(MINUTE, b"Vary: Accept-Encoding, X-Kind")) as (proxy, _):
        kinds = ["X-Kind: a", "X-Kind: b", "X-Kind: a", "X-Other: a"]
        assert [body(ask(proxy, "/", kind)) for kind in kinds] == [b"1", b"2", b"1", b"3"]


def test_each_origin_has_its_own_entry() -> None:
    """Many servers send CORS headers only if there is an Origin, but omit it from Vary."""
    ours, one, other = "X-Our: page", "Origin: https://one.example", "Origin: https://two.example"
    asked = [ours, one, other, ours, one, other]
    with caching(counting_script(MINUTE)) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked] == [b"1", b"2", b"3"] * 2
    with caching(counting_script(MINUTE, b"Access-Control-Allow-Origin: *")) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked] == [b"1", b"2", b"2"] * 2


def test_compressed_response_is_served_only_to_clients_that_accept_it() -> None:
    """Some servers, such as aiohttp, compress without sending Vary."""
    asked = ["Accept-Encoding: gzip", "Accept: */*", "Accept-Encoding: gzip"]
    with caching(counting_script(MINUTE, b"Content-Encoding: gzip")) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked] == [b"1", b"2", b"1"]


def test_page_fragments_are_cached_separately_from_the_page() -> None:
    """Applications return partial pages for these headers and usually omit them from Vary."""
    asked = ["Accept: */*", "HX-Request: true", "Turbo-Frame: cart", "RSC: 1", "Accept: application/json"]
    with caching(counting_script(MINUTE)) as (proxy, _):
        assert [body(ask(proxy, "/", who)) for who in asked * 2] == [b"%d" % each for each in range(1, 6)] * 2


def test_expired_response_is_revalidated() -> None:
    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(response(b"old", b"Cache-Control: max-age=60", b"Age: 59", b'ETag: "v1"'))
        request = connection.request() or b""
        assert b'\r\nIf-None-Match: "v1"\r\n' in request
        connection.send(b"HTTP/1.1 304 Not Modified\r\nCache-Control: max-age=70\r\nX-New: 1\r\n\r\n")
        connection.request()

    with caching(script) as (proxy, origin):
        assert body(ask(proxy)) == b"old"
        proxy.call(lambda: age_cache(proxy))
        renewed = ask(proxy)
        assert body(renewed) == b"old"
        assert b"\r\nX-New: 1\r\n" in renewed
        assert b"ttl=70" in ask(proxy)
        assert len(origin.requests) == 2


# Request coalescing.


def test_concurrent_misses_share_one_fetch() -> None:
    go = threading.Event()
    with (
        caching(response_script(response(b"x", MINUTE), go)) as (proxy, origin),
        coalesced_requests(proxy) as socks,
    ):
        go.set()
        assert {read_response(sock)[1] for sock in socks} == {b"x"}
        assert len(origin.requests) == 1


def test_private_response_releases_all_waiters_concurrently() -> None:
    go, all_here = threading.Event(), threading.Barrier(9)

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            if number == 1:
                go.wait(DEADLINE_S)
                connection.send(response(b"1", b"Cache-Control: private"))
                connection.close()
                return
            all_here.wait(DEADLINE_S)  # Respond only once all requests have arrived.
            connection.send(response(b"%d" % number, b"Cache-Control: private"))

    with caching(script) as (proxy, _), coalesced_requests(proxy) as socks:
        go.set()
        assert len({read_response(sock)[1] for sock in socks}) == 10


def test_long_polls_are_not_coalesced() -> None:
    here = threading.Barrier(3)

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            here.wait(DEADLINE_S)  # Respond only once all requests have arrived.
            connection.send(response(b"news", b"Cache-Control: no-store"))

    with caching(script) as (proxy, _), ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(3)]
        for sock in socks:
            sock.sendall(b"GET /news HTTP/1.1\r\nHost: a\r\nPrefer: wait=60\r\n\r\n")
        assert [read_response(sock)[1] for sock in socks] == [b"news"] * 3


def test_waiter_takes_over_if_the_fetch_cannot_outlive_its_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "ABANDONED_FETCHES_MAX", 0)
    go = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        if number > 1:
            go.wait(DEADLINE_S)
            connection.send(response(b"x", MINUTE))
        connection.request()

    with caching(script) as (proxy, origin), coalesced_requests(proxy) as socks:
        socks[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        socks[0].close()
        until(lambda: len(origin.requests) == 2, "the next one's request")
        go.set()
        assert {read_response(sock)[1] for sock in socks[1:]} == {b"x"}
        assert len(origin.requests) == 2


def test_slow_client_blocks_neither_the_backend_nor_other_clients() -> None:
    text = bytes(range(256)) * 3600
    go = threading.Event()
    with caching(response_script(response(text, MINUTE), go), memory=10**7, narrow=True) as (proxy, origin):
        with proxy.connect_slowly() as slow:
            slow.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            until(lambda: origin.requests, "its request")
            go.set()
            until(lambda: proxy.is_write_blocked, "a client that does not read")
            assert [body(ask(proxy)) for _ in range(3)] == [text] * 3
            assert proxy.busy == 0
            store = proxy.server.config.cache.store
            proxy.call(lambda: store.set_limit(0))
            assert proxy.call(lambda: store.bytes) > len(text)  # Still counted while being read.
            assert body(read_all(slow)) == text
        until(lambda: proxy.call(lambda: store.bytes) == 0, "nothing held")
        assert len(origin.requests) == 1


def test_response_too_large_to_cache_uses_backpressure() -> None:
    text = bytes(range(256)) * 9000
    route = replace(ROUTE, cache=RouteCache(body_max=500_000))
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n" + MINUTE + b"\r\n\r\n"
    reply = chunked + b"%x\r\n" % len(text) + text + b"\r\n0\r\n\r\n"
    with caching(reply, route, memory=10**7, narrow=True) as (proxy, _):
        with proxy.connect_slowly() as slow:
            slow.sendall(b"GET / HTTP/1.0\r\nHost: a\r\n\r\n")
            until(lambda: proxy.is_write_blocked, "a client that does not read")
            assert body(read_all(slow)) == text
        until(lambda: proxy.call(lambda: proxy.server.config.cache.store.bytes) == 0, "no octet")


def test_x_accel_expires_of_zero_overrides_the_default_ttl() -> None:
    route = replace(ROUTE, cache=RouteCache(default_ttl=60.0))
    with caching(counting_script(b"X-Accel-Expires: 0"), route) as (proxy, _):
        responses = [ask(proxy), ask(proxy)]
    assert [body(each) for each in responses] == [b"1", b"2"]
    assert b"\r\nX-Accel-Expires" not in responses[0]


def test_x_accel_expires_survives_a_revalidation_and_reaches_no_client() -> None:
    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            full = response(b"ok", b"X-Accel-Expires: 60", b"Cache-Control: max-age=0", b'ETag: "1"')
            connection.send(b"HTTP/1.1 304 Not Modified\r\n\r\n" if b"If-None-Match" in request else full)

    with caching(script) as (proxy, origin):
        responses = [ask(proxy), ask(proxy)]
        age_cache(proxy)
        responses += [ask(proxy), ask(proxy)]
        assert len(origin.requests) == 2
        assert b"; hit;" not in ask(proxy, "/", "Cookie: session=1")  # The header does not imply `public`.
    assert [(body(each), b"X-Accel" in each) for each in responses] == [(b"ok", False)] * 4


# Privacy and invalidation.


def test_response_to_a_request_with_credentials_is_cached_only_if_public() -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        mine = ask(proxy, "/account/x.css", "Cookie: session=1")
        assert body(ask(proxy, "/account/x.css")) != body(mine)
        assert body(ask(proxy, "/account/x.css", "Cookie: session=1")) == b"3"
        assert body(ask(proxy, "/account/x.css", "Authorization: Basic x")) == b"4"
        assert body(ask(proxy, "/account/x.css")) == b"2"
    with caching(counting_script(b"Cache-Control: public, max-age=60")) as (proxy, _):
        assert body(ask(proxy, "/", "Cookie: session=1")) == body(ask(proxy)) == b"1"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (("/", "Host: a"), ("/", "Host: b")),
        (("/a", "Host: a"), ("/%61", "Host: a")),  # The key is not normalised.
        (("/?a=1", "Host: a"), ("/?a=2", "Host: a")),
        (("/", "Host: a"), ("/", "Host: a", "X-HTTP-Method-Override: PUT")),
        (("/", "Host: a"), ("/", "Host: a", "Content-Length: 1")),
    ],
)
def test_requests_that_may_get_different_responses_share_no_entry(
    one: tuple[str, ...], other: tuple[str, ...]
) -> None:
    def asked(path: str, *fields: str) -> bytes:
        lines = "".join(f"{field}\r\n" for field in (*fields, "Connection: close"))
        content = "x" if "Content-Length: 1" in fields else ""
        return body(proxy.talk(f"GET {path} HTTP/1.1\r\n{lines}\r\n{content}".encode()))

    with caching(counting_script(MINUTE)) as (proxy, _):
        assert asked(*other) == b"1"
        assert asked(*one) == asked(*one) == b"2"


def test_error_responses_are_not_cached() -> None:
    with caching(counting_script(MINUTE, status=b"502 Bad Gateway")) as (proxy, _):
        assert body(ask(proxy)) != body(ask(proxy))


def test_truncated_response_is_not_cached() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n" + MINUTE + b"\r\n\r\nab")

    with caching(script) as (proxy, origin):
        assert body(ask(proxy)) == body(ask(proxy)) == b"ab"
        assert len(origin.requests) == 2
        assert proxy.call(lambda: proxy.server.config.cache.store.bytes) == 0


def test_one_off_requests_do_not_evict_popular_entries() -> None:
    size = 30_000
    with caching(response(b"x" * size, MINUTE), memory=size * 10) as (proxy, origin):
        ask(proxy, "/liked")
        for number in range(40):
            assert b"; hit;" in ask(proxy, "/liked")
            ask(proxy, f"/{number}")
        store = proxy.server.config.cache.store
        assert proxy.call(lambda: store.bytes) <= size * 10
        assert proxy.call(lambda: len(store.slots)) < 50
        assert len(origin.requests) == 41


def test_successful_write_invalidates_the_affected_urls() -> None:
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
        ask(proxy, "/one", "X-Fail: 1", method="PURGE")  # PURGE is only forwarded.
        assert [body(ask(proxy, path)) for path in paths] == before
        ask(proxy, "/one", method="DELETE")
        after = [body(ask(proxy, path)) for path in paths]
        assert [old == new for old, new in zip(before, after, strict=True)] == [False, False, True]


@pytest.mark.parametrize(
    ("host", "target"),
    [("A", "/~one"), ("a:80", "/~one"), ("a.", "/~one"), ("a", "/%7Eone"), ("a", "/x/../~one?")],
)
def test_write_invalidates_other_spellings_of_its_url(host: str, target: str) -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        ask(proxy, "/~one")
        ask(proxy, target, method="DELETE", host=host)
        assert body(ask(proxy, "/~one")) == b"3"


@pytest.mark.parametrize("hosts", [(), ("www.a",), ("*.a",)])
@pytest.mark.parametrize("writer_cache", [None, RouteCache()])
def test_write_on_another_route_invalidates(hosts: tuple[str, ...], writer_cache: RouteCache | None) -> None:
    reader = replace(ROUTE, hosts=hosts, path="/p", methods=("GET",), cache=RouteCache(ignore_query=("utm",)))
    writer = replace(ROUTE, name="writes", hosts=hosts, cache=writer_cache)
    with caching(counting_script(MINUTE)) as (proxy, _):
        proxy.install(replace(proxy._plans, routes=(reader, writer)))
        assert [body(ask(proxy, "/p", host="www.a")) for _ in range(2)] == [b"1", b"1"]
        ask(proxy, "/p?utm=1", method="POST", host="www.a")
        assert body(ask(proxy, "/p", host="www.a")) == b"3"


@pytest.mark.parametrize(
    "before",
    [
        (replace(ROUTE, cache=None),),
        (replace(ROUTE, path="/static"), replace(ROUTE, name="rest", cache=None)),
        (replace(ROUTE, cache=RouteCache(ignore_query=("a",))),),
    ],
)
def test_write_in_progress_invalidates_what_a_new_config_caches(before: tuple[Any, ...]) -> None:
    go = threading.Event()
    number = iter(range(1, 100))

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if request[:3] != b"GET":
                go.wait(DEADLINE_S)
            connection.send(response(b"%d" % next(number), MINUTE))

    with caching(script) as (proxy, origin), ThreadPoolExecutor(1) as pool:
        proxy.install(replace(proxy._plans, routes=before))
        write = pool.submit(ask, proxy, "/p?a=1", method="DELETE")
        until(lambda: origin.requests)
        proxy.install(replace(proxy._plans, routes=(ROUTE,)))
        assert [body(ask(proxy, "/p?a=1")) for _ in range(2)] == [b"1", b"1"]
        go.set()
        assert body(write.result()) == b"2"
        assert body(ask(proxy, "/p?a=1")) == b"3"


@pytest.mark.parametrize(("host", "path"), [("a", "/api/1"), ("b", "/static/1")])
def test_write_to_a_url_that_no_route_caches_is_not_recorded(host: str, path: str) -> None:
    """Such writes would only crowd the table, and so cause cache misses."""
    with caching(counting_script(), replace(ROUTE, hosts=("a",), path="/static")) as (proxy, origin):
        routes = (*proxy._plans.routes, replace(ROUTE, name="rest", cache=None))
        proxy.install(replace(proxy._plans, routes=routes))
        ask(proxy, path, method="POST", host=host)
        assert (len(origin.requests), proxy.server.config.cache.invalidations.last) == (1, 0)


@pytest.mark.parametrize("method", ["HEAD", "POST", "OPTIONS"])
def test_headers_for_the_cache_are_removed_if_the_request_bypasses_it(method: str) -> None:
    with caching(response(b"", b"X-Accel-Expires: 60", b"Cache-Tag: a", b"X-More: 1")) as (proxy, _):
        reply = ask(proxy, method=method)
    assert [name in reply for name in (b"X-Accel", b"Cache-Tag", b"X-More")] == [False, False, True]


def test_purge_also_invalidates_in_flight_fetches() -> None:
    go = threading.Event()
    number = iter(range(1, 100))

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            go.wait(DEADLINE_S)
            connection.send(response(b"%d" % next(number), MINUTE, b"Cache-Tag: a, b"))

    with caching(script) as (proxy, origin), coalesced_requests(proxy, 5) as socks:
        purge(proxy, tag="b")
        go.set()
        assert [read_response(sock)[1] for sock in socks] == [b"1", b"2", b"2", b"2", b"2"]
        purge(proxy, tag="c")
        purge(proxy, host="other.example")
        assert body(ask(proxy)) == b"2"
        purge(proxy, path="=/", route="shop")
        assert body(ask(proxy)) == b"3"
        assert len(origin.requests) == 3


def test_stale_if_error_does_not_apply_while_the_backend_works() -> None:
    route = replace(ROUTE, cache=RouteCache(stale_if_error=600.0))
    with caching(counting_script(MINUTE), route) as (proxy, _):
        assert body(ask(proxy)) == b"1"
        assert body(ask(proxy, "/", "Cookie: a=b")) == b"2"  # This response is not shared.
        proxy.call(lambda: age_cache(proxy, 100))
        assert body(ask(proxy)) == b"3"


@pytest.mark.parametrize("settings", [RouteCache(stale=600.0), RouteCache(stale_if_error=600.0)])
@pytest.mark.parametrize("how", ["answers 503", "closes"])
def test_stale_response_covers_backend_failure_for_the_configured_time(
    how: str, settings: RouteCache
) -> None:
    fails = threading.Event()

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            if not fails.is_set():
                connection.send(response(b"good", MINUTE))
            elif how == "closes":
                return
            else:
                connection.send(response(b"bad", MINUTE, status=b"503 Down"))

    route = replace(ROUTE, cache=settings)
    with caching(script, route) as (proxy, _):
        ask(proxy)
        fails.set()
        for _ in range(3):  # The first request tries the backend; later ones do not.
            proxy.call(lambda: age_cache(proxy, 100))
            assert body(ask(proxy)) == body(ask(proxy)) == b"good"
        proxy.call(lambda: age_cache(proxy, 600))
        assert b"HTTP/1.1 50" in ask(proxy)


# Plugins.


def test_request_and_response_hooks_run_on_hits() -> None:
    with caching(counting_script(MINUTE)) as (proxy, origin):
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


def test_identity_header_set_by_a_plugin_separates_entries() -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        hooks = """
            def on_request(self, req):
                req.headers.set("X-User", "ann" if req.headers.get("X-Name") == "1" else "bob")
        """
        install(proxy, {"login": hooks})
        names = ["X-Name: 1", "X-Name: 2", "X-Name: 3", "X-Name: 1"]
        assert [body(ask(proxy, "/", name)) for name in names] == [b"1", b"2", b"2", b"1"]


def test_cors_plugin_applies_to_hits_as_it_does_to_misses() -> None:
    fields = b"Cache-Control: public, max-age=60", b"Access-Control-Allow-Origin: *"
    with caching(counting_script(*fields)) as (proxy, _):
        install_builtin(proxy, "cors", {"origins": ["https://a.example"]})
        responses = [ask(proxy, "/", "Origin: https://evil.example") for _ in range(2)]
        assert [body(each) for each in responses] == [b"1", b"1"]
        assert not [each for each in responses if b"Allow-Origin" in each]


def test_sticky_cookie_is_not_cached() -> None:
    secret = {"secret": ["0123456789abcdef"]}
    with caching(counting_script(b"Cache-Control: public, max-age=60")) as (proxy, origin):
        install_builtin(proxy, "sticky", secret)
        first, second = ask(proxy), ask(proxy)
        assert b"Set-Cookie: lb_sticky=" in first
        assert b"fwd=miss; stored" in first  # Stored without the cookie.
        assert b"Set-Cookie" not in second or b"; hit;" in second
        slots = proxy.server.config.cache.store.slots.values()
        assert not any(b"lb_sticky" in each.lines for place in slots for each in place.entries)
        assert len(origin.requests) == 1


def test_response_with_a_session_header_is_not_cached() -> None:
    fields = b"Cache-Control: public, max-age=60", b"X-Visit: 7"
    with caching(counting_script(*fields)) as (proxy, _):
        install_builtin(proxy, "sticky", {"secret": ["0123456789abcdef"], "header": "x-visit"})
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
def test_client_rejected_by_a_plugin_gets_no_cached_response(
    name: str, settings: dict[str, Any], status: bytes
) -> None:
    with caching(counting_script(b"Cache-Control: public, max-age=60")) as (proxy, _):
        assert body(ask(proxy)) == body(ask(proxy)) == b"1"
        install_builtin(proxy, name, settings)
        ask(proxy)
        assert ask(proxy).startswith(b"HTTP/1.1 " + status)


# Other protocols.


def test_http2_clients_get_cache_hits() -> None:
    text = b"x" * 100_000
    with caching(response(text, MINUTE, b'ETag: "v1"')) as (proxy, origin), connect(proxy) as client:
        assert client.ask().body == client.ask().body == text
        assert client.ask(b"/", (b"range", b"bytes=0-4")).body == text[:5]
        assert client.ask(b"/", (b"if-none-match", b'"v1"')).status == 304
        assert client.ask(method=b"HEAD").fields[b"content-length"] == b"100000"
        assert len(origin.requests) == 1
