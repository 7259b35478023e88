"""
Closed connections are freed by reference counting, without the garbage collector.

Reference cycles last until a collection, which workers run rarely. These tests disable the
collector, open and close each kind of connection, and count the objects that remain.
"""

import gc
import os
import socket
import ssl
import struct
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from enum import Enum
from itertools import chain
from types import FunctionType, ModuleType
from typing import Any, Final

import pytest
from h2.connection import H2Connection
from h2.events import RequestReceived

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import (
    GET,
    GET_CLOSE,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import PEM_FILES, TLS, connected, tls_endpoint, tls_origin, trusting_context
from harness.wire.tls import upstream as by_tls
from http2.harness import PREFACE, Client, Script, connect, h2_script, send_ok
from lb.model import (
    AccessLog,
    Buffer,
    Endpoint,
    Keepalive,
    ListenerLimits,
    ListenerTimeouts,
    Upstream,
    UpstreamTimeouts,
)
from lb.proxy.backends.attempts import NO_ATTEMPTS
from lb.proxy.clients import http1
from lb.proxy.clients.null_client import NULL_CLIENT
from lb.proxy.records.access_log import AccessLogWriter
from lb.proxy.records.request_monitor import RequestMonitor
from lb.proxy.serving import server
from lb.proxy.sockets import deadlines
from lb.proxy.worker_state import WorkerState
from lb.support.gc_control import gc_paused
from lb.support.linux import malloc_trim
from wire.streams.test_tunnel import ASK, HELLO, SWITCHING, echoing, open_tunnel, read_exactly

COUNT: Final = 8  # connections per kind; more than COUNT - 2 objects of a type is a leak
BIG: Final = response(bytes(3_000_000))
LONG: Final = response(bytes(300_000))  # more than a slow client's socket buffers hold
QUICK: Final = ListenerTimeouts(header=0.1, stall=0.1, idle=0.1)
POST: Final = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n"
V1: Final = b"PROXY TCP4 1.2.3.4 5.6.7.8 9 10\r\n"
# Per request, whatever its size. The largest record has two attempts and the text of a TLS error.
REMEMBERED_BYTES_MAX: Final = 2_700
LASTING: Final = (type, ModuleType, FunctionType, Enum, WorkerState)  # Shared objects.
MODULES: Final = ("lb", "uvloop", "asyncio", "_asyncio", "_ssl")

Visit = Callable[[Proxy], None]
Serving = AbstractContextManager[Proxy]


@pytest.fixture(autouse=True)
def _quick_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)
    monkeypatch.setattr(http1, "LINGER_S", 0.05)


def objects() -> Counter[str]:
    """Count the live objects of Accord, the event loop and OpenSSL, by type."""
    found: Counter[str] = Counter()
    for each in gc.get_objects():
        kind = each if isinstance(each, FunctionType) else type(each)
        if str(kind.__module__).partition(".")[0] in MODULES:
            found[f"{kind.__module__}.{kind.__qualname__}"] += 1
    return found


@contextmanager
def remembering(proxy: Proxy) -> Iterator[Callable[[], list[int]]]:
    """
    Make the log retain exchange objects, as it does for every format except JSON.

    The yielded function discards the retained exchanges and returns their sizes.
    """
    worker = proxy.server.worker
    log = AccessLogWriter(AccessLog(output=os.devnull, format="combined"), "a", 0, worker.meters)
    worker.log, worker.log_wants_head, worker.failed = log, True, log.recent.failed

    def forget() -> list[int]:
        log.flush()
        retained = [*chain.from_iterable(log.recent._batches), *log.recent.failed, *worker.monitor.retained()]
        weights = list(map(weight, retained))
        log.recent._batches.clear()
        log.recent.failed.clear()
        worker.monitor = RequestMonitor()
        return weights

    try:
        yield lambda: proxy.call(forget)
    finally:
        proxy.call(log.close)


def weight(exchange: object) -> int:
    """Return the size in bytes of everything reachable from an exchange, except shared objects."""
    size, seen, found = 0, {id(NULL_CLIENT), id(NO_ATTEMPTS)}, [exchange]
    while found:
        each = found.pop()
        if id(each) not in seen and not isinstance(each, LASTING):
            seen.add(id(each))
            size += sys.getsizeof(each)
            found += gc.get_referents(each)
    return size


# Each kind of connection consists of a proxy setup and a client behaviour.


@contextmanager
def served(script: Callable[[Connection, int], None] | None = None, **how: Any) -> Iterator[Proxy]:
    with Origin(script or response_script(response())) as origin, Proxy([origin], **how) as proxy:
        yield proxy


