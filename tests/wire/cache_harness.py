"""Helpers for cache tests: a caching worker, and backends that count their requests."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from lb.model import PluginCode, PluginUse, Route, RouteCache, WorkerConfig
from lb.plugin.loader import source_digest
from wire.harness import Connection, Origin, Proxy, response, response_script, until

ROUTE = Route("shop", upstream="app", cache=RouteCache())
PLUGINS = Path(__file__).parents[2] / "plugins"
MINUTE = b"Cache-Control: max-age=60"


@contextmanager
def caching(
    script: Callable[[Connection, int], None] | bytes, route: Route = ROUTE, memory: int = 10**6, **more: Any
) -> Iterator[tuple[Proxy, Origin]]:
    """Run a worker with one cached route. If `script` is bytes, it is every response."""
    script = response_script(script) if isinstance(script, bytes) else script
    with Origin(script) as origin:
        proxy = Proxy([origin], routes=[route], **more)
        proxy._plans = replace(proxy._plans, cache_memory=memory)
        with proxy:
            yield proxy, origin


def ask(proxy: Proxy, path: str = "/", *fields: str, method: str = "GET", host: str = "a") -> bytes:
    """Send a request and return the raw response."""
    lines = "".join(f"{field}\r\n" for field in (f"Host: {host}", *fields))
    return proxy.talk(f"{method} {path} HTTP/1.1\r\n{lines}Connection: close\r\n\r\n".encode())


def counting_script(*fields: bytes, status: bytes = b"200 OK") -> Callable[[Connection, int], None]:
    """Make a backend script whose response body is the request's sequence number."""
    number = iter(range(1, 10_000))

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            connection.send(response(b"%d" % next(number), *fields, status=status))

    return script


def body(answer: bytes) -> bytes:
    return answer.partition(b"\r\n\r\n")[2]


def age_cache(proxy: Proxy, seconds: float = 3600.0) -> None:
    """Age all cached responses by `seconds`."""
    for place in proxy.server.config.cache.store.slots.values():
        for kept in place.entries:
            # Backdating `fetched_at` instead could give a time before boot on a freshly started machine.
            kept.freshness = kept.freshness._replace(age=kept.freshness.age + seconds)


def background_count(proxy: Proxy) -> int:
    """Return the number of background fetches in progress."""
    return int(proxy.call(lambda: len(proxy.server.config.cache.background.exchanges)))


def await_background(proxy: Proxy) -> None:
    """Wait until all background fetches have ended."""
    until(lambda: not background_count(proxy), "the end of the background fetches")


def disconnect(sock: socket.socket) -> None:
    """Close a connection with RST."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1" + bytes(7))
    sock.close()


@contextmanager
def coalesced_requests(proxy: Proxy, size: int = 10) -> Iterator[list[socket.socket]]:
    """Send `size` identical requests; all but the first wait for the first one's fetch."""

    def here() -> int:
        places = proxy.server.config.cache.store.slots.values()
        return sum(1 + len(each.waiting) for place in places for each in place.fetches.values())

    def more_than(count: int) -> Callable[[], bool]:
        return lambda: bool(proxy.call(here) > count)

    with ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(size)]
        for number, sock in enumerate(socks):
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            until(more_than(number), f"{number} waiting requests")
        yield socks


def install_bundled(proxy: Proxy, name: str, settings: dict[str, Any]) -> WorkerConfig:
    """Apply a bundled plugin to all requests, and return the new config."""
    source = (PLUGINS / f"{name}.py").read_bytes()
    digest = source_digest(source)
    plans = replace(
        proxy._plans,
        plugins=(PluginUse(name, "plugins", "closed", json.dumps(settings)),),
        code=(PluginCode(name, digest, f"{name}.py", name),),
    )
    proxy.call(lambda: proxy.server.config.install(plans, None, None, None, None, {digest: source}))
    return plans
