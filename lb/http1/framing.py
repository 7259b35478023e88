"""
Message body framing for requests and responses (RFC 9112 6 and 7).

httptools is not used for bodies. It reports a POST with Upgrade and Content-Length as complete
without its body, which then parses as a second request. It lets a response to HEAD consume the next
response, and it accepts a chunk extension of a megabyte. The end of one message determines the
start of the next, so framing is decided only here.

A reader's `feed(data)` returns `(payload, rest)`. `payload` is the body content in `data`. `rest`
is None while the body is incomplete, and otherwise the bytes after it (possibly b""). After a
`FramingError`, the connection must not be reused.
"""

import re
from abc import abstractmethod
from typing import TYPE_CHECKING, Final

from lb.http.message import RequestFields, ResponseFields

if TYPE_CHECKING:
    from mypy_extensions import i64

CHUNK_LINE_MAX: Final = 256  # Size and extensions. Extensions are dropped (RFC 9112 7.1.1).
# Bytes of size lines beyond `_PLAIN_LINE_BYTES` and twice the content, summed over a body.
CHUNK_OVERHEAD_MAX: Final = 16 * 1024
_PLAIN_LINE_BYTES: Final = 16
TRAILERS_BYTES_MAX: Final = 8 * 1024
TRAILER_FIELDS_MAX: Final = 128
LOOKAHEAD_CHUNKS_MAX: Final = 1024  # `would_complete` assumes that data with more chunks is complete.
_UNLIMITED: Final = 2**30

LAST_CHUNK: Final = b"0\r\n\r\n"
_FAST_DIGITS_MAX: Final = 7  # Chunk size digits on the fast path: enough for any single read.
_CR: Final = 0x0D
_LF: Final = 0x0A
_INVALID_DIGIT: Final = 16
# The value of each byte as a hexadecimal digit.
_DIGITS: Final = bytes(
    int(chr(octet), 16) if octet in b"0123456789abcdefABCDEF" else _INVALID_DIGIT for octet in range(256)
)

# A size has at most 15 digits, so it is under 2**60.
_CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]{1,15})[ \t]*(?:;[\t -~\x80-\xff]*)?")
_TRAILER = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~\x80-\xff]*")


BytesLike = bytes | memoryview  # A memoryview avoids copying large bodies.


def as_bytes(data: BytesLike) -> bytes:
    """Return `bytes(data)`. In compiled code, that call is slow even if it has nothing to convert."""
    return data if isinstance(data, bytes) else bytes(data)


class FramingError(Exception):
    """The received bytes violate the framing of the message body."""


class BodyReader:
    """
    An incremental decoder that finds the end of a message body.

    `until_close` is true if the body is delimited by closing the connection. `trailers` holds the
    trailer lines, each ending with CRLF.
    """

    __slots__ = ()
    until_close = False
    trailers = b""

    @abstractmethod
    def feed(self, data: BytesLike) -> tuple[BytesLike, BytesLike | None]:
        """
        Return the content in `data`, and the bytes after the body or None. May raise FramingError.
        """

    @abstractmethod
    def would_complete(self, data: bytes) -> bool:
        """Whether `data` would complete the body. Consumes nothing. May raise FramingError."""


class ContentLengthReader(BodyReader):
    """A body of known length."""

    __slots__ = ("remaining",)

    def __init__(self, length: int) -> None:
        self.remaining = length

    def feed(self, data: BytesLike) -> tuple[BytesLike, BytesLike | None]:
        remaining = self.remaining
        size = len(data)
        if size < remaining:
            self.remaining = remaining - size
            return data, None
        self.remaining = 0
        if size == remaining:
            return data, b""
        return data[:remaining], data[remaining:]

    def would_complete(self, data: bytes) -> bool:
        return len(data) >= self.remaining


class UntilCloseReader(BodyReader):
    """A response body that ends with the connection (RFC 9112 6.3, last case)."""

    __slots__ = ()
    until_close = True

    def feed(self, data: BytesLike) -> tuple[BytesLike, BytesLike | None]:
        return data, None

    def would_complete(self, data: bytes) -> bool:
        return False


