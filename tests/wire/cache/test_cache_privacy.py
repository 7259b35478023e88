"""Responses that the cache must not share between clients, and incomplete responses."""

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from harness.wire.cache import MINUTE, ROUTE, age_cache, ask, body, caching
from harness.wire.plugin import install
from harness.wire.proxy import LISTENER, Connection, read_response, response
from lb.model import Route, RouteCache
from lb.proxy.cache.entry import CacheKey
from lb.proxy.cache.store import EMPTY_SLOTS_BYTES_MAX, CacheStore

pytestmark = pytest.mark.core

STANDS_IN = b"Cache-Control: max-age=60, stale-if-error=9999"


def echoing(*names: bytes) -> Callable[[Connection, int], None]:
    """Make a script that echoes the named request headers."""

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            lines = [each for each in request.split(b"\r\n") if each.partition(b":")[0] in names]
            connection.send(response(b"|".join(lines), MINUTE))

    return script


def test_different_plugin_headers_with_equal_values_separate_entries() -> None:
    hooks = """
    def on_request(self, req):
        req.headers.set("X-Admin" if req.headers.get("x-badge") else "X-Guest", "1")
    """
    with caching(echoing(b"X-Admin", b"X-Guest")) as (proxy, _):
        install(proxy, {"one": hooks})
        assert body(ask(proxy, "/", "X-Badge: 7")) == b"X-Admin: 1"
        assert body(ask(proxy)) == b"X-Guest: 1"


@pytest.mark.parametrize("name", ["X-Badge", "x-badge", "X.Badge"])
@pytest.mark.parametrize("plugin_route", [ROUTE.name, "other"])
def test_header_that_a_plugin_reads_is_a_credential_on_every_route(name: str, plugin_route: str) -> None:
    hooks = """
    credential_headers = ("X-Badge",)
    def on_request(self, req):
        return None
    """
    with caching(echoing(name.encode())) as (proxy, origin):
        proxy._plans = replace(proxy._plans, routes=(ROUTE, Route("other", path="/other", upstream="app")))
        install(proxy, {"one": hooks}, route=plugin_route)
        for user in ("alice", "bob"):
            assert body(ask(proxy, "/", f"{name}: {user}")).endswith(user.encode())
        assert [body(ask(proxy, "/", f"X-Badges: {number}")) for number in range(2)] == [b"", b""]
        assert len(origin.requests) == 3, "requests without the header are still cached"


def test_cookie_that_a_plugin_reads_is_never_ignored() -> None:
    hooks = """
    credential_cookies = ("badge",)
    def on_request(self, req):
        return None
    """
    route = replace(ROUTE, cache=RouteCache(ignore_cookies=("*",)))
    with caching(echoing(b"Cookie"), route) as (proxy, _):
        install(proxy, {"one": hooks})
        assert body(ask(proxy, "/", "Cookie: a=1")) == b""
        for user in (b"alice", b"bob"):
            assert body(ask(proxy, "/", f"Cookie: a=1; badge={user.decode()}")) == b"Cookie: badge=" + user


def test_ntlm_authenticated_connection_bypasses_the_cache() -> None:
    def script(connection: Connection, _: int) -> None:
        who = b"nobody"
        while (request := connection.request()) is not None:
            who = b"alice" if b"NTLM" in request else who
            connection.send(response(who, MINUTE))

    def say(sock: socket.socket, field: bytes = b"") -> bytes:
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n%b\r\n" % field)
        return read_response(sock)[1]

    with caching(script) as (proxy, _), proxy.connect() as alice:
        assert say(alice, b"Authorization: NTLM hello\r\n") == b"alice"
        assert say(alice) == b"alice"
        assert body(ask(proxy)) == b"nobody"
        assert say(alice) == b"alice"


@pytest.mark.parametrize(
    "name",
    ["Remote-User", "Tailscale-User-Login", "X-Forwarded-Email", "X-Forwarded-Client-Cert",
     "X-Forwarded-Port", "X-Forwarded-Prefix", "X-Forwarded-Host", "X-Login"],
)  # fmt: skip
def test_headers_from_a_trusted_proxy_separate_entries(name: str) -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",), trusted_headers=(name.lower(),))
    with caching(echoing(name.encode()), listener=listener) as (proxy, _):
        assert body(ask(proxy, "/", f"{name}: x")).endswith(b"x")
        assert not body(ask(proxy)).endswith(b"x")


