"""Helpers for cache tests: a caching worker, and backends that count their requests."""

import json
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any

from harness.wire.proxy import Connection, Origin, Proxy, response, response_script, until
from lb.model import PluginCode, PluginUse, Route, RouteCache, WorkerConfig
from lb.plugin.loader import source_digest
from lb.proxy.cache.entry import CacheSlot, decode_entry, file_of
from lb.proxy.cache.purges import PurgeScope

ROUTE = Route("shop", upstream="app", cache=RouteCache())
PLUGINS = Path(__file__).parents[3] / "plugins"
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


class MediaScript:
    """
    A backend script that serves `content` for every path, with ranges and revalidation.

    A path that contains `chunked` gets no Content-Length, and one that contains `private` is not cacheable.
    """

    def __init__(self, size: int) -> None:
        self.content = Random(size).randbytes(size)
        self.etag = b'"1"'
        self.status = b"200 OK"
        self.requests: list[bytes] = []

    @property
    def full_fetches(self) -> int:
        return sum(not re.search(rb"(?i)^HEAD|\n(range|if-none-match):", each) for each in self.requests)

    def __call__(self, connection: Connection, _: int) -> None:
        with suppress(ConnectionError):
            while (request := connection.request()) is not None:
                self.requests.append(request)
                reply = self._respond(request)
                connection.send(reply.removesuffix(body(reply)) if request.startswith(b"HEAD") else reply)

    def _respond(self, request: bytes) -> bytes:
        content, control = self.content, b"private" if b"private" in request else b"public, max-age=600"
        fields = b"Cache-Control: %b\r\nETag: %b" % (control, self.etag)
        if self.status != b"200 OK":
            return response(b"failed", status=self.status)
        if b"If-Match: " in request and b"If-Match: " + self.etag not in request:
            return response(b"from the backend", status=b"412 Precondition Failed")
        if b"If-None-Match: " + self.etag in request:
            return b"HTTP/1.1 304 Not Modified\r\n%b\r\n\r\n" % fields
        if found := re.search(rb"(?i)\nrange: bytes=(\d+)-(\d*)", request):
            first, last = int(found[1]), int(found[2] or len(content) - 1)
            place = b"Content-Range: bytes %d-%d/%d" % (first, last, len(content))
            return response(content[first : last + 1], fields, place, status=b"206 Partial Content")
        if b"chunked" in request:
            head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n%b\r\n\r\n" % fields
            return b"%b%x\r\n%b\r\n0\r\n\r\n" % (head, len(content), content)
        return response(content, fields)


def body_files(directory: Path) -> list[Path]:
    """Return the disk cache's files below a directory, except those with which workers test the disk."""
    return sorted(each for each in directory.rglob("*.body") if not each.name.startswith("0" * 32))


def body(reply: bytes) -> bytes:
    return reply.partition(b"\r\n\r\n")[2]


def age_cache(proxy: Proxy, seconds: float = 3600.0) -> None:
    """Age all cached responses by `seconds`."""
    store = proxy.server.config.cache.store
    ring = store.ring
    assert ring is not None
    copies = {each.record.metadata: each for each in store._order if each.record is not None}
    slot = CacheSlot(("", "", b"", b"", b"", None, b"", False))
    records = [each for each in map(ring._read_record, ring._positions) if each is not None]
    for record, content in [(each, ring.read_body(each, 0, each.length)) for each in records]:
        assert content is not None
        file = file_of(record)
        entry = copies.get(record.metadata) or decode_entry(CacheSlot(file[1]) if file else slot, record)
        # Backdating `fetched_at` instead could give a time before boot on a freshly started machine.
        entry.freshness = entry.freshness._replace(age=entry.freshness.age + seconds)
        for old in ring.find(record.digest):  # An earlier `append` may have moved it.
            if old.metadata == record.metadata:
                ring.unlink(old)
        entry.record = ring.append(record.digest, entry.encode_metadata(), content)
        if entry.record is not None and entry.disputed:
            ring.set_flag(entry.record)


def purge(proxy: Proxy, at: float | None = None, **scope: str) -> None:
    """Give a worker one more purge, which the controller learned of at monotonic time `at`, or now."""
    log = proxy.server.config.purges
    rows = [(when, "", *each) for when, each in (*log._purges, (at or monotonic(), PurgeScope(**scope)))]
    proxy.call(lambda: log.replace(rows))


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


def install_builtin(proxy: Proxy, name: str, settings: dict[str, Any]) -> WorkerConfig:
    """Apply a built-in plugin to all requests, and return the new config."""
    source = (PLUGINS / f"{name}.py").read_bytes()
    digest = source_digest(source)
    plans = replace(
        proxy._plans,
        plugins=(PluginUse(name, "plugins", "closed", json.dumps(settings)),),
        code=(PluginCode(name, digest, f"{name}.py", name),),
    )
    proxy.call(lambda: proxy.server.config.install(plans, None, None, None, None, {digest: source}))
    return plans
