"""
A minimal blocking HTTP/1.1 client for the admin API, with keep-alive.

Importing http.client would take a quarter of a command's run time, so it is used only for event
streams.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ssl

LINE_BYTES_MAX = 64 * 1024
HEADER_LINES_MAX = 200  # Maximum number of response header lines.


class BadResponseError(Exception):
    """The response is malformed or incomplete."""


def connect(address: str, timeout_s: float, context: ssl.SSLContext | None) -> socket.socket:
    """Connect to `host:port` or `unix:/path`. A TCP connection uses TLS if `context` is given."""
    if address.startswith("unix:"):
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(timeout_s)
        try:
            sock.connect(address.removeprefix("unix:"))
        except OSError:
            sock.close()
            raise
        return sock
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    sock = socket.create_connection((host, int(port)), timeout_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if context is None:
        return sock
    try:
        return context.wrap_socket(sock, server_hostname=host)
    except OSError:
        sock.close()
        raise


class HttpConnection:
    """An HTTP connection over a connected socket."""

    def __init__(self, sock: socket.socket, address: str) -> None:
        self._sock = sock
        self._reader = sock.makefile("rb")
        self.will_close = False  # The server is closing it, as many proxies do after each response.
        host = "localhost" if address.startswith("unix:") else address
        self._host = host if host.isascii() else host.encode("idna").decode()

    def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, max_bytes: int
    ) -> tuple[int, bytes]:
        """Send a request. Return the status and at most `max_bytes` bytes of the response body."""
        merged = {"Host": self._host, **headers}
        if body or method != "GET":
            merged["Content-Length"] = str(len(body))
        lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {merged[name]}" for name in merged)]
        if any(ord(char) < 0x20 for line in lines for char in line):
            raise ValueError("a header must not contain control characters")
        self._sock.sendall("\r\n".join([*lines, "", ""]).encode("latin-1") + body)
        status, fields = 100, dict[str, str]()
        while status < 200:
            status, fields = self._read_headers()
        self.will_close = "close" in fields.get("connection", "").lower()
        if status in (204, 304):
            return status, b""
        if "chunked" in fields.get("transfer-encoding", "").lower():
            return status, self._read_chunked_body(max_bytes)
        if "content-length" in fields:
            return status, self._read_exactly(min(max_bytes, _parse_int(fields["content-length"], 10)))
        self.will_close = True
        return status, self._reader.read(max_bytes)

    def _read_headers(self) -> tuple[int, dict[str, str]]:
        version, _, rest = self._read_line().partition(" ")
        status = rest[:3]
        if not version.startswith("HTTP/1.") or not (status.isascii() and status.isdigit()):
            raise BadResponseError("the response is not valid HTTP")
        fields = {"connection": "close"} if version == "HTTP/1.0" else dict[str, str]()
        for _ in range(HEADER_LINES_MAX):
            line = self._read_line()
            if not line:
                return int(status), fields
            name, _, value = line.partition(":")
            fields[name.lower()] = value.strip()
        raise BadResponseError("the response has too many headers")

    def _read_chunked_body(self, max_bytes: int) -> bytes:
        chunks, remaining = [], max_bytes
        while size := _parse_int(self._read_line().partition(";")[0], 16):
            if size > remaining:
                raise BadResponseError("the response is too large")
            chunks.append(self._read_exactly(size))
            remaining -= size
            self._read_line()
        while self._read_line():
            pass  # Ignore trailers.
        return b"".join(chunks)

    def _read_line(self) -> str:
        line = self._reader.readline(LINE_BYTES_MAX)
        if not line:
            raise ConnectionResetError("the server closed the connection without a response")
        if not line.endswith(b"\n"):
            raise BadResponseError("the response is not valid HTTP")
        return line.rstrip(b"\r\n").decode("latin-1")

    def _read_exactly(self, size: int) -> bytes:
        data = self._reader.read(size)
        if len(data) < size:
            raise BadResponseError("the connection closed in the middle of the response")
        return data

    def close(self) -> None:
        """Close the connection."""
        self._reader.close()
        self._sock.close()


def _parse_int(text: str, base: int) -> int:
    try:
        return int(text.strip(), base)
    except ValueError:
        raise BadResponseError("the response is not valid HTTP") from None
