"""
A backend for gRPC, server-sent events and WebSockets.

For streams, it runs in the client's process, so that the benchmark decides when each message is
sent. For unary gRPC calls, it runs as a program: `python -m edge_traffic.stream_backend PORT`.
"""

import contextlib
import select
import socket
import struct
import sys
from dataclasses import dataclass, field

from common.proxy_configs import BenchError

from proxying.edge_traffic import browser
from proxying.edge_traffic.browser import END_HEADERS, END_STREAM, FRAME_HEADER_SIZE, HpackEncoder, frame
from proxying.edge_traffic.client import TIMEOUT_S

OpenStream = tuple[socket.socket, int]  # A connection and an HTTP/2 stream id, or 0 for HTTP/1.1.

_SERVER_PREFACE = frame(browser.SETTINGS, 0, 0, struct.pack("!HI", 3, 100)) + frame(
    browser.WINDOW_UPDATE, 0, 0, struct.pack("!I", 1 << 30)
)
_NO_DYNAMIC_TABLE = (1, 0)  # SETTINGS_HEADER_TABLE_SIZE = 0, which nginx sends.
_WEBSOCKET_RESPONSE = (
    b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
)
_EVENT_STREAM_RESPONSE = (
    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-cache\r\n"
    b"X-Accel-Buffering: no\r\nTransfer-Encoding: chunked\r\n\r\n"
)


@dataclass
class _Connection:
    sock: socket.socket
    buffer: bytes = b""
    http2: bool = False
    encoder: HpackEncoder = field(default_factory=HpackEncoder)


class StreamBackend:
    """Responds to each request with headers and leaves the stream open, unless `unary` is set."""

    def __init__(self, port: int = 0, *, unary: bool = False) -> None:
        self._listener = socket.create_server(("127.0.0.1", port), backlog=4096)
        self.port: int = self._listener.getsockname()[1]
        self._unary = unary
        self._connections: dict[int, _Connection] = {}
        self._poll = select.epoll()
        self._poll.register(self._listener, select.EPOLLIN)

    def accept_streams(self, count: int) -> list[OpenStream]:
        """Serve until `count` more streams are open, and return them."""
        streams: list[OpenStream] = []
        while len(streams) < count:
            ready = self._poll.poll(None if self._unary else TIMEOUT_S)
            if not ready:
                raise BenchError(f"only {len(streams)} of {count} requests reached the backend")
            for fd, _ in ready:
                if fd == self._listener.fileno():
                    sock = self._listener.accept()[0]
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._connections[sock.fileno()] = _Connection(sock)
                    self._poll.register(sock, select.EPOLLIN)
                else:
                    streams += self._read(self._connections[fd])
        return streams

    def close_connections(self) -> None:
        """Close all connections, and keep listening."""
        for connection in self._connections.values():
            connection.sock.close()
        self._connections = {}

    def _read(self, connection: _Connection) -> list[OpenStream]:
        data = b""
        with contextlib.suppress(OSError):
            data = connection.sock.recv(65536)
        if not data:
            self._poll.unregister(connection.sock)
            return []
        connection.buffer += data
        if connection.http2 or connection.buffer.startswith(browser.PREFACE):
            return self._on_http2(connection)
        if not connection.buffer.endswith(b"\r\n\r\n"):
            return []
        request, connection.buffer = connection.buffer, b""
        connection.sock.sendall(_WEBSOCKET_RESPONSE if b"websocket" in request else _EVENT_STREAM_RESPONSE)
        return [(connection.sock, 0)]

    def _on_http2(self, connection: _Connection) -> list[OpenStream]:
        data, output, streams, encoder = connection.buffer, b"", [], connection.encoder
        if not connection.http2:
            data, output, connection.http2 = data.removeprefix(browser.PREFACE), _SERVER_PREFACE, True
        while len(data) >= (end := FRAME_HEADER_SIZE + int.from_bytes(data[:3], "big")):
            kind, flags, stream = struct.unpack("!BBI", data[3:FRAME_HEADER_SIZE])
            if kind == browser.SETTINGS and not flags:
                output += frame(browser.SETTINGS, browser.ACK, 0)
                if _NO_DYNAMIC_TABLE in struct.iter_unpack("!HI", data[FRAME_HEADER_SIZE:end]):
                    encoder.use_dynamic_table = False
            elif kind == browser.DATA and flags & END_STREAM:
                headers = b"\x88" + encoder.encode([("content-type", "application/grpc")])
                output += frame(browser.HEADERS, END_HEADERS, stream, headers)
                if self._unary:
                    output += frame(browser.DATA, 0, stream, browser.grpc_message(bytes(295)))
                    trailers = encoder.encode([("grpc-status", "0")])
                    output += frame(browser.HEADERS, END_HEADERS | END_STREAM, stream, trailers)
                else:
                    streams.append((connection.sock, stream))
            data = data[end:]
        connection.buffer = data
        if output:
            with contextlib.suppress(OSError):
                connection.sock.sendall(output)
        return streams


if __name__ == "__main__":
    StreamBackend(int(sys.argv[1]), unary=True).accept_streams(1)  # This never returns.