def test_x_forwarded_host_does_not_replace_host_in_the_key() -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",), trusted_headers=("x-forwarded-host",))
    with caching(echoing(b"Host"), listener=listener) as (proxy, _):
        assert body(ask(proxy, "/", "X-Forwarded-Host: a", host="other")) == b"Host: other"
        assert body(ask(proxy, "/", "X-Forwarded-Host: a")) == b"Host: a"
        assert body(ask(proxy)) == b"Host: a"


def numbered(second: Callable[[Connection], None]) -> Callable[[Connection, int], None]:
    """Make a script that returns the request number, but calls `second` for request 2."""
    numbers: Iterator[int] = iter(range(1, 100))

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            number = next(numbers)
            if number == 2:
                second(connection)
            else:
                connection.send(response(b"%d" % number, STANDS_IN, b"X-Number: %d" % number))

    return script


def test_response_replaced_by_a_plugin_is_the_only_one_sent() -> None:
    hooks = """
    def on_response(self, req, res):
        if res.headers.get("x-number") == "2":
            return reply(502)
    """
    with caching(numbered(lambda to: to.send(response(b"2", STANDS_IN, b"X-Number: 2")))) as (proxy, _):
        install(proxy, {"one": hooks})
        ask(proxy)
        age_cache(proxy, 100)
        reply = ask(proxy)
        assert (reply.count(b"HTTP/1.1"), reply[9:12]) == (1, b"502")


def test_response_that_times_out_during_a_hook_is_not_cached() -> None:
    hooks = """
    async def on_response(self, req, res):
        if res.headers.get("x-number") == "2":
            await asyncio.sleep(20)
    """
    half = response(b"2" * 10, STANDS_IN, b"X-Number: 2")[:-5]
    script = numbered(lambda to: to.send(half))
    with caching(script, replace(ROUTE, timeout=0.3)) as (proxy, _):
        install(proxy, {"one": hooks})
        ask(proxy)
        age_cache(proxy, 100)
        reply = ask(proxy)
        assert (reply.count(b"HTTP/1.1"), reply[9:12]) == (1, b"504")
        assert body(ask(proxy)) == b"3"


def test_stale_response_is_complete_if_the_backend_error_is_truncated() -> None:
    def die(connection: Connection) -> None:
        connection.send(response(b"x" * 100, status=b"500 Oops")[:-50])
        connection.close()

    with caching(numbered(die)) as (proxy, _), proxy.connect() as sock:
        ask(proxy)
        age_cache(proxy, 100)
        for _ in range(2):  # The connection stays open.
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert read_response(sock)[1] == b"1"


def test_plugin_failure_on_a_hit_leaves_the_entry_intact() -> None:
    hooks = """
    def on_response(self, req, res):
        if req.headers.get("x-fail"):
            res.transform_body(self)

    def chunk(self, data):
        raise ValueError

    def end(self):
        return b""
    """
    with caching(response(b"page", MINUTE)) as (proxy, _):  # Fails on any event loop error.
        install(proxy, {"one": hooks})
        assert body(ask(proxy)) == b"page"
        assert ask(proxy, "/", "X-Fail: 1")[9:12] == b"500"
        assert body(ask(proxy)) == b"page"


def test_event_streams_are_not_coalesced() -> None:
    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n6\r\ndata:\n\r\n"
        )
        connection.request()  # Blocks until the client disconnects.

    route = replace(ROUTE, cache=RouteCache(default_ttl=1.0))
    with caching(script, route) as (proxy, _), proxy.connect() as one, proxy.connect() as other:
        for sock in (one, other):
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert sock.recv(100).startswith(b"HTTP/1.1 200 OK")


def test_memory_for_long_cache_keys_is_limited() -> None:
    def key(number: int) -> CacheKey:
        target = b"/%d?" % number + b"x" * 50_000
        return "shop", "app", b"http", b"a", target, None, b"", False

    store = CacheStore()
    for number in range(1000):
        store.release_slot(store.get_or_create_slot(key(number)))
    assert sum(len(each[4]) for each in store.slots) <= EMPTY_SLOTS_BYTES_MAX
    assert store._empty_bytes == sum(place.size for place in store.slots.values())