def in_tls(script: Callable[[Connection, int], None] | None = None, **how: Any) -> Serving:
    listener = replace(how.pop("listener", LISTENER), tls=TLS)
    return served(script, listener=listener, material=PEM_FILES, **how)


@contextmanager
def behind_tls(script: Script, upstream: Upstream, *alpn: str) -> Iterator[Proxy]:
    with (
        tls_origin(script, alpn=alpn) as origin,
        Proxy([tls_endpoint(origin)], material=PEM_FILES, upstream=upstream) as proxy,
    ):
        yield proxy


def closing(connection: Connection, number: int) -> None:
    """Respond once and close."""
    connection.request()
    connection.send(response(b"ok", b"Connection: close"))


def resetting(connection: Connection, number: int) -> None:
    connection.request()
    connection.reset()


def one_stream(connection: Connection, number: int) -> None:
    """Respond to one HTTP/2 request and close."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        send_ok(h2, event)
        h2.close_connection()

    h2_script(handle)(connection, number)


def silent(connection: Connection, number: int) -> None:
    connection.request()
    connection.request()


def ask(proxy: Proxy, raw_bytes: bytes = GET) -> None:
    with proxy.connect() as sock:
        sock.sendall(raw_bytes)
        read_response(sock)


def send(proxy: Proxy, raw_bytes: bytes) -> None:
    """Send bytes, half-close and read until EOF, ignoring errors."""
    with proxy.connect() as sock, suppress(OSError):
        sock.sendall(raw_bytes)
        sock.shutdown(socket.SHUT_WR)
        read_all(sock)


def reset(proxy: Proxy, raw_bytes: bytes) -> None:
    with proxy.connect() as sock:
        sock.sendall(raw_bytes)
        until(lambda: proxy.clients)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def stay_silent(proxy: Proxy, raw_bytes: bytes = b"") -> None:
    """Send bytes, then stay idle until the proxy closes the connection."""
    with proxy.connect() as sock:
        sock.sendall(raw_bytes)
        read_all(sock)


def ask_in_tls(proxy: Proxy, raw_bytes: bytes = GET) -> None:
    with connected(proxy) as sock:
        sock.sendall(raw_bytes)
        read_response(sock)


def send_close_notify(proxy: Proxy) -> None:
    with connected(proxy) as sock:
        sock.sendall(GET)
        read_response(sock)
        with suppress(OSError):
            sock.unwrap()


def reset_in_tls(proxy: Proxy) -> None:
    with connected(proxy) as sock:
        sock.sendall(POST % 10)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def refuse_certificate(proxy: Proxy) -> None:
    with proxy.connect() as sock, suppress(ssl.SSLError):
        ssl.create_default_context().wrap_socket(sock, server_hostname="a.example")


def read_to_end_in_tls(proxy: Proxy) -> None:
    with connected(proxy) as sock:
        while sock.recv(1000):
            pass


def ask_in_tls_behind_header(proxy: Proxy) -> None:
    with proxy.connect() as raw:
        raw.sendall(V1)
        with trusting_context().wrap_socket(raw, server_hostname="a.example") as sock:
            sock.sendall(GET)
            read_response(sock)


def ask_in_http2(proxy: Proxy) -> None:
    with connect(proxy) as client:
        client.ask()


def ask_in_http2_by_tls(proxy: Proxy) -> None:
    context = trusting_context()
    context.set_alpn_protocols(["h2"])
    with connected(proxy, context=context) as sock, Client(sock) as client:
        client.ask()


def leave_http2(proxy: Proxy) -> None:
    """Disconnect with a request in flight."""
    with connect(proxy) as client:
        client.send(method=b"POST", body=b"abc", end=False)
        until(lambda: proxy.clients)


def upload(proxy: Proxy) -> None:
    ask(proxy, POST % len(LONG) + LONG)


def download_slowly(proxy: Proxy) -> None:
    with proxy.connect_slowly() as sock:
        sock.sendall(GET)
        read_response(sock)


def leave_download(proxy: Proxy) -> None:
    with proxy.connect_slowly() as sock:
        sock.sendall(GET)
        sock.recv(1000)


def talk_in_tunnel(proxy: Proxy) -> None:
    with open_tunnel(proxy) as sock:
        assert read_exactly(sock, len(HELLO)) == HELLO


def talk_in_tunnel_by_tls(proxy: Proxy) -> None:
    with connected(proxy) as sock:
        sock.sendall(ASK)
        read_exactly(sock, len(SWITCHING))


HASTY = replace(LISTENER, timeouts=QUICK)
PROXIED = replace(LISTENER, proxy_protocol=True, trusted_proxies=("127.0.0.1",), timeouts=QUICK)
LONG_TIMEOUTS = replace(PROXIED, timeouts=LISTENER.timeouts)  # handshakes are slow on a busy machine
COUNTED = replace(LISTENER, limits=ListenerLimits(connections_per_client=100))
FULL = replace(LISTENER, limits=ListenerLimits(connections_per_client=0, connections=0))
MEMORY = Upstream("app", buffer=Buffer(8_000_000, 8_000_000))
DISK = Upstream("app", buffer=Buffer(16_000, 16_000, 8_000_000))
FEW = Upstream("app", keepalive=Keepalive(idle_max=2))
H2 = Upstream("app", protocol="h2", timeouts=UpstreamTimeouts(connect=30.0))
BY_TLS = by_tls()
SOON = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.1))
HOOKS = """
    async def on_request(self, request):
        await asyncio.sleep(0)

    def on_response(self, request, response):
        response.headers["X-Seen"] = "1"
        response.watch_body(self)

    def chunk(self, data):
        pass

    def end(self):
        pass
