"""Answers that a cache must not give to others, and those that never became whole."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from lb.model import RouteCache
from lb.proxy.cache.store import PLACES_BYTES_MAX, CacheStore, Key
from wire.cache_kit import MINUTE, ROUTE, ask, body, caching, grow_old
from wire.kit import LISTENER, Connection, read_response, response
from wire.plugin_kit import install

STANDS_IN = b"Cache-Control: max-age=60, stale-if-error=9999"


def telling(*names: bytes) -> Callable[[Connection, int], None]:
    """Answer with these of the request's lines, as an application does that goes by them."""

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            lines = [each for each in request.split(b"\r\n") if each.partition(b":")[0] in names]
            connection.send(response(b"|".join(lines), MINUTE))

    return script


def test_two_fields_that_plugins_set_to_the_same_are_two() -> None:
    hooks = """
    def on_request(self, req):
        req.headers.set("X-Admin" if req.headers.get("x-badge") else "X-Guest", "1")
    """
    with caching(telling(b"X-Admin", b"X-Guest")) as (proxy, _):
        install(proxy, {"one": hooks})
        assert body(ask(proxy, "/", "X-Badge: 7")) == b"X-Admin: 1"
        assert body(ask(proxy)) == b"X-Guest: 1"


def test_who_has_logged_in_with_a_connection_has_answers_alone() -> None:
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
     "X-Forwarded-Port", "X-Forwarded-Prefix", "X-Forwarded-Host"],
)  # fmt: skip
def test_what_a_trusted_proxy_says_makes_another_answer(name: str) -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",))
    with caching(telling(name.encode()), listener=listener) as (proxy, _):
        assert body(ask(proxy, "/", f"{name}: x")).endswith(b"x")
        assert not body(ask(proxy)).endswith(b"x")


def test_a_host_is_not_another_because_a_client_says_so() -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",))
    with caching(telling(b"Host"), listener=listener) as (proxy, _):
        assert body(ask(proxy, "/", "X-Forwarded-Host: a", host="other")) == b"Host: other"
        assert body(ask(proxy, "/", "X-Forwarded-Host: a")) == b"Host: a"
        assert body(ask(proxy)) == b"Host: a"


def numbered(second: Callable[[Connection], None]) -> Callable[[Connection, int], None]:
    """Answer with the request's number, but for the second request."""
    numbers: Iterator[int] = iter(range(1, 100))

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            number = next(numbers)
            if number == 2:
                second(connection)
            else:
                connection.send(response(b"%d" % number, STANDS_IN, b"X-Number: %d" % number))

    return script


def test_an_answer_that_a_plugin_replaces_is_one() -> None:
    hooks = """
    def on_response(self, req, res):
        if res.headers.get("x-number") == "2":
            return reply(502)
    """
    with caching(numbered(lambda to: to.send(response(b"2", STANDS_IN, b"X-Number: 2")))) as (
        proxy,
        _,
    ):
        install(proxy, {"one": hooks})
        ask(proxy)
        grow_old(proxy, 100)
        answer = ask(proxy)
        assert (answer.count(b"HTTP/1.1"), answer[9:12]) == (1, b"502")


def test_what_ends_while_a_plugin_looks_at_it_is_not_kept() -> None:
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
        grow_old(proxy, 100)
        answer = ask(proxy)
        assert (answer.count(b"HTTP/1.1"), answer[9:12]) == (1, b"504")
        assert body(ask(proxy)) == b"3"


def test_an_old_answer_is_whole_where_its_backend_dies_in_its_error() -> None:
    def die(connection: Connection) -> None:
        connection.send(response(b"x" * 100, status=b"500 Oops")[:-50])
        connection.close()

    with caching(numbered(die)) as (proxy, _), proxy.connect() as sock:
        ask(proxy)
        grow_old(proxy, 100)
        for _ in range(2):  # The connection stays.
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert read_response(sock)[1] == b"1"


def test_a_plugin_may_fail_at_a_kept_answer() -> None:
    hooks = """
    def on_response(self, req, res):
        if req.headers.get("x-fail"):
            res.transform_body(self)

    def chunk(self, data):
        raise ValueError

    def end(self):
        return b""
    """
    with caching(response(b"page", MINUTE)) as (proxy, _):  # Which fails for an error in the loop.
        install(proxy, {"one": hooks})
        assert body(ask(proxy)) == b"page"
        assert ask(proxy, "/", "X-Fail: 1")[9:12] == b"500"
        assert body(ask(proxy)) == b"page"


def test_nobody_waits_for_another_ones_news() -> None:
    def script(connection: Connection, _: int) -> None:
        connection.request()
        connection.send(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n6\r\ndata:\n\r\n"
        )
        connection.request()  # Until its client leaves.

    route = replace(ROUTE, cache=RouteCache(default_ttl=1.0))
    with caching(script, route) as (proxy, _), proxy.connect() as one, proxy.connect() as other:
        for sock in (one, other):
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert sock.recv(100).startswith(b"HTTP/1.1 200 OK")


def test_long_urls_take_no_more_room_than_short_ones() -> None:
    def key(number: int) -> Key:
        target = b"/%d?" % number + b"x" * 50_000
        return "shop", "app", b"http", b"a", target, None, b"", False

    store = CacheStore()
    for number in range(1000):
        store.settle(store.place(key(number)))
    assert sum(len(each[4]) for each in store.places) <= PLACES_BYTES_MAX
    assert store._empty_bytes == sum(place.size for place in store.places.values())