class ChunkedDecoder(BodyReader):
    """
    A decoder for the chunked transfer coding (RFC 9112 7.1).

    Chunk extensions are dropped (RFC 9112 7.1.1), and trailers are stored separately. Both are
    limited in size and must be well-formed, because another parser might otherwise find a different
    end.

    Attributes:
        steps_max: How many chunks one call of `feed` may decode.
        steps: How many chunks the last call decoded.
        has_deferred: The last call kept input beyond `steps_max`. The next call, whose data may be
            empty, continues with it.
    """

    __slots__ = (
        "_overhead",
        "_partial",
        "_remaining",
        "_state",
        "_trailer_count",
        "has_deferred",
        "steps",
        "steps_max",
        "trailers",
    )  # fmt: skip

    def __init__(self) -> None:
        self._partial = b""  # an incomplete line, or the deferred input
        self._remaining = 0  # bytes remaining in the current chunk
        self._overhead = 0  # counts towards `CHUNK_OVERHEAD_MAX`
        self._state = _SIZE
        self._trailer_count = 0  # lines in `trailers`
        self.trailers = b""
        self.steps_max = _UNLIMITED
        self.steps = 0
        self.has_deferred = False

    def feed(self, data: BytesLike) -> tuple[BytesLike, BytesLike | None]:
        data = as_bytes(data)
        if self._partial:
            data, self._partial = self._partial + data, b""
        pieces: list[bytes] = []
        at = 0
        self.has_deferred = False
        if self._state is _SIZE and self.steps_max > 0:
            at = _decode_chunks_fast(data, pieces, self.steps_max)
            if len(data) - at == len(LAST_CHUNK) and data.endswith(LAST_CHUNK):
                self.steps = len(pieces)
                return b"".join(pieces), b""
        rest = self._decode_chunks(data, at, pieces)
        self.steps = len(pieces)
        return b"".join(pieces), rest

    def _decode_chunks(self, data: bytes, at: int, pieces: list[bytes]) -> bytes | None:
        """Decode from offset `at` into `pieces`. Return the bytes after the body, or None."""
        size = len(data)
        while True:
            if len(pieces) >= self.steps_max and at < size:
                self._partial, self.has_deferred = data[at:], True
                return None
            if self._state is _DATA:
                piece = data[at : at + self._remaining]
                pieces.append(piece)
                at += len(piece)
                self._remaining -= len(piece)
                if self._remaining:
                    return None
                self._state = _DATA_END
            end = data.find(b"\r\n", at, at + self._line_max() + 2)
            if end < 0:
                self._buffer_partial_line(data[at:], size - at)
                return None
            line = data[at:end]
            at = end + 2
            if self._state is _DATA_END:
                if line:
                    raise FramingError("a chunk is longer than its declared size")
                self._state = _SIZE
            elif self._state is _SIZE:
                self._parse_chunk_size(line)
            elif not line:
                return data[at:]
            else:
                self._parse_trailer(line)

    def would_complete(self, data: bytes) -> bool:
        clone = ChunkedDecoder()
        clone._partial, clone._remaining, clone._state = self._partial, self._remaining, self._state
        clone._trailer_count, clone.trailers = self._trailer_count, self.trailers
        clone._overhead, clone.steps_max = self._overhead, LOOKAHEAD_CHUNKS_MAX
        return clone.feed(data)[1] is not None or clone.has_deferred

    def _parse_chunk_size(self, line: bytes) -> None:
        match = _CHUNK_LINE.fullmatch(line)
        if match is None:
            raise FramingError("malformed chunk size")
        self._remaining = int(match[1], 16)
        self._overhead = max(0, self._overhead + len(line) - _PLAIN_LINE_BYTES - 2 * self._remaining)
        if self._overhead > CHUNK_OVERHEAD_MAX:
            raise FramingError("the chunk extensions are much larger than the content")
        self._state = _DATA if self._remaining else _TRAILERS

    def _parse_trailer(self, line: bytes) -> None:
        self._trailer_count += 1
        if self._trailer_count > TRAILER_FIELDS_MAX:
            raise FramingError(f"more than {TRAILER_FIELDS_MAX} trailer fields")
        self.trailers += line + b"\r\n"
        if len(self.trailers) > TRAILERS_BYTES_MAX or _TRAILER.fullmatch(line) is None:
            raise FramingError("the trailers are malformed or too large")

    def _line_max(self) -> int:
        """Return the length limit of the current line. Trailers may be longer than size lines."""
        return TRAILERS_BYTES_MAX if self._state is _TRAILERS else CHUNK_LINE_MAX

    def _buffer_partial_line(self, line: bytes, size: int) -> None:
        """Buffer an incomplete line. Raise FramingError if it can no longer become valid."""
        limit = 1 if self._state is _DATA_END else self._line_max() + 1
        if size > limit:
            raise FramingError("a chunk size line is too long")
        if b"\n" in line or (b"\r" in line and not line.endswith(b"\r")):
            raise FramingError("bare CR or LF in a chunk size line")
        if self._state is _DATA_END and line not in (b"", b"\r"):
            raise FramingError("a chunk is longer than its declared size")
        self._partial = line


def _decode_chunks_fast(data: bytes, pieces: list[bytes], pieces_max: int) -> int:
    """Fast path: decode leading complete chunks without extensions. Return the bytes consumed."""
    start: i64 = 0
    total: i64 = len(data)
    while len(pieces) < pieces_max:
        at = start
        size: i64 = 0
        digits_end: i64 = min(total, start + _FAST_DIGITS_MAX)
        while at < digits_end and _DIGITS[data[at]] != _INVALID_DIGIT:
            size = 16 * size + _DIGITS[data[at]]
            at += 1
        end = at + 2 + size
        if not size or end + 2 > total or data[at] != _CR or data[at + 1] != _LF:
            return start
        if data[end] != _CR or data[end + 1] != _LF:
            return start
        pieces.append(data[at + 2 : end])
        start = end + 2
    return start


_SIZE: Final = "size"
_DATA: Final = "data"
_DATA_END: Final = "data end"
_TRAILERS: Final = "trailers"


def request_body_reader(fields: RequestFields) -> BodyReader | None:
    """Return a reader for a request's body, or None if it has no body (RFC 9112 6.3)."""
    if fields.chunked:
        return ChunkedDecoder()
    if fields.length > 0:
        return ContentLengthReader(fields.length)
    return None


def response_body_reader(method: bytes, status: int, fields: ResponseFields) -> BodyReader | None:
    """Return a reader for a final response's body, or None if it has no body (RFC 9112 6.3)."""
    if method == b"HEAD" or status in (204, 304):
        return None
    if fields.chunked:
        return ChunkedDecoder()
    if fields.length < 0:
        return UntilCloseReader()
    if fields.length > 0:
        return ContentLengthReader(fields.length)
    return None


def encode_chunk(payload: BytesLike) -> bytes:
    """Return `payload` as one chunk in canonical form."""
    return b"".join((b"%x\r\n" % len(payload), payload, b"\r\n"))
