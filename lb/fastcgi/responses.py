"""Converts the output of a FastCGI application, which is a CGI response (RFC 3875 6), to HTTP."""

import re
from typing import TYPE_CHECKING, Final

from lb.errors import BackendError
from lb.fastcgi.records import RecordDecoder
from lb.http.local_reply import BODILESS, REASONS
from lb.http.message import ResponseFields, ResponseHead, name_hash_bits
from lb.http1.fast_parser import parse_response, parse_response_fast
from lb.http1.framing import BodyReader, BytesLike, ContentLengthReader
from lb.http1.parser import RESPONSE_HEAD_BYTES_MAX

if TYPE_CHECKING:
    from mypy_extensions import i64

ERROR_START_BYTES_MAX: Final = 4096  # The first bytes of a request's error output that are logged.
ERROR_END_BYTES_MAX: Final = 1024  # Its last bytes are logged too, because a fatal error comes last.
SCRIPT_UNKNOWN: Final = b"Primary script unknown"  # PHP-FPM's error output if it cannot find the script.

# Scripts also write "404: Not Found". Such a reason is replaced with the standard one.
_STATUS: Final = re.compile(rb"([2-5][0-9][0-9])(?:[ \t]++(.*)|[^0-9].*)?")
# The records frame the body, and PHP passes these headers on without applying them.
_FRAMING_HEADERS: Final = (b"transfer-encoding", b"trailer")
_STATUS_LINE: Final = b"HTTP/1.1 200 OK\r\n"


def parse_cgi_head(lines: bytes) -> ResponseHead:
    """
    Parse the header lines of a CGI response, given without the empty line. They may end in LF or CRLF.

    Raises:
        BackendError: A header or the status is invalid. A 1xx status is, because no final one can follow.
    """
    kept: list[bytes] = []
    lengths = {b""}  # The values of Content-Length to skip. Conflicting ones remain an error.
    status: bytes | None = None
    default = b"200"
    for line in lines.split(b"\n") if lines else []:
        name, colon, value = line.partition(b":")
        if not colon:
            if lines.find(b":") >= 0 and len(line.split()) == 1:
                continue  # Scripts have mistakes such as `header("text/html")`, which nginx tolerates.
            raise BackendError("the script's output does not start with valid response headers")
        name = name.lower()
        if name == b"status":
            status = value.strip() if status is None else status
        elif name == b"content-length":
            # PHP's `filesize` yields an empty value if it fails, and scripts repeat the header.
            if value.strip() not in lengths:
                lengths.add(value.strip())
                kept.append(line.removesuffix(b"\r"))
        elif name not in _FRAMING_HEADERS:
            kept.append(line.removesuffix(b"\r"))
            if name == b"location":
                default = b"302"  # RFC 3875 6.2.3
    found = _STATUS.fullmatch(default if status is None else status)
    if found is None:
        raise BackendError("the script's Status header is not a status from 200 to 599")
    start = b"HTTP/1.1 %b %b" % (found[1], found[2] or REASONS.get(int(found[1]), b""))
    return parse_response(b"\r\n".join([start, *kept, b"\r\n"]), None)


def _parse_plain_head(output: bytes) -> ResponseHead | None:
    """Parse the headers at the start of `output` if they are complete and need no translation to HTTP."""
    head = parse_response_fast(_STATUS_LINE + output[:RESPONSE_HEAD_BYTES_MAX], None)
    if head is None or head.fields.chunked:
        return None
    return None if _may_have(head.fields, b"status") or _may_have(head.fields, b"location") else head


def _may_have(fields: ResponseFields, name: bytes) -> bool:
    bits: i64 = name_hash_bits(name[0], name[-1], len(name))
    return (fields.names & bits) == bits


def _find_end_of_head(output: bytes, start: int) -> tuple[int, int]:
    """Return the offsets of the last header line's LF and of the body, or -1. Search from `start`."""
    if output.startswith((b"\n", b"\r\n")):
        return 0, output.find(b"\n") + 1
    crlf = output.find(b"\n\r\n", start, RESPONSE_HEAD_BYTES_MAX)
    lf = output.find(b"\n\n", start, RESPONSE_HEAD_BYTES_MAX if crlf < 0 else crlf + 1)
    return (crlf, crlf + 3) if lf < 0 else (lf, lf + 2)


