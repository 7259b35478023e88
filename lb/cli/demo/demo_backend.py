"""
A sample backend for `lb demo`. It serves /healthz, /bytes/N, and its letter on other paths.

A request for /slow makes it slow for a while.
It exits when its stdin closes, so it never outlives the demo, however that ends.
"""

import asyncio
import signal
import sys
from dataclasses import dataclass
from time import monotonic

import httptools

from lb.errors import StartError

BROKEN_BACKEND = "e"  # A bad release: it passes its health checks, but fails other requests.
BIND_TIMEOUT_S = 5.0
BODY_BYTES_MAX = 64 * 1024 * 1024  # Maximum response size for /bytes/N.
SLOW_FOR_S = 30.0
SLOW_RESPONSE_S = 2.0


@dataclass(slots=True)
class Slowdown:
    """The monotonic time until which all connections of a backend respond slowly."""

    until: float = 0.0


class DemoBackendProtocol(asyncio.Protocol):
    """One client connection."""

    def __init__(self, letter: str, slowdown: Slowdown) -> None:
        self._slowdown = slowdown
        self._letter = letter.encode()
        self._parser = httptools.HttpRequestParser(self)
        self._target = b"/"
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self._transport.close()

    def on_url(self, url: bytes) -> None:
        """Parser callback: store the request target."""
        self._target = url

    def on_message_complete(self) -> None:
        keep_alive = self._parser.should_keep_alive()
        body = response_body(self._target, self._letter)
        is_failure = self._letter == BROKEN_BACKEND.encode() and self._target != b"/healthz"
        status = b"500 Internal Server Error" if is_failure else b"200 OK"
        head = b"HTTP/1.1 %b\r\nContent-Type: text/plain\r\nX-Backend: %b\r\nContent-Length: %d\r\n%b\r\n" % (
            status,
            self._letter,
            len(body),
            b"" if keep_alive else b"Connection: close\r\n",
        )
        response = head if self._parser.get_method() == b"HEAD" else head + body
        if monotonic() < self._slowdown.until and self._target != b"/healthz":
            asyncio.get_running_loop().call_later(SLOW_RESPONSE_S, self._send, response, keep_alive)
        else:
            self._send(response, keep_alive)
        if self._target == b"/slow":
            self._slowdown.until = monotonic() + SLOW_FOR_S

    def _send(self, response: bytes, keep_alive: bool) -> None:
        assert self._transport is not None
        self._transport.write(response)
        if not keep_alive:
            self._transport.close()


def response_body(target: bytes, letter: bytes) -> bytes:
    """Return the response body for a request target."""
    path = target.partition(b"?")[0]
    if path == b"/healthz":
        return b"ok\n"
    if target == b"/slow":
        return b"backend %b is slow for the next %d seconds\n" % (letter, SLOW_FOR_S)
    count = path.removeprefix(b"/bytes/")
    if count != path and count.isdigit():
        return letter * min(int(count[:9]), BODY_BYTES_MAX)
    return letter + b"\n"


async def serve(letter: str, port: int) -> None:
    """Serve until stdin is closed."""
    server = await _bind(letter, port)
    try:
        await _wait_for_stdin_eof()
    finally:
        server.close()


async def _bind(letter: str, port: int) -> asyncio.Server:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + BIND_TIMEOUT_S
    slowdown = Slowdown()
    while True:
        try:
            return await loop.create_server(lambda: DemoBackendProtocol(letter, slowdown), "127.0.0.1", port)
        except OSError as error:
            if loop.time() > deadline:
                raise StartError(f"backend {letter} cannot listen on port {port}: {error}") from None
        await asyncio.sleep(0.1)  # An outgoing connection may have just used this port.


async def _wait_for_stdin_eof() -> None:
    """Wait until the parent closes stdin or exits."""
    reader = asyncio.StreamReader(limit=1024)
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    while await reader.read(1024):
        pass
    transport.close()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C goes to the whole process group.
    asyncio.run(serve(sys.argv[1], int(sys.argv[2])))
