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
LINES_MAX = 200  # Maximum number of response header lines.


class NotHttpError(Exception):
    """The response is malformed or incomplete."""


def connect(address: str, seconds: float, context: ssl.SSLContext | None) -> socket.socket:
    """Connect to `host:port` or `unix:/path`. A TCP connection uses TLS if `context` is given."""
    if address.startswith("unix:"):
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(seconds)
        try:
            sock.connect(address.removeprefix("unix:"))
        except OSError:
            sock.close()
            raise
        return sock
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    sock = socket.create_connection((host, int(port)), seconds)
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
        self._answers = sock.makefile("rb")
        self.over = False  # The server is closing it, as many proxies do after each response.
        host = "localhost" if address.startswith("unix:") else address
        self._host = host if host.isascii() else host.encode("idna").decode()

    def ask(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, most: int
    ) -> tuple[int, bytes]:
        """Send a request. Return the status and at most `most` bytes of the response body."""
        named = {"Host": self._host, **headers}
        if body or method != "GET":
            named["Content-Length"] = str(len(body))
        lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {named[name]}" for name in named)]
        if any(ord(each) < 0x20 for line in lines for each in line):
            raise ValueError("a header must not contain control characters")
        self._sock.sendall("\r\n".join([*lines, "", ""]).encode("latin-1") + body)
        status, fields = 100, dict[str, str]()
        while status < 200:
            status, fields = self._head()
        self.over = "close" in fields.get("connection", "").lower()
        if status in (204, 304):
            return status, b""
        if "chunked" in fields.get("transfer-encoding", "").lower():
            return status, self._chunks(most)
        if "content-length" in fields:
            return status, self._take(min(most, _number(fields["content-length"], 10)))
        self.over = True
        return status, self._answers.read(most)

    def _head(self) -> tuple[int, dict[str, str]]:
        version, _, rest = self._line().partition(" ")
        status = rest[:3]
        if not version.startswith("HTTP/1.") or not (status.isascii() and status.isdigit()):
            raise NotHttpError("the response is not valid HTTP")
        fields = {"connection": "close"} if version == "HTTP/1.0" else dict[str, str]()
        for _ in range(LINES_MAX):
            line = self._line()
            if not line:
                return int(status), fields
            name, _, value = line.partition(":")
            fields[name.lower()] = value.strip()
        raise NotHttpError("the response has too many headers")

    def _chunks(self, most: int) -> bytes:
        pieces, left = [], most
        while size := _number(self._line().partition(";")[0], 16):
            if size > left:
                raise NotHttpError("the response is too large")
            pieces.append(self._take(size))
            left -= size
            self._line()
        while self._line():
            pass  # Ignore trailers.
        return b"".join(pieces)

    def _line(self) -> str:
        line = self._answers.readline(LINE_BYTES_MAX)
        if not line:
            raise ConnectionResetError("the server closed the connection without a response")
        if not line.endswith(b"\n"):
            raise NotHttpError("the response is not valid HTTP")
        return line.rstrip(b"\r\n").decode("latin-1")

    def _take(self, size: int) -> bytes:
        data = self._answers.read(size)
        if len(data) < size:
            raise NotHttpError("the connection closed in the middle of the response")
        return data

    def close(self) -> None:
        """Close the connection."""
        self._answers.close()
        self._sock.close()


def _number(text: str, base: int) -> int:
    try:
        return int(text.strip(), base)
    except ValueError:
        raise NotHttpError("the response is not valid HTTP") from None
