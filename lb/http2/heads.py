"""
Heads, between the fields of HTTP/2 and the lines of HTTP/1.1.

What came in HTTP/2 is written as HTTP/1.1 would have it, and read by the rules of `http1`. So
what smuggles is one set, whoever speaks what, and all that follows knows one kind of head.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from lb.errors import BackendError, ClientError
from lb.http1 import plain_head
from lb.http1.forwarding import NOT_IN_TRAILERS
from lb.http1.head import (
    WITH_RULES,
    RequestHead,
    ResponseHead,
    field_values,
)
from lb.http1.identity import folded, tells_who
from lb.http1.replies import REASONS
from lb.http2.stream import is_length

HTTP2: Final = 2  # What stands for the minor version of a head that came so.
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

Fields = list[tuple[bytes, bytes]]

# What frames a message in HTTP/1.1, and means nothing here (RFC 9113 8.2.2).
_CONNECTIONS_OWN: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)
_SINGLE: Final = frozenset(
    {b":authority", b":method", b":path", b":scheme", b"content-length", b"host"}
)
_WITH_CONTENT: Final = frozenset({b"POST", b"PUT", b"PATCH"})
_UNDERSCORED: Final = re.compile(rb"\r\n([^\r:_]*_[^\r:]*):([^\r]*)")
_WITHOUT_LENGTH: Final = frozenset({b"204", b"304"})


def read_request(
    fields: Iterable[tuple[bytes, bytes]],
    before: RequestHead | None,
    line_max: int,
    fields_max: int,
    *,
    whole: bool,
) -> RequestHead:
    """
    Read a request's head; `whole`: it has no body. ClientError as for HTTP/1.1.

    `before`: the last one of the same connection, if any.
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
        elif name in _CONNECTIONS_OWN or b":" in name:
            raise ClientError(400, "a header is not allowed in HTTP/2")
        else:
            lines.append(b"%b: %b" % (name, value))
    method, target = pseudo.get(b":method", b""), pseudo.get(b":path", b"")
    if target[:1] != b"/" and (target != b"*" or method != b"OPTIONS") and method != b"CONNECT":
        raise ClientError(400, "malformed :path")
    lines += _host_line(pseudo)
    if cookies:  # RFC 9113 8.2.3
        lines.append(b"cookie: " + b"; ".join(cookies))
    lines += _framing_line(pseudo.get(b"content-length"), method, whole=whole)
    octets = b"%b %b HTTP/1.1%b\r\n\r\n" % (method, target, b"\r\n".join(lines))
    if _has_more_lines(octets, len(lines)):
        raise ClientError(400, "CR or LF in a header field")
    head = plain_head.read_request(octets, before, line_max, fields_max)
    head.minor = HTTP2
    return head


def _host_line(pseudo: dict[bytes, bytes]) -> list[bytes]:
    authority, host = pseudo.get(b":authority"), pseudo.get(b"host")
    if authority and host is not None and authority != host:
        raise ClientError(400, "Host and :authority differ")  # RFC 9113 8.3.1
    host = authority or host
    return [] if host is None else [b"host: " + host]


def _framing_line(length: bytes | None, method: bytes, *, whole: bool) -> list[bytes]:
    """Return what says in HTTP/1.1 where the body ends."""
    if length is not None:
        if not is_length(length):
            raise ClientError(400, "malformed Content-Length")
        return [b"content-length: " + length]
    if not whole:
        return [b"transfer-encoding: chunked"]
    # Some servers answer 411 where nothing is said.
    return [b"content-length: 0"] if method in _WITH_CONTENT else []


def request_fields(block: bytes) -> Fields:
    """Return what follows a request line, as HTTP/2 has it: without Host and what frames."""
    return [
        field
        for field in fields_of(block[:-4])
        if field[0] != b"host" and field[0] not in _CONNECTIONS_OWN
    ]


def metadata_of(head: RequestHead, others: Fields, claimed: Iterable[str]) -> Fields:
    """
    Return those fields of a gRPC call that have `_` in their names: its metadata often do.

    WSGI and CGI take `_` for `-`, also where they are reached by HTTP/2. So none passes that would
    be there one of `others`, one of our own, or one that a plugin has `claimed`.
    """
    found = _UNDERSCORED.findall(head.fields.block)
    if not found:
        return []
    taken = {folded(name.encode("latin-1")) for name in claimed}
    taken.update(WITH_RULES, (folded(name) for name, _ in others))
    return [
        (name.lower(), value.strip(b" \t"))
        for name, value in found
        if (plain := folded(name.lower())) not in taken and not tells_who(plain)
    ]


def with_underscored(head: RequestHead, claimed: Iterable[str]) -> RequestHead:
    """Return a head of which those fields go on as well that `metadata_of` finds."""
    options = b",".join(field_values(head.fields.block, b"connection")).decode("latin-1")
    ended = [name.strip().lower() for name in options.split(",")]  # With this hop.
    found = metadata_of(head, fields_of(head.fields.kept), [*claimed, *ended])
    if not found:
        return head
    fields = head.fields.copy()
    fields.kept += b"".join(b"\r\n%b: %b" % field for field in found)
    return RequestHead(head.octets, head.method, head.target, head.minor, fields, head.normal)


def read_response(
    fields: Iterable[tuple[bytes, bytes]],
    before: ResponseHead | None,
    method: bytes,
    *,
    whole: bool,
) -> ResponseHead:
    """Read a response's head; `whole`: it has no body. BackendError as for HTTP/1.1."""
    status, sized = b"", False
    lines = [b""]
    for name, value in fields:
        if name == b":status":
            status = value
        elif name in _CONNECTIONS_OWN or b":" in name:
            raise BackendError("a header is not allowed in HTTP/2")
        else:
            if name == b"content-length":
                sized = True
                if not is_length(value):
                    raise BackendError("malformed Content-Length")
            lines.append(b"%b: %b" % (name, value))
    if not sized and method != b"HEAD" and status not in _WITHOUT_LENGTH and status[:1] != b"1":
        lines.append(b"content-length: 0" if whole else b"transfer-encoding: chunked")
    reason = REASONS.get(int(status), b"") if status.isdigit() else b""
    head = b"HTTP/1.1 %b %b%b\r\n\r\n" % (status, reason, b"\r\n".join(lines))
    if _has_more_lines(head, len(lines)):
        raise BackendError("CR or LF in a header field")
    return plain_head.read_response(head, before)


def _has_more_lines(head: bytes, count: int) -> bool:
    """Whether a CR or LF within a value would make more of a head than was put into it."""
    return head.count(b"\n") != count + 1 or head.count(b"\r") != count + 1


def fields_of(lines: bytes) -> Fields:
    """Return lines, each led by CRLF, as HTTP/2 has them."""
    fields = []
    for line in lines[2:].split(b"\r\n") if lines else ():
        name, _, value = line.partition(b":")
        fields.append((name.lower(), value.strip(b" \t")))
    return fields


def trailers_of(lines: bytes) -> Fields:
    """Return those of a body's trailers that may pass; each line ends with CRLF."""
    fields = fields_of(b"\r\n" + lines[:-2]) if lines else []
    return [field for field in fields if field[0] not in NOT_IN_TRAILERS]


def lines_of(fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return trailers as HTTP/1.1 has them, each line with its CRLF; ClientError 400."""
    lines = [b"%b: %b\r\n" % field for field in fields]
    data = b"".join(lines)
    if data.count(b"\n") != len(lines) or data.count(b"\r") != len(lines) or b"\0" in data:
        raise ClientError(400, "CR, LF or NUL in a trailer")
    return data
