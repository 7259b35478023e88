"""Plugins see the whole request body even if it arrives while an async hook is waiting."""

import contextlib
import socket
from dataclasses import replace

import pytest

from harness.wire.plugin import plugin, proxy_with_hooks
from harness.wire.proxy import Origin, read_response, response, response_script, until
from lb.model import Route

BODY = b"first, second and third, " * 40
WAITS = """
def start(self):
    self.gate = asyncio.Event()
    self.waiting = 0
async def on_request(self, req):
    self.waiting += 1
    await self.gate.wait()
"""
DOUBLES = """
def on_request(self, req):
    class Double:
        def chunk(self, data):
            return data + data
        def end(self):
            return b"end"
    req.transform_body(Double())
"""
WATCHES = """
def on_request(self, req):
    seen = self.seen = bytearray()
    class Watch:
        def chunk(self, data):
            seen.extend(data)
        def end(self):
            seen.extend(b"|end")
    req.watch_body(Watch())
"""
ALL_AT_ONCE = [
    b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(BODY), BODY),
    b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n"
    % (len(BODY), BODY),
]


def released(proxy: object, name: str = "one") -> None:
    """Wait until a hook is blocked, then release it."""
    until(lambda: plugin(proxy, name).waiting, "somebody waits")  # type: ignore[arg-type]
    proxy.call(plugin(proxy, name).gate.set)  # type: ignore[attr-defined, arg-type]


@pytest.mark.parametrize("whole", ALL_AT_ONCE, ids=["length", "chunks"])
def test_transform_applies_to_data_received_before_it_was_set(whole: bytes) -> None:
    """Mixing the old length with chunked framing would look like two requests to a backend."""
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS, "two": DOUBLES}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(whole)
        released(proxy)
        assert read_response(sock)[1] == b"ok"
        (got,) = origin.requests
        whole = BODY + BODY + b"end"
        assert b"\r\nContent-Length: %d\r\n" % len(whole) in got
        assert got.endswith(b"\r\n\r\n" + whole)


@pytest.mark.parametrize("whole", ALL_AT_ONCE, ids=["length", "chunks"])
def test_watcher_sees_data_received_before_it_was_set(whole: bytes) -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS, "two": WATCHES}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(whole)
        released(proxy)
        assert read_response(sock)[1] == b"ok"
        assert bytes(plugin(proxy, "two").seen) == BODY + b"|end"
        (got,) = origin.requests
        assert b"\r\nContent-Length: %d\r\n" % len(BODY) in got
        assert got.endswith(b"\r\n\r\n" + BODY)


def test_upload_during_an_async_hook_is_paused_and_not_lost() -> None:
    """The proxy stops reading while the hook waits, and reads the rest afterwards."""
    body = bytes(range(256)) * 48 * 1024
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS, "two": WATCHES}) as proxy,
        proxy.connect() as sock,
    ):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(body))
        until(lambda: plugin(proxy).waiting, "it waits")
        sock.settimeout(0.5)
        sent = 0
        with contextlib.suppress(TimeoutError):
            while sent < len(body):
                sent += sock.send(body[sent : sent + 65_536])
        assert sent < len(body), "what the kernel holds is full, and we take no more"
        sock.settimeout(20)
        released(proxy)
        sock.sendall(body[sent:])
        assert read_response(sock)[1] == b"ok"
        assert bytes(plugin(proxy, "two").seen) == body + b"|end"
        assert origin.requests[0].endswith(body)


def test_upstream_removed_during_a_hook_still_serves_the_request() -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: plugin(proxy).waiting, "it waits")
        gate = plugin(proxy).gate
        without = replace(proxy.listener, upstream=None)
        proxy.install(replace(proxy._plans, listeners=(without,), upstreams=()))
        proxy.await_ticks(2)
        assert proxy.server.config.removed_upstreams, "there until its last exchange has ended"
        proxy.call(gate.set)
        assert read_response(sock)[1] == b"ok"
        until(lambda: not proxy.server.config.removed_upstreams, "its end")
        proxy.install(proxy._plans)


def test_oversized_body_received_during_a_hook_is_rejected() -> None:
    route = Route(name="r", upstream="app", body_max=100)
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS, "two": DOUBLES}, routes=[route]) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(ALL_AT_ONCE[1])
        released(proxy)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 413 ")
        assert not origin.requests


def test_connection_is_reusable_after_an_async_hook_rejects() -> None:
    rejects = WAITS + "    return reply(403)\n"
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": rejects}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(ALL_AT_ONCE[0])
        released(proxy)
        for _ in range(2):
            assert read_response(sock)[0].startswith(b"HTTP/1.1 403 ")
            sock.sendall(ALL_AT_ONCE[1])
        assert not origin.requests
