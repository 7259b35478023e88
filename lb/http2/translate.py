"""
Conversion between HTTP/2 field lists and HTTP/1.1 header sections.

Received HTTP/2 headers are serialised as HTTP/1.1 and parsed by `lb.http1`. Both protocols thus
share one set of request smuggling checks, and later code handles one representation.
`fast_translate` gives the same results for common messages without parsing them again.
"""

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote_to_bytes

from lb.errors import BackendError, ClientError
from lb.http.header_policy import is_identity_header, punctuation_to_dashes
from lb.http.local_reply import REASONS
from lb.http.message import HpackMemo, RequestHead, ResponseHead, header_values
from lb.http.target import HOST
from lb.http1 import fast_parser
from lb.http1.forwarding import NOT_IN_TRAILERS
from lb.http1.parser import GRPC_OK_TRAILERS, SPECIAL_REQUEST_HEADERS
from lb.http2.fields import CONNECTION_SPECIFIC, Headers
from lb.http2.hpack import encode_without_table
from lb.http2.stream import is_valid_length

HTTP2: Final = 2  # the value of `RequestHead.minor` for a request received over HTTP/2
HTTP3: Final = 3
AUTHORITY_BYTES_MAX: Final = 512  # Maximum bytes of an invalid :authority that are searched for a host.
# Longer response headers are always compressed with the connection's dynamic table.
REUSED_LINES_BYTES_MAX: Final = 512

Fields = list[tuple[bytes, bytes]]

_SINGLE: Final = frozenset({b":authority", b":method", b":path", b":scheme", b"content-length", b"host"})
METHODS_WITH_CONTENT: Final = frozenset({b"POST", b"PUT", b"PATCH"})
_UNDERSCORED: Final = re.compile(rb"\r\n([^\r:_]*_[^\r:]*):([^\r]*)")
STATUSES_WITHOUT_LENGTH: Final = frozenset({b"204", b"304"})


def request_from_h2(
    fields: Iterable[tuple[bytes, bytes]], line_max: int, fields_max: int, *, end_stream: bool
) -> RequestHead:
    """
    Convert the fields of an HTTP/2 request to a `RequestHead`.

    Args:
        fields: The decoded fields, including pseudo-headers.
        line_max: The request line limit for the HTTP/1.1 parser.
        fields_max: The header limit for the HTTP/1.1 parser.
        end_stream: HEADERS had END_STREAM, so there is no body.

    Raises:
        ClientError: The request is malformed or exceeds a limit.
    """
    pseudo: dict[bytes, bytes] = {}
    lines = [b""]
    cookies: list[bytes] = []
    for name, value in fields:
        if name in _SINGLE:
            if name in pseudo:
                raise ClientError(400, f"more than one {name.decode()}")
            pseudo[name] = value
        elif name == b"cookie":
            cookies.append(value)
        elif name in CONNECTION_SPECIFIC or b":" in name:
            raise ClientError(400, "a header is not allowed in HTTP/2")
        else:
            lines.append(b"%b: %b" % (name, value))
    method, target = pseudo.get(b":method", b""), pseudo.get(b":path", b"")
    if target[:1] != b"/" and (target != b"*" or method != b"OPTIONS") and method != b"CONNECT":
        raise ClientError(400, "malformed :path")
    lines += _host_line(pseudo)
    if cookies:  # RFC 9113 8.2.3
        lines.append(b"cookie: " + b"; ".join(cookies))
    lines += _framing_line(pseudo.get(b"content-length"), method, end_stream=end_stream)
    raw = b"%b %b HTTP/1.1%b\r\n\r\n" % (method, target, b"\r\n".join(lines))
    if _has_injected_lines(raw, len(lines)):
        raise ClientError(400, "CR or LF in a header field")
    try:
        head = fast_parser.parse_request(raw, None, line_max, fields_max)
    except ClientError:  # Any other error is raised again by the second attempt.
        head = fast_parser.parse_request(_repair_invalid_grpc_host(raw), None, line_max, fields_max)
    head.minor = HTTP2
    return head