"""


@contextmanager
def plugged() -> Iterator[Proxy]:
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": HOOKS}) as proxy:
        yield proxy


@contextmanager
def nobody() -> Iterator[Proxy]:
    with Proxy([Endpoint("127.0.0.1:9", "127.0.0.1:9")]) as proxy:
        yield proxy


@contextmanager
def nobody_by_tls() -> Iterator[Proxy]:
    gone = Endpoint("x", "https://127.0.0.1:9", host="127.0.0.1")
    with Proxy([gone], material=PEM_FILES, upstream=BY_TLS) as proxy:
        yield proxy


def serve(script: Script | None = None, **how: Any) -> Callable[[], Serving]:
    return lambda: served(script, **how)


def tls(script: Script | None = None, **how: Any) -> Callable[[], Serving]:
    return lambda: in_tls(script, **how)


def https(script: Script, upstream: Upstream = BY_TLS, *alpn: str) -> Callable[[], Serving]:
    return lambda: behind_tls(script, upstream, *alpn)


KINDS: dict[str, tuple[Callable[[], Serving], Visit]] = {
    "plain": (served, ask),
    "plain closed by us": (served, lambda proxy: ask(proxy, GET_CLOSE)),
    "tls": (in_tls, ask_in_tls),
    "tls closed by us": (in_tls, lambda proxy: ask_in_tls(proxy, GET_CLOSE)),
    "tls with goodbye": (in_tls, send_close_notify),
    "tls idle": (tls(listener=HASTY), read_to_end_in_tls),
    "tls reset": (in_tls, reset_in_tls),
    "tls refused by its client": (in_tls, refuse_certificate),
    "tls without a hello": (in_tls, lambda proxy: send(proxy, b"")),
    "tls with half a hello": (in_tls, lambda proxy: send(proxy, b"\x16\x03\x01\x02\x00\x01")),
    "tls silent": (tls(listener=HASTY), stay_silent),
    "no tls": (in_tls, lambda proxy: send(proxy, GET)),
    "http2": (served, ask_in_http2),
    "http2 by tls": (in_tls, ask_in_http2_by_tls),
    "http2, repeated header": (serve(response_script(response(b"", b"X-A: 1", b"X-A: 1"))), ask_in_http2),
    "http2 left": (served, leave_http2),
    "http2 broken": (served, lambda proxy: send(proxy, PREFACE + b"\0" * 100)),
    "half a head": (served, lambda proxy: send(proxy, b"GET / HTT")),
    "half a head, silent": (serve(listener=HASTY), lambda proxy: stay_silent(proxy, b"GET / HTT")),
    "no http": (served, lambda proxy: send(proxy, b"\0\0\0\0\r\n\r\n")),
    "half a body": (served, lambda proxy: send(proxy, POST % 10 + b"abc")),
    "reset": (serve(upstream=FEW), lambda proxy: reset(proxy, POST % 10 + b"abc")),
    "upload": (served, upload),
    "download": (serve(response_script(BIG)), ask),
    "slow download": (serve(response_script(LONG)), download_slowly),
    "download left": (serve(response_script(LONG), narrow=True), leave_download),
    "buffered upload": (serve(upstream=MEMORY), upload),
    "buffered download": (
        serve(response_script(LONG), upstream=MEMORY, narrow=True), download_slowly),
    "upload on disk": (serve(upstream=DISK), upload),
    "download on disk": (
        serve(response_script(LONG), upstream=DISK, narrow=True), download_slowly),
    "buffered download left": (
        serve(response_script(LONG), upstream=MEMORY, narrow=True), leave_download),
    "download on disk left": (
        serve(response_script(LONG), upstream=DISK, narrow=True), leave_download),
    "tunnel": (serve(echoing), talk_in_tunnel),
    "tunnel by tls": (tls(echoing), talk_in_tunnel_by_tls),
    "proxy header": (serve(listener=PROXIED), lambda proxy: ask(proxy, V1 + GET)),
    "half a proxy header": (serve(listener=PROXIED), lambda proxy: send(proxy, V1[:10])),
    "wrong proxy header": (serve(listener=PROXIED), lambda proxy: send(proxy, GET)),
    "proxy header, silent": (serve(listener=PROXIED), stay_silent),
    "proxy header and tls": (tls(listener=LONG_TIMEOUTS), ask_in_tls_behind_header),
    "counted": (serve(listener=COUNTED), ask),
    "counted in tls": (tls(listener=COUNTED), ask_in_tls),
    "one too many": (serve(listener=FULL), stay_silent),
    "plugins": (plugged, ask),
    "backend that closes": (serve(closing), ask),
    "backend that resets": (serve(resetting), ask),
    "unresponsive backend": (
        serve(silent, upstream=SOON), ask),
    "backend that is not there": (nobody, ask),
    "https backend that is not there": (
        nobody_by_tls, ask),
    "https backend": (https(response_script(response())), ask),
    "https backend that closes": (https(closing), ask),
    "https backend that resets": (https(resetting), ask),
    "https backend of another name": (https(closing, by_tls(server_name="other.example")), ask),
    "https backend, tunnel": (https(echoing), talk_in_tunnel),
    "http2 backend of another name": (
        https(one_stream, replace(by_tls(server_name="other.example"), protocol="h2"), "h2"), ask),
    "http2 backend": (serve(one_stream, upstream=H2), ask),
    "http2 backend by tls": (https(one_stream, replace(BY_TLS, protocol="h2"), "h2"), ask),
    "no http2 backend": (serve(closing, upstream=H2), ask),
}  # fmt: skip


@pytest.mark.heavy
@pytest.mark.parametrize("kind", KINDS)
def test_closed_connections_leak_no_objects(kind: str) -> None:
    serving, visit = KINDS[kind]
    with serving() as proxy, remembering(proxy) as forget:
        for _ in range(2):
            visit(proxy)
        until(lambda: not proxy.clients, "nobody connected")
        forget()
        gc.collect()
        with gc_paused():
            before = objects()
            for _ in range(COUNT):
                visit(proxy)

            def left() -> dict[str, int]:
                weights.extend(forget())
                return {k: n for k, n in (objects() - before).items() if n > COUNT - 2}

            weights: list[int] = []
            with suppress(AssertionError):
                until(lambda: not left(), "nothing left")
            assert not left()
            assert max(weights, default=0) < REMEMBERED_BYTES_MAX


def test_memory_is_returned_to_the_os_after_many_disconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: heap fragmentation kept the memory of 800 closed connections in the worker."""
    given: list[int] = []
    monkeypatch.setattr(server, "TRIM_AFTER_CLIENTS", 6)
    monkeypatch.setattr(server, "TRIM_INTERVAL_S", 3600.0)
    with served() as proxy:

        def note() -> None:
            given.append(proxy.clients)
            malloc_trim()

        monkeypatch.setattr(server, "malloc_trim", note)
        socks = [proxy.connect() for _ in range(10)]
        until(lambda: proxy.clients == 10, "all of them")
        proxy.await_ticks(2)
        for sock in socks[:4]:
            sock.close()
        until(lambda: proxy.clients == 6, "some gone")
        proxy.await_ticks(2)
        assert not given
        for sock in socks[4:]:
            sock.close()
        until(lambda: given, "the rest gone")
        proxy.await_ticks(2)
        assert len(given) == 1


def test_memory_is_returned_to_the_os_regularly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a worker kept 10 to 30 MiB of free memory after it had been overloaded."""
    given: list[None] = []
    monkeypatch.setattr(server, "TRIM_INTERVAL_S", 0.01)
    monkeypatch.setattr(server, "malloc_trim", lambda: given.append(None))
    monkeypatch.setattr(server, "thread_time", lambda: 0.0)
    with served():
        until(lambda: len(given) >= 2, "two trims without any client")