class _BodyUntilEndRequest(BodyReader):
    """A body without Content-Length. Unlike one that ends with its connection, it cannot be cut unnoticed."""

    __slots__ = ()

    def feed(self, data: BytesLike) -> tuple[BytesLike, BytesLike | None]:
        return data, None

    def would_complete(self, data: bytes) -> bool:
        return False


class ResponseDecoder:
    """
    Decodes the response to one request.

    Attributes:
        records: The decoder of the records, which has the error output and knows if the response has ended.
        head: The response headers, once they are complete.
        body: The reader of the body, or None if the method or the status allows none.
    """

    __slots__ = ("_method", "_output", "body", "head", "records")

    def __init__(self, method: bytes) -> None:
        self._method = method
        self._output = b""  # the incomplete headers
        self.records = RecordDecoder()
        self.head: ResponseHead | None = None
        self.body: BodyReader | None = None

    @property
    def is_body_complete(self) -> bool:
        """Whether the headers and the whole body have arrived. END_REQUEST may still be missing."""
        return self.head is not None and (self.body is None or self.body.would_complete(b""))

    def feed(self, data: bytes) -> BytesLike:
        """
        Return the part of the body that `data` contains. Output beyond Content-Length is dropped.

        Raises:
            BackendError: The response is malformed, or has ended before it was complete.
        """
        output = self.records.feed(data)
        if self.head is None:
            output = self._read_head(output)
        head, body = self.head, self.body
        if head is None or body is None:
            return b""
        payload = body.feed(output)[0]
        is_short = self.records.is_ended and head.fields.length > 0 and not body.would_complete(b"")
        if is_short and not head.fields.accel_redirect:  # That length may be the file's.
            raise BackendError("the script's output is shorter than its Content-Length")
        return payload

    def _read_head(self, output: bytes) -> bytes:
        """Set `head` and `body` if `output` completes the headers, and return the bytes after them."""
        seen = len(self._output)
        head = None if seen else _parse_plain_head(output)
        if head is not None:
            body_start = len(head.raw) - len(_STATUS_LINE)
        else:
            output = self._output + output
            end, body_start = _find_end_of_head(output, max(seen - 2, 0))
            if end < 0:
                self._keep_incomplete_head(output)
                return b""
            head, self._output = parse_cgi_head(output[:end]), b""
        rest = output[body_start:]
        if self._method != b"HEAD" and head.status not in BODILESS:
            if head.fields.length < 0 and self.records.is_ended:
                head.fields.length = len(rest)
            if head.fields.length < 0:
                head.fields.chunked, self.body = True, _BodyUntilEndRequest()
            elif head.fields.length:
                self.body = ContentLengthReader(head.fields.length)
        self.head = head
        return rest

    def _keep_incomplete_head(self, output: bytes) -> None:
        if len(output) >= RESPONSE_HEAD_BYTES_MAX:
            raise BackendError(f"the response headers are larger than {RESPONSE_HEAD_BYTES_MAX} bytes")
        if self.records.is_ended:
            raise BackendError("the script ended before it had sent its response headers")
        self._output = output


class ErrorExcerpt:
    """Selects the parts of one request's error output that are logged: its start and its end."""

    __slots__ = ("_end", "_size")

    def __init__(self) -> None:
        self._size = 0
        self._end = b""

    def add(self, data: bytes) -> bytes:
        """Return the part of `data` to log now."""
        room = max(ERROR_START_BYTES_MAX - self._size, 0)
        self._size += len(data)
        self._end = (self._end + data[room:])[-ERROR_END_BYTES_MAX:]
        return data[:room]

    def finish(self) -> bytes:
        """Return the part to log when the request has ended, which may be empty."""
        omitted = self._size - ERROR_START_BYTES_MAX - len(self._end)
        return b"(%d bytes omitted) %b" % (omitted, self._end) if omitted > 0 else self._end