def _host_line(pseudo: dict[bytes, bytes]) -> list[bytes]:
    authority, host = pseudo.get(b":authority"), pseudo.get(b"host")
    if authority and host is not None and authority != host:
        raise ClientError(400, "Host and :authority differ")  # RFC 9113 8.3.1
    host = authority or host
    return [] if host is None else [b"host: " + host]


def _repair_invalid_grpc_host(raw: bytes) -> bytes:
    """
    Replace a gRPC call's missing or invalid host. Any other request head is returned unchanged.

    gRPC libraries derive :authority from the channel's target, so it can be a socket path, a list of
    addresses, a percent-encoded IPv6 address, or empty. The replacement is the first host in it, or else
    "localhost", which is what grpc-go sends for a Unix socket. Routing and the backend both see it.
    """
    authority = b"".join(header_values(raw, b"host"))
    is_grpc = any(each.startswith(b"application/grpc") for each in header_values(raw, b"content-type"))
    if not is_grpc or (authority and HOST.fullmatch(authority)):
        return raw
    first = unquote_to_bytes(authority[:AUTHORITY_BYTES_MAX]).partition(b",")[0]
    name, _, port = first.rpartition(b":")
    candidates = (first, name if port.isalpha() else b"", b"[%b]" % first if b"::" in first else b"")
    host = next((each for each in candidates if each and HOST.fullmatch(each)), b"localhost")
    return b"%b\r\nhost: %b\r\n\r\n" % (raw.replace(b"\r\nhost: " + authority, b"")[:-4], host)


def _framing_line(length: bytes | None, method: bytes, *, end_stream: bool) -> list[bytes]:
    """Return the HTTP/1.1 header that delimits the body, if one is needed."""
    if length is not None:
        if not is_valid_length(length):
            raise ClientError(400, "malformed Content-Length")
        return [b"content-length: " + length]
    if not end_stream:
        return [b"transfer-encoding: chunked"]
    # Some servers return 411 if these methods have no Content-Length.
    return [b"content-length: 0"] if method in METHODS_WITH_CONTENT else []


def request_to_h2(block: bytes) -> Fields:
    """Convert HTTP/1.1 request headers to HTTP/2, without Host and connection-specific fields."""
    return [
        field
        for field in lines_to_fields(block[:-4])
        if field[0] != b"host" and field[0] not in CONNECTION_SPECIFIC
    ]


def forwardable_underscore_headers(head: RequestHead, others: Fields, claimed: Iterable[str]) -> Fields:
    """
    Return the request's fields that have `_` in their names, as gRPC metadata often does.

    WSGI and CGI treat `_` as `-`, even behind HTTP/2. A field is therefore dropped if it would
    collide with one of `others`, one that the proxy manages, or one that a plugin has `claimed`.
    """
    found = _UNDERSCORED.findall(head.fields.block)
    if not found:
        return []
    reserved = {punctuation_to_dashes(name.encode("latin-1")) for name in claimed}
    reserved.update(SPECIAL_REQUEST_HEADERS, (punctuation_to_dashes(name) for name, _ in others))
    return [
        (name.lower(), value.strip(b" \t"))
        for name, value in found
        if (plain := punctuation_to_dashes(name.lower())) not in reserved and not is_identity_header(plain)
    ]


def with_underscore_headers(head: RequestHead, claimed: Iterable[str]) -> RequestHead:
    """Return a request that also forwards the fields that `forwardable_underscore_headers` allows."""
    options = b",".join(header_values(head.fields.block, b"connection")).decode("latin-1")
    hop_by_hop = [name.strip().lower() for name in options.split(",")]  # hop-by-hop fields
    found = forwardable_underscore_headers(
        head, lines_to_fields(head.fields.forwarded), [*claimed, *hop_by_hop]
    )
    if not found:
        return head
    lines = head.fields.forwarded + b"".join(b"\r\n%b: %b" % field for field in found)
    fields = head.fields.with_forwarded(lines, same_authorization=True)
    return RequestHead(head.raw, head.method, head.target, head.minor, fields, head.normalised)


