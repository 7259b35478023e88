"""The responses of a service, and their parser. This module does no I/O."""

from abc import ABC, abstractmethod
from math import inf
from typing import Final

from lb.errors import BackendError
from lb.http.headers import header_pairs
from lb.http.message import ResponseHead
from lb.http1.fast_parser import parse_response
from lb.http1.framing import BodyReader, FramingError, as_bytes, response_body_reader
from lb.http1.parser import END_OF_HEAD, RESPONSE_FIELDS_MAX, RESPONSE_HEAD_BYTES_MAX
from lb.http1.reuse import is_persistent, stray_body_delay_s
from lb.plugin.subrequests import Fields

BODY_BYTES_MAX: Final = 64 * 1024  # For a response that is returned to the client.
# A request with another method has a Content-Length even if it has no body (RFC 9110 8.6).
METHODS_WITHOUT_CONTENT: Final = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})
_INVALID_HEAD: Final = (
    f"the response is not valid HTTP, or has more than {RESPONSE_FIELDS_MAX} headers"
    f" or more than {RESPONSE_HEAD_BYTES_MAX // 1024} KiB of them"
)


class ServiceError(Exception):
    """A call has no usable response. The message quotes nothing from the request or the response."""


def unusable_response(status: int, reason: str) -> ServiceError:
    """Return the error for a response that has begun. `status` is 0 if its headers are incomplete."""
    return ServiceError(f"its {status} response is unusable: {reason}" if status else reason)


class Answer:
    """The service's response. The body of a 2xx response is ignored."""

    __slots__ = ("body", "headers", "status")

    def __init__(self, status: int, headers: Fields, body: bytes) -> None:
        self.status = status
        self.headers = headers
        self.body = body


class AnswerReceiver(ABC):
    """Gets the outcome of a call. Neither method raises an exception."""

    @abstractmethod
    def on_answer(self, answer: Answer) -> None:
        """Handle the service's response."""

    @abstractmethod
    def on_service_error(self, error: ServiceError) -> None:
        """Handle the lack of a usable response."""


class AnswerReader:
    """
    Parses the HTTP/1.1 response to a call with this upper-case `method`, by the rules for backends.

    Attributes:
        has_data: Any part of a response has arrived.
        status: The status of the final response, or 0 until its headers are complete.
        reuse_delay_s: The seconds after which the connection can carry another call. It is infinite unless
            exactly one whole response has arrived.
    """

    __slots__ = ("_body", "_buffer", "_head", "_reader", "has_data", "method", "reuse_delay_s", "status")

    def __init__(self, method: bytes) -> None:
        self.method = method
        self._buffer = b""
        self._head: ResponseHead | None = None
        self._reader: BodyReader | None = None
        self._body = b""
        self.has_data = False
        self.status = 0
        self.reuse_delay_s = inf

    def feed(self, data: bytes) -> Answer | None:
        """
        Return the response, or None if more data is needed. The body of a 2xx response is not awaited.

        Raises:
            ValueError: The response is invalid or too large. The message does not quote it.
        """
        self.has_data = True
        self._buffer += data
        head = self._head or self._read_final_head()
        if head is None:
            return None
        return self._answer_if_ready(head, self._read_body())

    def feed_eof(self) -> Answer | None:
        """Return the response if the end of the connection completes it."""
        head, reader = self._head, self._reader
        return self._answer(head) if head is not None and reader is not None and reader.until_close else None

    def _answer_if_ready(self, head: ResponseHead, rest: bytes | None) -> Answer | None:
        """`rest` is the result of `_read_body`."""
        if head.status >= 300:
            if len(self._body) > BODY_BYTES_MAX:
                raise ValueError(f"the body is larger than {BODY_BYTES_MAX} bytes")
            if rest is None:
                return None
        if is_persistent(head) and rest == b"":
            self.reuse_delay_s = stray_body_delay_s(self.method, head) if self._reader is None else 0.0
        return self._answer(head)

    def _answer(self, head: ResponseHead) -> Answer:
        return Answer(head.status, header_pairs(head.fields.forwarded), self._body)

    def _read_final_head(self) -> ResponseHead | None:
        while (end := self._buffer.find(END_OF_HEAD, 0, RESPONSE_HEAD_BYTES_MAX)) >= 0:
            head = _parse_head(self._buffer[: end + len(END_OF_HEAD)])
            self._buffer = self._buffer[end + len(END_OF_HEAD) :]
            if head.status >= 200:
                self._head, self.status = head, head.status
                self._reader = response_body_reader(self.method, head.status, head.fields)
                return head
        # Such a response can never become valid, so the call need not wait for its timeout.
        has_bare_lf = self._buffer.count(b"\n") > self._buffer.count(b"\r\n")
        is_http = b"HTTP/1.".startswith(self._buffer[:7])
        if len(self._buffer) >= RESPONSE_HEAD_BYTES_MAX or has_bare_lf or not is_http:
            raise ValueError(_INVALID_HEAD)
        return None

    def _read_body(self) -> bytes | None:
        """Consume the buffer. Return the bytes after the body, or None if the body is incomplete."""
        data, self._buffer = self._buffer, b""
        if self._reader is None:
            return data
        try:
            payload, rest = self._reader.feed(data)
        except FramingError as error:
            raise ValueError(str(error)) from None
        self._body += as_bytes(payload)
        return None if rest is None else as_bytes(rest)


class DiscardingReader(AnswerReader):
    """Reads a response whose content nobody needs. It stops after `bytes_max` bytes of the body."""

    __slots__ = ("_bytes_left",)

    def __init__(self, method: bytes, bytes_max: int) -> None:
        super().__init__(method)
        self._bytes_left = bytes_max

    def _answer_if_ready(self, head: ResponseHead, rest: bytes | None) -> Answer | None:
        self._bytes_left -= len(self._body)
        self._body = b""
        if rest is None and self._bytes_left > 0:
            return None
        if is_persistent(head) and rest == b"":
            self.reuse_delay_s = 0.0  # A stray body could only pass for another discarded response.
        return self._answer(head)

    def _answer(self, head: ResponseHead) -> Answer:
        return Answer(head.status, [], b"")


def _parse_head(data: bytes) -> ResponseHead:
    try:
        head = parse_response(data, None)
    except BackendError:
        raise ValueError(_INVALID_HEAD) from None
    if head.status < 100 or head.status == 101:  # A call never asks for an upgrade.
        raise ValueError(_INVALID_HEAD)
    return head
