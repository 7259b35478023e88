"""
HTTP/2 clients that react to a server's back pressure as browsers do.

A client queues the requests that exceed SETTINGS_MAX_CONCURRENT_STREAMS. After a GOAWAY or a closed
connection, it connects again. It repeats the requests that the server has declared unprocessed.
"""

import contextlib
import select
import socket
import ssl
import struct
from dataclasses import dataclass, field

from proxying.edge_traffic import browser
from proxying.edge_traffic.browser import FRAME_HEADER_SIZE, frame
from proxying.edge_traffic.client import CONTEXTS, STATUS_200, connect

CLIENTS = 400
# The first header block of a connection fills HPACK's dynamic table, and the later ones refer to it.
FIRST_BLOCK, LATER_BLOCK = map(browser.HpackEncoder().encode, [next(browser.visit(0, ["/1k"]))] * 2)
_INITIAL_STREAMS_MAX = 100  # Browsers assume this limit until the server's SETTINGS arrive.
_MAX_CONCURRENT_STREAMS = 3
_REFUSED_STREAM, _CANCEL = struct.pack("!I", 7), struct.pack("!I", 8)  # RFC 9113, section 7


@dataclass
class _Client:
    """One browser."""

    connection: _Connection | None = None  # The connection that takes new requests.
    queue: list[int] = field(default_factory=list)  # The unsent requests, oldest first.


@dataclass
class _Connection:
    """One TLS connection of a client."""

    client: _Client
    sock: ssl.SSLSocket
    is_established: bool
    streams_max: int = _INITIAL_STREAMS_MAX
    next_stream: int = 1
    requests: dict[int, int] = field(default_factory=dict)  # The request of each open stream.
    buffer: bytes = b""

    def send(self, data: bytes) -> None:
        """Write to the socket. The next read reports a failure."""
        with contextlib.suppress(OSError):
            self.sock.send(data)


class Http2Users:
    """The users take turns on a fixed set of clients, which are connected at the start."""

    def __init__(self, poll: select.epoll, port: int) -> None:
        self.served: list[int] = []
        self._poll = poll
        self._port = port
        self._clients = [_Client() for _ in range(CLIENTS)]
        self._connections: dict[int, _Connection] = {}
        self._sent: dict[int, tuple[_Connection, int]] = {}  # Each request's connection and stream.
        for client, connected in zip(self._clients, connect(port, "h2", CLIENTS), strict=True):
            self._add(_Connection(client, connected.sock, is_established=True), select.EPOLLIN)

    def send(self, number: int) -> None:
        client = self._clients[number % CLIENTS]
        client.queue.append(number)
        self._send_queued(client)

    def give_up(self, number: int) -> None:
        client = self._clients[number % CLIENTS]
        if number in self._sent:
            connection, stream = self._sent[number]
            self._end_stream(connection, stream)
            connection.send(frame(browser.RST_STREAM, 0, stream, _CANCEL))
            self._send_queued(client)
        elif number in client.queue:
            client.queue.remove(number)

    def on_ready(self, fd: int) -> None:
        connection = self._connections[fd]
        try:
            if not connection.is_established:
                self._poll.modify(fd, select.EPOLLIN)
                connection.sock.do_handshake()
                connection.sock.send(browser.CHROMIUM_PREFACE)
                connection.is_established = True
            while data := connection.sock.recv(65536):
                self._on_data(connection, connection.buffer + data)
            self._remove(connection)
        except ssl.SSLWantReadError:
            pass
        except OSError:
            self._remove(connection)
        self._send_queued(connection.client)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.sock.close()

    def _add(self, connection: _Connection, event: int) -> None:
        connection.client.connection = self._connections[connection.sock.fileno()] = connection
        self._poll.register(connection.sock, event)

    def _remove(self, connection: _Connection) -> None:
        """Close a connection. The requests that it carries, or that wait for its handshake, fail."""
        client = connection.client
        for stream in list(connection.requests):
            self._end_stream(connection, stream)
        if not connection.is_established:
            client.queue.clear()
        if client.connection is connection:
            client.connection = None
        del self._connections[connection.sock.fileno()]
        connection.sock.close()

    def _connect(self, client: _Client) -> None:
        raw = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock = CONTEXTS["h2"].wrap_socket(raw, server_hostname=browser.HOST, do_handshake_on_connect=False)
        with contextlib.suppress(BlockingIOError):
            sock.connect_ex(("127.0.0.1", self._port))
        self._add(_Connection(client, sock, is_established=False), select.EPOLLOUT)

    def _send_queued(self, client: _Client) -> None:
        connection = client.connection
        if connection is None:
            if client.queue:
                self._connect(client)
            return
        flags = browser.END_STREAM | browser.END_HEADERS
        while (
            client.queue and connection.is_established and len(connection.requests) < connection.streams_max
        ):
            number, stream = client.queue.pop(0), connection.next_stream
            connection.next_stream += 2
            connection.requests[stream] = number
            self._sent[number] = connection, stream
            connection.send(frame(browser.HEADERS, flags, stream, LATER_BLOCK if stream > 1 else FIRST_BLOCK))

    def _end_stream(self, connection: _Connection, stream: int) -> int:
        """Forget an open stream, and return its request."""
        number = connection.requests.pop(stream)
        del self._sent[number]
        return number

    def _repeat(self, connection: _Connection, stream: int) -> None:
        connection.client.queue.append(self._end_stream(connection, stream))
        connection.client.queue.sort()

    def _on_data(self, connection: _Connection, data: bytes) -> None:
        while len(data) >= (end := FRAME_HEADER_SIZE + int.from_bytes(data[:3], "big")):
            kind, flags, stream = struct.unpack_from("!BBI", data, 3)
            payload, data = data[FRAME_HEADER_SIZE:end], data[end:]
            if not stream:
                self._on_connection_frame(connection, kind, flags, payload)
            elif stream in connection.requests:
                self._on_stream_frame(connection, kind, stream, payload)
        connection.buffer = data

    def _on_connection_frame(self, connection: _Connection, kind: int, flags: int, payload: bytes) -> None:
        if kind == browser.SETTINGS and not flags:
            settings = dict(struct.iter_unpack("!HI", payload))
            connection.streams_max = settings.get(_MAX_CONCURRENT_STREAMS, connection.streams_max)
            connection.send(frame(browser.SETTINGS, browser.ACK, 0))
        elif kind == browser.GOAWAY:
            if connection.client.connection is connection:
                connection.client.connection = None
            last_stream = int.from_bytes(payload[:4], "big")
            for stream in [each for each in connection.requests if each > last_stream]:
                self._repeat(connection, stream)

    def _on_stream_frame(self, connection: _Connection, kind: int, stream: int, payload: bytes) -> None:
        if kind == browser.RST_STREAM and payload == _REFUSED_STREAM:
            self._repeat(connection, stream)
        elif kind in (browser.HEADERS, browser.RST_STREAM):
            number = self._end_stream(connection, stream)
            if kind == browser.HEADERS and STATUS_200 in payload[:5]:
                self.served.append(number)
