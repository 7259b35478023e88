"""
A minimal, low-overhead HTTP/1.1 client: one connection, one request at a time.

It supports only what the measured servers send. A body must have a Content-Length or be chunked.
"""

import asyncio
from collections.abc import Mapping
from typing import cast

WAIT_TIMEOUT_S = 10.0


class Connection(asyncio.Protocol):
    """A keep-alive connection. Call `ask` only after the previous response has arrived."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._waiting: asyncio.Future[tuple[int, bytes]] | None = None
        self._buffer = b""
        self.head = b""  # Headers of the last response.

    @classmethod
    async def open(cls, port: int) -> Connection:
        """Connect on the loopback."""
        loop = asyncio.get_running_loop()
        _, made = await loop.create_connection(cls, "127.0.0.1", port)
        return made

    async def ask(self, request: bytes, wait_timeout_s: float = WAIT_TIMEOUT_S) -> tuple[int, bytes]:
        """Send a serialised request and return the response's status and body."""
        if self._transport is None:
            raise ConnectionError("closed")
        waiting: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        self._waiting = waiting
        self._transport.write(request)
        try:
            async with asyncio.timeout(wait_timeout_s):
                return await waiting
        finally:
            self._waiting = None

    def is_open(self) -> bool:
        """Return whether neither side has closed the connection yet."""
        return self._transport is not None

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.abort()

    # --- Called by the loop -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        # uvloop's transports are not subclasses.
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """Wake the caller once the response is complete."""
        self._buffer = self._buffer + data if self._buffer else data
        whole = answer_in(self._buffer)
        if whole is None:
            return
        self.head, body = whole
        self._buffer = b""
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result((int(self.head[9:12]), body))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the lost connection to a waiting caller."""
        self._transport = None
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_exception(exc or ConnectionError("closed before a response"))


class Client:
    """Keeps a connection to a port, and replaces it when the proxy has closed it between two requests."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._connection: Connection | None = None

    async def status_of(self, raw: bytes) -> int:
        """Send a request, and return the status of its response."""
        connection = self._connection
        if connection is None or not connection.is_open() or field_of(connection.head, "connection"):
            self.close()
            connection = self._connection = await Connection.open(self._port)
        return (await connection.ask(raw))[0]

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()


def answer_in(data: bytes) -> tuple[bytes, bytes] | None:
    """Split a response into headers and body. Return None if it is incomplete."""
    end = data.find(b"\r\n\r\n")
    if end < 0:
        return None
    head, start = data[:end], end + 4
    fields = head.lower()
    place = fields.find(b"\r\ncontent-length:")
    if place >= 0:
        length = int(fields[place + 17 :].split(b"\r\n", 1)[0])
        return (head, data[start : start + length]) if len(data) >= start + length else None
    if b"\r\ntransfer-encoding: chunked" in fields:
        body = b""
        while (line := data.find(b"\r\n", start)) >= 0:
            length = int(data[start:line], 16)
            start = line + 2 + length + 2
            if start > len(data):
                return None
            if not length:
                return head, body
            body += data[line + 2 : line + 2 + length]
        return None
    if head[9:12] in (b"204", b"304"):
        return head, b""
    raise ValueError(f"the response has no Content-Length: {head!r}")


def request(method: str, path: str, body: bytes = b"", fields: Mapping[str, str] | None = None) -> bytes:
    """Return a serialised request."""
    lines = [f"{method} {path} HTTP/1.1", "Host: 127.0.0.1"]
    if body:
        lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
    lines += [f"{name}: {value}" for name, value in (fields or {}).items()]
    return "\r\n".join([*lines, "", ""]).encode() + body


def field_of(head: bytes, name: str) -> str:
    """Return the value of a response header, or "" if it is absent."""
    for line in head.split(b"\r\n")[1:]:
        key, _, value = line.partition(b":")
        if key.decode("latin-1").lower() == name:
            return value.strip().decode("latin-1")
    return ""
