"""
Closed-loop clients that each perform a fixed number of operations on their own connections.

Each client waits for its response, so a slow server does the same work in every run. Only the
number of requests that it finds ready together varies.

    python bench/common/closed_loop.py PORT messages|events SECONDS
"""

import contextlib
import json
import re
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, program
from common.sample_app import EVENT, EVENTS_A_REQUEST

VISITORS = 8
TIMEOUT_S = 60.0
FIELDS = """\
Host: shop.example.com
User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0
Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8
Accept-Language: en-GB,en;q=0.5
Accept-Encoding: gzip, deflate, br
Referer: https://shop.example.com/catalogue?from=7
Cookie: theme=dark; session=6f1ed002ab5595859014ebf0951522d9
Upgrade-Insecure-Requests: 1
Sec-Fetch-Dest: document
Sec-Fetch-Mode: navigate
Sec-Fetch-Site: same-origin
""".replace("\n", "\r\n")
SOCKET_FIELDS = (
    "Host: shop.example.com\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
)
POSTED = b'{"items": [%b]}' % b", ".join([b'{"id": 118, "count": 2}'] * 41)
MESSAGE = b'{"kind": "typing", "room": 118, "who": "mary"}'

_LENGTH = re.compile(rb"\r\ncontent-length: *([0-9]+)", re.IGNORECASE)

Visit = Callable[[int, int], None]  # Arguments: port, repetitions.


class Visitor:
    """One connection and its receive buffer."""

    def __init__(self, port: int, *, tls: bool = False) -> None:
        self._sock = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            self._sock = context.wrap_socket(self._sock, server_hostname="localhost")
        self._got = b""

    def send(self, raw: bytes) -> None:
        """Send all the bytes."""
        self._sock.sendall(raw)

    def until(self, end: bytes) -> bytes:
        """Read and return the data up to and including `end`."""
        while end not in self._got:
            self._read()
        before, _, self._got = self._got.partition(end)
        return before + end

    def take(self, size: int) -> None:
        """Read and discard `size` bytes."""
        while len(self._got) < size:
            self._read()
        self._got = self._got[size:]

    def answer(self) -> None:
        """Read a complete response, which must be successful."""
        head = self.until(b"\r\n\r\n")
        if not head.startswith((b"HTTP/1.1 200", b"HTTP/1.1 101")):
            raise BenchError(f"unexpected response: {head.decode()}")
        if length := _LENGTH.search(head):
            self.take(int(length[1]))
        elif b"chunked" in head:
            self.until(b"0\r\n\r\n")

    def _read(self) -> None:
        data = self._sock.recv(65536)
        if not data:
            raise BenchError("the connection closed before the response arrived")
        self._got += data

    def close(self) -> None:
        """Close the connection."""
        self._sock.close()


def request(path: str, *, close: bool = False, body: bytes = b"") -> bytes:
    """Return a browser's request."""
    line = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\n"
    end = "Connection: close\r\n" if close else "Connection: keep-alive\r\n"
    if body:
        end += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{line}{FIELDS}{end}\r\n".encode() + body


def ask(path: str, port: int, times: int, *, tls: bool = False, body: bytes = b"") -> None:
    """Repeat one request on a single connection."""
    raw = request(path, body=body)
    with contextlib.closing(Visitor(port, tls=tls)) as visitor:
        for _ in range(times):
            visitor.send(raw)
            visitor.answer()


def reconnect_each_time(path: str, port: int, times: int) -> None:
    """Repeat one request, each time on a new connection."""
    raw = request(path, close=True)
    for _ in range(times):
        with contextlib.closing(Visitor(port)) as visitor:
            visitor.send(raw)
            visitor.answer()


def chat(port: int, times: int) -> None:
    """Send WebSocket messages, each after the echo of the last."""
    frame = bytes([0x81, 0x80 | len(MESSAGE), 0, 0, 0, 0]) + MESSAGE
    with contextlib.closing(Visitor(port)) as visitor:
        visitor.send(f"GET /websocket HTTP/1.1\r\n{SOCKET_FIELDS}\r\n".encode())
        visitor.answer()
        for _ in range(times):
            visitor.send(frame)
            visitor.take(2 + len(MESSAGE))


def listen(port: int, times: int) -> None:
    """Read `times` events as they arrive."""
    raw = request("/events")
    with contextlib.closing(Visitor(port)) as visitor:
        for _ in range(0, times, EVENTS_A_REQUEST):
            visitor.send(raw)
            visitor.until(b"\r\n\r\n")
            for _ in range(EVENTS_A_REQUEST):
                visitor.until(EVENT)
            visitor.until(b"0\r\n\r\n")


def together(visit: Visit) -> Visit:
    """Return a visit that divides its work among eight concurrent clients."""

    def all_visit(port: int, times: int) -> None:
        with ThreadPoolExecutor(VISITORS) as pool:
            for done in [pool.submit(visit, port, times // VISITORS) for _ in range(VISITORS)]:
                done.result()

    return all_visit


def stream(path: str, port: int, times: int) -> None:
    """Send HTTP/2 requests, ten at a time on each of eight connections."""
    fields = [word for line in FIELDS.splitlines() if not line.startswith("Host") for word in ("-H", line)]
    url = f"http://127.0.0.1:{port}{path}"
    command = [program("h2load"), f"-n{times}", f"-c{VISITORS}", "-m10", *fields, url]
    result = subprocess.run(command, capture_output=True, check=True, text=True).stdout
    if f" {times} succeeded" not in result:
        raise BenchError(f"h2load: {result}")


def visits() -> Iterator[tuple[str, str, Visit]]:
    """Yield the name, the proxy listener and the function of each kind of visit."""
    yield "1 KiB, the same head each time", "plain", together(partial(ask, "/1k"))
    for name in ("django", "express", "api", "rails", "spring", "wordpress"):
        yield f"{name}'s answer", "plain", together(partial(ask, f"/{name}"))
    yield "django's, in three chunks", "plain", together(partial(ask, "/django/chunks"))
    yield "all of these in turn", "plain", together(partial(ask, "/mixed"))
    yield "a POST of 1 KiB to the api", "plain", together(partial(ask, "/api", body=POSTED))
    yield "a connection for each", "plain", together(partial(reconnect_each_time, "/1k"))
    yield "a plugin that sets a field", "fields", together(partial(ask, "/django"))
    yield "a file of 1 KiB", "inside", together(partial(ask, "/site/1k"))
    yield "a cached response of 1 KiB", "inside", together(partial(ask, "/kept"))
    yield "over TLS", "tls", together(partial(ask, "/django", tls=True))
    yield "by HTTP/2", "http2", partial(stream, "/django")
    yield "a WebSocket message and its echo", "plain", together(chat)
    yield "an event", "plain", together(listen)


def keep_on(port: int, what: str, seconds: float) -> int:
    """Repeat an operation for `seconds` and return the number completed."""
    visit, at_once = {"messages": (chat, 1000), "events": (listen, EVENTS_A_REQUEST)}[what]
    end = time.monotonic() + seconds
    times = 0
    while time.monotonic() < end:
        together(visit)(port, at_once * VISITORS)
        times += at_once * VISITORS
    return times


if __name__ == "__main__":
    done = keep_on(int(sys.argv[1]), sys.argv[2], float(sys.argv[3]))
    print(json.dumps({"times": done}))
