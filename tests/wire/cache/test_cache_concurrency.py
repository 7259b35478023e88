"""Cache stress test with concurrent, misbehaving clients and backends."""

import threading
from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from harness.wire.cache import MINUTE, ROUTE, age_cache, background_count, body, caching
from harness.wire.proxy import DEADLINE_S, Connection, Proxy, read_all, response, until
from lb.model import RouteCache

pytestmark = pytest.mark.core

DIRECTIVES = b"max-age=0", b"max-age=60", b"public, max-age=60", b"private", b"s-maxage=1"
FIELDS = "", "", "Cookie: a=b\r\n", "Range: bytes=5-\r\n", "X-Leaves: 1\r\n", 'If-None-Match: "1"\r\n'


def moody(seed: int) -> Callable[[Connection, int], None]:
    """Make a script that returns the path's digit with random headers, or fails at random."""

    def script(connection: Connection, number: int) -> None:
        rng = Random(seed * 1000 + number)
        while (request := connection.request()) is not None:
            text = request.split(b" ")[1][1:] * rng.choice([0, 10, 70_000, 300_000])
            fields = (b"Cache-Control: " + rng.choice(DIRECTIVES), b'ETag: "%d"' % rng.randrange(2))
            match rng.randrange(8):
                case 0:
                    return
                case 1:
                    connection.send(response(text, *fields)[:-5])
                    return
                case 2:
                    connection.send(response(text, *fields, status=b"503 Down"))
                case 3 if b"If-None-Match" in request:
                    connection.send(b"HTTP/1.1 304 Not Modified\r\n" + MINUTE + b"\r\n\r\n")
                case _:
                    connection.send(response(text, *fields))

    return script


def visit(proxy: Proxy, rng: Random, strange: list[bytes]) -> None:
    """Request pages, sometimes slowly or partly, and collect bytes of other pages in `strange`."""
    for _ in range(15):
        page, fields = rng.randrange(1, 4), rng.choice(FIELDS)
        if rng.randrange(4) == 0:
            proxy.call(lambda: age_cache(proxy, 61.0))
        method = rng.choice(["GET", "GET", "GET", "GET", "HEAD", "DELETE"])
        with proxy.connect_slowly() if rng.randrange(3) == 0 else proxy.connect() as sock:
            head = f"{method} /{page} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{fields}\r\n"
            sock.sendall(head.encode())
            if "Leaves" in fields:
                sock.recv(1000)
            else:
                strange.append(body(read_all(sock)).strip(b"%d" % page))


@pytest.mark.parametrize("seed", [1, 2])
def test_responses_are_never_mixed_up_and_nothing_leaks(seed: int) -> None:
    route = replace(ROUTE, cache=RouteCache(stale=100.0))
    strange: list[bytes] = []
    with caching(moody(seed), route, memory=1_000_000, narrow=True) as (proxy, _):
        visitors = [
            threading.Thread(target=visit, args=(proxy, Random(seed * 77 + number), strange))
            for number in range(8)
        ]
        for each in visitors:
            each.start()
        for each in visitors:
            each.join(DEADLINE_S)
        until(lambda: not (proxy.clients or background_count(proxy) or proxy.running), "the end of all")

        store = proxy.server.config.cache.store
        places = tuple(store.slots.values())
        cached = [each for place in places for each in place.entries]
        # Allow the proxy's 5xx pages.
        assert not [each for each in strange if each and each[:2] != b"50"]
        assert store.bytes == sum(each.size for each in cached) <= store.bytes_max
        assert not any(each.readers for each in cached)
        assert not any(place.fetches for place in places)