def response_from_h2(
    fields: Iterable[tuple[bytes, bytes]], method: bytes, *, end_stream: bool
) -> ResponseHead:
    """
    Convert the fields of an HTTP/2 response to a `ResponseHead`.

    `end_stream` means that HEADERS had END_STREAM. Raises BackendError if the response is
    malformed.
    """
    status, has_length = b"", False
    lines = [b""]
    for name, value in fields:
        if name == b":status":
            status = value
        elif name in CONNECTION_SPECIFIC or b":" in name:
            raise BackendError("a header is not allowed in HTTP/2")
        else:
            if name == b"content-length":
                has_length = True
                if not is_valid_length(value):
                    raise BackendError("malformed Content-Length")
            lines.append(b"%b: %b" % (name, value))
    if not has_length and method != b"HEAD" and status not in STATUSES_WITHOUT_LENGTH and status[:1] != b"1":
        lines.append(b"content-length: 0" if end_stream else b"transfer-encoding: chunked")
    reason = REASONS.get(int(status), b"") if status.isdigit() else b""
    head = b"HTTP/1.1 %b %b%b\r\n\r\n" % (status, reason, b"\r\n".join(lines))
    if _has_injected_lines(head, len(lines)):
        raise BackendError("CR or LF in a header field")
    return fast_parser.parse_response(head, None)


def response_to_h2(head: ResponseHead, date: bytes) -> Fields:
    """Return the fields that a response needs besides its forwarded lines. `date` is the default Date."""
    status = b"200" if head.status == 200 else b"%d" % head.status
    fields, length = [(b":status", status)], head.fields.length
    # gRPC clients treat every field next to grpc-status as service metadata.
    if head.status != 204 and (
        length > 0 or (length == 0 and b"\r\ngrpc-status:" not in head.fields.forwarded)
    ):
        fields.append((b"content-length", b"%d" % length))
    if not head.fields.has_date:
        fields.append((b"date", date))
    return fields


def reusable_header_block(head: ResponseHead, date: bytes) -> HpackMemo | None:
    """
    Return the encoded headers of a response that is sent repeatedly, or None to encode them as usual.

    A cached response or a static file has one head for many clients. Encoding it only once saves a fifth
    of such a request's work. The price is a longer block, because it cannot use any dynamic table.
    """
    if head.raw or len(head.fields.forwarded) > REUSED_LINES_BYTES_MAX:
        return None  # A head with `raw` comes from a backend.
    memo = head.hpack_memo
    if memo is None or not (head.fields.has_date or memo.date == date):
        head.hpack_memo = HpackMemo(date)
        return None
    if not memo.block:
        memo.block, memo.size = encode_without_table(response_to_h2(head, date), head.fields.forwarded)
    return memo


def _has_injected_lines(head: bytes, count: int) -> bool:
    """Whether a CR or LF in a value has injected lines beyond the expected `count`."""
    return head.count(b"\n") != count + 1 or head.count(b"\r") != count + 1


def lines_to_fields(lines: bytes) -> Fields:
    """Convert header lines, each preceded by CRLF, to HTTP/2 fields."""
    fields = []
    for line in lines[2:].split(b"\r\n") if lines else ():
        name, _, value = line.partition(b":")
        fields.append((name.lower(), value.strip(b" \t")))
    return fields


_GRPC_OK_FIELDS: Final = {lines: lines_to_fields(b"\r\n" + lines[:-2]) for lines in GRPC_OK_TRAILERS}


def trailers_to_fields(lines: bytes) -> Fields:
    """Convert CRLF-terminated trailer lines to fields, dropping those forbidden in trailers."""
    if (known := _GRPC_OK_FIELDS.get(lines)) is not None:
        return known.copy()
    fields = lines_to_fields(b"\r\n" + lines[:-2]) if lines else []
    return [field for field in fields if field[0] not in NOT_IN_TRAILERS]


def trailers_to_lines(fields: Headers) -> bytes:
    """Convert trailers to CRLF-terminated lines. Raises ClientError on CR, LF or NUL."""
    for field in fields:
        if not field.has_valid_value and any(octet in field.value for octet in b"\r\n\0"):
            raise ClientError(400, "CR, LF or NUL in a trailer")
    return b"".join([b"%b: %b\r\n" % (field.name.text, field.value) for field in fields])
