"""A minimal TLS client that sends prepared requests and counts the responses."""

import random
import select
import socket
import ssl
import struct
from collections.abc import Callable, Iterable, Sequence

from common.proxy_configs import BenchError

from proxying.edge_traffic import browser
from proxying.edge_traffic.browser import FRAME_HEADER_SIZE, Script, frame

TIMEOUT_S = 90.0  # The longest time without progress.
CONNECT_BATCH = 50
_WINDOW_UPDATE_THRESHOLD = 4_000_000
STATUS_200 = b"\x88"  # Its index in HPACK's static table.


def _client_context(protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([protocol])
    # Browsers offer X25519. Some systems prefer P-384, which costs every server milliseconds.
    try:
        context.set_ecdh_curve("X25519")
    except ssl.SSLError, ValueError:  # Older versions of Python do not know the name.
        context.set_ecdh_curve("prime256v1")
    return context


CONTEXTS = {protocol: _client_context(protocol) for protocol in ("h2", "http/1.1")}


class Client:
    """One non-blocking TLS connection."""

    def __init__(self, port: int, protocol: str, session: ssl.SSLSession | None = None) -> None:
        raw = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        raw.setblocking(False)
        self.sock = CONTEXTS[protocol].wrap_socket(
            raw, server_hostname=browser.HOST, do_handshake_on_connect=False, session=session
        )
        self.in_flight = 0
        self.successes = 0
        self.body_bytes = 0
        self.unsent: Script = []  # In reverse order.
        self.burst_size: Callable[[], int] = lambda: 1
        self._http2 = protocol == "h2"
        self._buffer = b""
        self._unacknowledged_bytes = 0
        self._body_remaining = 0

    def handshake(self) -> bool:
        """Continue the handshake, and return whether it is complete."""
        try:
            self.sock.do_handshake()
        except ssl.SSLWantReadError:
            return False
        if self._http2:
            self.sock.send(browser.CHROMIUM_PREFACE)
        return True

    def advance(self) -> bool:
        """Read responses, and send the next burst after the last one. Return whether all are done."""
        if self.in_flight:
            self.read()
        if not self.in_flight and self.unsent:
            self.in_flight = min(len(self.unsent), self.burst_size() if self._http2 else 1)
            for _ in range(self.in_flight):
                self.sock.send(self.unsent.pop())  # Chromium sends one TLS record per request.
        return not self.in_flight

    def read(self) -> None:
        """Process the data that has arrived."""
        try:
            while data := self.sock.recv(65536):
                (self._on_http2 if self._http2 else self._on_http1)(self._buffer + data)
                if not self.in_flight:
                    return
        except ssl.SSLWantReadError:
            return
        raise BenchError("the proxy closed a connection")

    def _on_http2(self, data: bytes) -> None:
        start = 0
        while (payload := start + FRAME_HEADER_SIZE) <= len(data):
            end = payload + int.from_bytes(data[start : start + 3], "big")
            if end > len(data):
                break
            kind, flags = data[start + 3], data[start + 4]
            if kind == browser.DATA:
                self.body_bytes += end - payload
                self._unacknowledged_bytes += end - payload
            elif kind == browser.HEADERS:
                # A table size update may precede the status.
                self.successes += STATUS_200 in data[payload : payload + 5]
            elif kind == browser.SETTINGS and not flags:
                self.sock.send(frame(browser.SETTINGS, browser.ACK, 0))
            elif kind == browser.GOAWAY or (kind == browser.RST_STREAM and any(data[payload:end])):
                raise BenchError(f"the proxy sent GOAWAY or RST_STREAM: {data[start:end]!r}")
            if kind in (browser.DATA, browser.HEADERS) and flags & browser.END_STREAM:
                self.in_flight -= 1
            start = end
        self._buffer = data[start:]
        if self._unacknowledged_bytes > _WINDOW_UPDATE_THRESHOLD:
            self.sock.send(frame(browser.WINDOW_UPDATE, 0, 0, struct.pack("!I", self._unacknowledged_bytes)))
            self._unacknowledged_bytes = 0

    def _on_http1(self, data: bytes) -> None:
        self._buffer = b""
        if not self._body_remaining:
            headers, complete, body = data.partition(b"\r\n\r\n")
            if not complete:
                self._buffer = data
                return
            self.successes += headers[9:12] in (b"200", b"101")
            length = headers.lower().partition(b"content-length: ")[2].partition(b"\r")[0]
            self._body_remaining, data = int(length or 0), body
        self._body_remaining -= len(data)
        self.body_bytes += len(data)
        self.in_flight = int(self._body_remaining > 0)


def poll_until_done(
    clients: Sequence[Client], step: Callable[[Client], bool], concurrency: int = 10**6
) -> None:
    """Call `step` for each client, once at first and then whenever it is readable, until it returns true."""
    waiting = list(reversed(clients))
    active: dict[int, Client] = {}
    with select.epoll() as poll:
        while waiting or active:
            while waiting and len(active) < concurrency:
                client = waiting.pop()
                if not step(client):
                    active[client.sock.fileno()] = client
                    poll.register(client.sock, select.EPOLLIN)
            ready = poll.poll(TIMEOUT_S) if active else []
            if active and not ready:
                raise BenchError(f"the proxy sent nothing for {TIMEOUT_S:g} s")
            for fd, _ in ready:
                if step(active[fd]):
                    poll.unregister(fd)
                    del active[fd]


def connect(
    port: int, protocol: str, count: int, sessions: Sequence[ssl.SSLSession | None] = ()
) -> list[Client]:
    """Open `count` connections. If `sessions` is given, each connection tries to resume one of them."""
    clients = []
    for first in range(0, count, CONNECT_BATCH):
        numbers = range(first, min(count, first + CONNECT_BATCH))
        batch = [Client(port, protocol, sessions[number] if sessions else None) for number in numbers]
        poll_until_done(batch, Client.handshake)
        clients += batch
    return clients


def run_scripts(
    clients: Sequence[Client],
    scripts: Sequence[Script],
    concurrency: int,
    body_min: int = 900,
    streams: tuple[int, int] = (6, 30),
) -> int:
    """
    Send one script on each client, and return the number of requests.

    Args:
        clients: The connections.
        scripts: The requests for each connection.
        concurrency: How many connections are active at a time.
        body_min: The smallest acceptable average size of a response body, in bytes.
        streams: The minimum and maximum number of requests in one HTTP/2 burst.

    Raises:
        BenchError: If a request fails or the responses are too short.
    """
    rng = random.Random(1)
    for client, script in zip(clients, scripts, strict=True):
        client.unsent, client.burst_size = script[::-1], lambda: rng.randint(*streams)
        client.successes = client.body_bytes = 0
    poll_until_done(clients, Client.advance, concurrency)
    for client, script in zip(clients, scripts, strict=True):
        if client.successes < len(script) or client.body_bytes < body_min * len(script):
            raise BenchError(
                f"{client.successes} of {len(script)} requests succeeded, with {client.body_bytes} body bytes"
            )
    return sum(map(len, scripts))


def close(clients: Iterable[Client]) -> None:
    """Close the connections."""
    for client in clients:
        client.sock.close()
