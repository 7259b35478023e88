"""Requests that wait for a fetch share its response or go to the backend concurrently."""

import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count

import pytest

from harness.wire.cache import MINUTE, age_cache, ask, caching, coalesced_requests, purge
from harness.wire.proxy import DEADLINE_S, Connection, Proxy, read_response, response, until
from lb.proxy.cache import background_fetch as background
from lb.proxy.cache.coalescing import WAITS_MAX
from lb.proxy.interfaces.filters import FilterExchange

SECOND = b"Cache-Control: max-age=1"
NOT_MODIFIED = b"HTTP/1.1 304 Not Modified\r\n" + SECOND + b"\r\n\r\n"


def waiting(proxy: Proxy) -> int:
    """Return how many requests wait for another request's fetch."""
    places = proxy.server.config.cache.store.slots.values()
    return int(proxy.call(lambda: sum(len(f.waiting) for p in places for f in p.fetches.values())))


def prolong_fetches(proxy: Proxy, seconds: float) -> None:
    """Make the running fetches look as if they had started earlier."""

    def backdate() -> None:
        for client in proxy.server.clients:
            for exchange in client.exchanges:
                assert isinstance(exchange, FilterExchange)
                for stage in exchange.filters:
                    stage._fetched_at -= seconds  # type: ignore[attr-defined]
                    if (entry := stage._entry) is not None:  # type: ignore[attr-defined]
                        entry.fetched_at -= seconds

    proxy.call(backdate)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"", response(b"page", SECOND)),
        (b"", response(b"page", MINUTE, b"Age: 59")),
        (response(b"page", SECOND)[:-2], b"ge"),
        (b"", NOT_MODIFIED),
    ],
    ids=["slow headers", "large Age", "slow body", "slow 304"],
)
def test_waiters_get_a_response_that_is_stale_on_arrival(before: bytes, after: bytes) -> None:
    go, numbers = threading.Event(), count()

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            if next(numbers) != 1:
                connection.send(response(b"page", MINUTE, b"ETag: 1"))
                continue
            go.wait(DEADLINE_S)
            connection.send(before)
            sent.wait(DEADLINE_S)
            connection.send(after)

    sent = threading.Event()
    with caching(script) as (proxy, origin):
        ask(proxy)
        age_cache(proxy)
        with coalesced_requests(proxy, 5) as socks:
            go.set()
            if before:
                socks[0].recv(1, socket.MSG_PEEK)
            prolong_fetches(proxy, 2.0)
            sent.set()
            assert {read_response(sock)[1] for sock in socks} == {b"page"}
        assert len(origin.requests) == 2
        ask(proxy)  # A later request does not get the stale response.
        assert len(origin.requests) == 3


def first_then_together(first: bytes, others: int, go: threading.Event) -> Callable[..., None]:
    """Send `first` and close; send no other response until `others` requests have arrived."""
    together = threading.Barrier(others)

    def script(connection: Connection, number: int) -> None:
        connection.request()
        if number == 1:
            go.wait(DEADLINE_S)
            connection.send(first)
        else:
            together.wait(DEADLINE_S)
            connection.send(response(b"own", MINUTE, b"Connection: close"))

    return script


@pytest.mark.parametrize(
    ("first", "leader", "waiter"),
    [
        (response(b"page", MINUTE)[:-2], "", ""),
        (response(b"x", b"Connection: close", status=b"503 Down"), "Cookie: a=b\r\n", ""),
        (response(b"x", MINUTE, b"Connection: close"), "", "Cookie: a=b\r\n"),
        (response(b"x", MINUTE, b"Age: 60", b"Connection: close"), "", ""),
        (response(b"x", b"Connection: close", status=b"416 No"), "", ""),
    ],
    ids=["truncated", "error", "not public", "too old", "partial"],
)
def test_waiters_that_cannot_share_a_response_go_concurrently(first: bytes, leader: str, waiter: str) -> None:
    go = threading.Event()
    with caching(first_then_together(first, 4, go)) as (proxy, origin), ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(5)]
        for sock, line in zip(socks, [leader] + [waiter] * 4, strict=True):
            sock.sendall(f"GET / HTTP/1.1\r\nHost: a\r\n{line}\r\n".encode())
            until(lambda: origin.requests)
        until(lambda: waiting(proxy) == 4)
        go.set()
        assert {read_response(sock)[1] for sock in socks[1:]} == {b"own"}


@pytest.mark.parametrize("how", ["purged", "leader leaves"])
def test_a_request_waits_for_a_limited_number_of_fetches(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "ABANDONED_FETCHES_MAX", 0)
    go, size = [threading.Event() for _ in range(WAITS_MAX)], 6
    together = threading.Barrier(size - WAITS_MAX)

    def script(connection: Connection, number: int) -> None:
        connection.request()
        (go[number - 1] if number <= WAITS_MAX else together).wait(DEADLINE_S)
        connection.send(response(b"x", MINUTE, b"Connection: close"))

    with caching(script) as (proxy, origin), coalesced_requests(proxy, size) as socks:
        for number in range(1, WAITS_MAX + 1):
            until(lambda n=number: (len(origin.requests), waiting(proxy)) == (n, size - n))  # type: ignore[misc]
            if how == "purged":
                purge(proxy, route="shop")
                go[number - 1].set()
            else:
                socks[number - 1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1" + bytes(7))
                socks[number - 1].close()
        assert {read_response(sock)[1] for sock in socks[WAITS_MAX:]} == {b"x"}
        for each in go:
            each.set()


def test_a_leader_that_does_not_read_interim_responses_releases_its_waiters() -> None:
    go = threading.Event()
    hint = b"HTTP/1.1 103 Early Hints\r\nLink: </" + b"x" * 30_000 + b">\r\n\r\n"

    def script(connection: Connection, number: int) -> None:
        connection.request()
        if number == 1:
            go.wait(DEADLINE_S)
            connection.send(hint * 4)
            connection.request()
        else:
            connection.send(response(b"x", MINUTE))

    request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
    with (
        caching(script, narrow=True) as (proxy, origin),
        proxy.connect_slowly() as leader,
        proxy.connect() as other,
    ):
        leader.sendall(request)
        until(lambda: origin.requests)
        other.sendall(request)
        until(lambda: waiting(proxy))
        go.set()
        until(lambda: proxy.is_write_blocked)
        assert not waiting(proxy)
        assert read_response(other)[1] == b"x"
