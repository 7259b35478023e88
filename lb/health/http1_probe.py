"""Active health checks over HTTP/1.1. Responses are read with the proxy's parser and its limits."""

import re
from collections.abc import Iterable
from typing import Final

from lb.errors import BackendError
from lb.health.connection import ProbeConnection, ProbeError
from lb.http.message import ResponseHead
from lb.http1.framing import FramingError, response_body_reader
from lb.http1.parser import RESPONSE_HEAD_BYTES_MAX, parse_response_head
from lb.http1.start_lines import validate_partial_response

BODY_BYTES_MAX: Final = 64 * 1024  # How much of a response body is searched.
INTERIM_RESPONSES_MAX: Final = 16
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_LOCATION: Final = re.compile(rb"(?i)\r\nlocation:([^\r]*)")


class NoResponseError(ProbeError):
    """The backend closed the connection before it sent anything."""


class Http1Response:
    """A final response whose body is read only on demand. `location` is its Location header, if any."""

    def __init__(self, connection: ProbeConnection, method: str, head: ResponseHead, rest: bytes) -> None:
        self.status = head.status
        found = _LOCATION.search(head.fields.block)
        self.location = found[1].strip().decode(errors="replace") if found else ""
        self._connection = connection
        self._method = method
        self._fields = head.fields
        self._body_start = rest

    async def body_matches(self, pattern: bytes) -> bool:
        """
        Search the start of the body for the regex `pattern`, reading no more than needed. Call it once.

        Raises:
            ProbeError: The body is malformed or incomplete.
        """
        reader = response_body_reader(self._method.encode(), self.status, self._fields)
        data, body = self._body_start, b""
        while reader is not None:
            try:
                content, rest = reader.feed(data)
            except FramingError as error:
                raise ProbeError(f"invalid response: {error}") from None
            body += content
            if re.search(pattern, body[:BODY_BYTES_MAX]):
                return True
            if rest is not None or len(body) >= BODY_BYTES_MAX:
                break
            if not (data := await self._connection.receive()):
                if reader.until_close:
                    break
                raise ProbeError("invalid response: the connection closed before the end of the body")
        return False


async def send_request(
    connection: ProbeConnection, method: str, path: str, headers: Iterable[tuple[str, str]]
) -> Http1Response:
    """Send a request without a body, and read the headers of the final response. May raise ProbeError."""
    lines = [f"{method} {path} HTTP/1.1", *map(": ".join, headers), "Connection: close\r\n\r\n"]
    await connection.send("\r\n".join(lines).encode())
    rest = b""
    for _ in range(INTERIM_RESPONSES_MAX + 1):
        try:
            head, rest = await _read_head(connection, rest)
        except BackendError as error:
            raise ProbeError(f"invalid response: {error}") from None
        if head.status >= 200 or head.status == 101:
            return Http1Response(connection, method, head, rest)
    raise ProbeError(f"invalid response: more than {INTERIM_RESPONSES_MAX} interim responses")


async def _read_head(connection: ProbeConnection, data: bytes) -> tuple[ResponseHead, bytes]:
    """Read a response head that starts with `data`. Return it and the bytes after it."""
    start = 0
    while (end := _END_OF_HEAD.search(data, start, RESPONSE_HEAD_BYTES_MAX)) is None:
        if data:
            validate_partial_response(data[: len(b"HTTP/1.")])
        if len(data) >= RESPONSE_HEAD_BYTES_MAX:
            raise BackendError(f"the headers are larger than {RESPONSE_HEAD_BYTES_MAX // 1024} KiB")
        if not (more := await connection.receive()):
            if data:
                raise BackendError("the connection closed before the end of the headers")
            raise NoResponseError("the backend closed the connection without a response")
        start, data = max(0, len(data) - 2), data + more
    # Shell scripts that answer health checks often mix line endings. The proxy rejects that, because
    # it could be an injected header, but a probe forwards nothing.
    raw = data[: end.end()].replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return parse_response_head(raw, None), data[end.end() :]
