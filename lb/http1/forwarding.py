"""
Serialises the heads and trailers of forwarded messages.

Every message is reframed in canonical form: a new start line, the end-to-end headers as received,
and then the headers that the proxy generates. The order of the received headers is preserved (RFC
9110 5.3).
"""

from collections.abc import Iterable
from typing import Final

from lb.http.client_info import ClientInfo
from lb.http.header_policy import (
    DROPPED_FROM_REQUEST,
    MAX_FORWARDS_METHODS,
    is_identity_header,
    punctuation_to_dashes,
)
from lb.http.message import RequestFields, RequestHead, ResponseFields, ResponseHead
from lb.http1.framing import LAST_CHUNK, BytesLike, as_bytes

# Fields for framing, routing, authentication or content metadata must precede the content (RFC 9110
# 6.5.1).
NOT_IN_TRAILERS: Final = DROPPED_FROM_REQUEST | frozenset(
    b"age alt-svc authorization cache-control content-encoding content-length content-range"
    b" content-type cookie date expect expires host if-match if-modified-since if-none-match"
    b" if-range if-unmodified-since location max-forwards origin pragma range retry-after"
    b" set-cookie vary via www-authenticate".split()
)
_VIA_VERSIONS: Final = (b"1.1", b"1.1", b"2.0", b"3.0")  # The index is `RequestHead.minor`.
_VIA_STARTS: Final = [b"\r\nVia: %b " % version for version in _VIA_VERSIONS]

# RFC 9110 9.2.2. This is an allow-list, because an unknown method may not be idempotent. The last
# four are read-only methods, used by WebDAV, CalDAV and CardDAV (RFC 4918, 3253, 5323).
IDEMPOTENT: Final = frozenset(b"GET HEAD OPTIONS TRACE PUT DELETE PROPFIND REPORT SEARCH QUERY".split())
# Content has no defined semantics for these methods (RFC 9110 9.3), so some servers parse it as the
# next request.
BODILESS_METHODS: Final = frozenset({b"GET", b"HEAD", b"DELETE"})


def build_request_headers(
    head: RequestHead, host: bytes, client: ClientInfo, via: bytes, upgrade: bytes = b""
) -> bytes:
    """
    Return a forwarded request's header section, from the request line's CRLF to the empty line.

    The result is memoised on `head.fields`. The connection's next request may share those fields,
    and then has the same `client`.

    Args:
        head: The request. The client's own X-Forwarded-* headers have already been removed.
        host: The Host for the backend. X-Forwarded-Host carries the original one.
        client: The source of the new X-Forwarded-* headers.
        via: This proxy's name in Via, or b"" to omit it.
        upgrade: The protocol to request in Upgrade, or b"".
    """
    fields = head.fields
    # Usually the host is enough for the memo key.
    unusual = fields.expects_continue or fields.max_forwards >= 0 or len(upgrade) > 0 or not via
    key = (host, head.method, head.minor, upgrade, via) if unusual else host
    if fields.memo_key == key:
        return fields.memo
    framing = b""
    if fields.chunked:
        framing = CHUNKED + trailer_header_line(fields.trailer)
    elif fields.length >= 0:
        framing = b"\r\nContent-Length: %d" % fields.length
    if fields.max_forwards >= 0:
        framing += b"\r\nMax-Forwards: %d" % (fields.max_forwards - (head.method in MAX_FORWARDS_METHODS))
    if fields.expects_continue and head.minor:  # Ignored in HTTP/1.0 (RFC 9110 10.1.1).
        framing += b"\r\nExpect: 100-continue"
    if upgrade or fields.te:
        framing = framing + _hop_by_hop_lines(fields, upgrade)
    client_host = client.host or fields.host
    forwarded = b"\r\nX-Forwarded-Host: " + client_host if client_host else b""
    if client.certificate is not None:
        forwarded += client.certificate.header_lines
    fields.memo_key = key
    fields.memo = b"\r\nHost: %b%b%b\r\nX-Forwarded-For: %b\r\nX-Forwarded-Proto: %b%b%b%b\r\n\r\n" % (
        host, fields.forwarded, framing, client.forwarded_for, client.proto, client.real_ip, forwarded,
        _via_line(fields.via, via, head.minor),
    )  # fmt: skip
    return fields.memo


def lines_after_host(block: bytes, host: bytes) -> bytes:
    """Return the lines after Host in a result of `build_request_headers`, each preceded by CRLF."""
    return block[len(b"\r\nHost: ") + len(host) : -4]


def _hop_by_hop_lines(fields: RequestFields, upgrade: bytes) -> bytes:
    """Return the hop-by-hop Upgrade and TE lines, and the Connection line that lists them."""
    if not upgrade:
        return b"\r\nConnection: TE\r\nTE: " + fields.te
    if not fields.te:
        return b"\r\nConnection: Upgrade\r\nUpgrade: " + upgrade
    return b"\r\nConnection: Upgrade, TE\r\nUpgrade: %b\r\nTE: %b" % (upgrade, fields.te)


def _via_line(received: bytes, own_name: bytes, minor: int) -> bytes:
    """Return the Via line with this proxy appended, or b"" if it would be empty."""
    if not own_name:
        return b"\r\nVia: " + received if received else b""
    if not received:
        return _VIA_STARTS[minor] + own_name
    return b"\r\nVia: %b, %b %b" % (received, _VIA_VERSIONS[minor], own_name)


def upstream_host_header(policy: str, client_host: bytes | None, authority: str) -> bytes:
    """Return the Host for the backend: the client's, the backend's address, or a fixed name."""
    if policy == "preserve" and client_host:
        return client_host
    if policy in ("preserve", "backend"):
        return authority.encode()
    return policy.encode()


def encode_response_head(
    status_text: bytes,
    fields: ResponseFields,
    framing: bytes,
    date: bytes,
    payload: BytesLike = b"",
    *,
    close: bool,
) -> bytes:
    """
    Serialise the head of a forwarded final response, followed by `payload`.

    Args:
        status_text: The status code and reason phrase, as received.
        fields: The response's headers.
        framing: The result of `response_framing_line`.
        date: The Date value to add if the backend sent none (RFC 9110 6.6.1).
        payload: The part of the body that is already available.
        close: Add `Connection: close`.
    """
    if not fields.has_date:
        framing = b"%b\r\nDate: %b" % (framing, date)
    end = b"\r\nConnection: close\r\n\r\n" if close else b"\r\n\r\n"
    return b"HTTP/1.1 %b%b%b%b%b" % (status_text, fields.forwarded, framing, end, as_bytes(payload))


def encode_head_cached(head: ResponseHead, date: bytes) -> bytes:
    """
    Serialise the head of a response with a known length or no body, for a persistent connection.

    Responses that the proxy serves itself reuse their head, so the result is memoised per `date`.
    """
    if head.memo_key is not date:
        framing = response_framing_line(head.status, head.fields, 1, until_close=False)
        head.memo = encode_response_head(head.text, head.fields, framing, date, close=False)
        head.memo_key = date
    return head.memo


def encode_interim_head(status_text: bytes, fields: ResponseFields) -> bytes:
    """Serialise the head of a forwarded 1xx response."""
    return b"HTTP/1.1 %b%b\r\n\r\n" % (status_text, fields.forwarded)


def encode_upgrade_head(status_text: bytes, fields: ResponseFields) -> bytes:
    """Serialise the head of a 101 response to an Upgrade request."""
    return b"HTTP/1.1 %b%b\r\nConnection: Upgrade\r\nUpgrade: %b\r\n\r\n" % (
        status_text,
        fields.forwarded,
        fields.upgrade,
    )


CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
CHUNKED: Final = b"\r\nTransfer-Encoding: chunked"


def response_framing_line(status: int, fields: ResponseFields, minor: int, until_close: bool) -> bytes:
    """
    Return the Content-Length or Transfer-Encoding line for a response, or b"" if it needs none.

    `minor` is the client's minor HTTP version. An HTTP/1.0 client never receives the chunked coding
    (RFC 9112 6.1), and its body is delimited by closing the connection. A 204 must not have
    Content-Length (RFC 9110 8.6).
    """
    if status == 204:
        return b""
    if fields.length >= 0:
        return b"\r\nContent-Length: %d" % fields.length
    if minor and (fields.chunked or until_close):
        return CHUNKED
    return b""


def trailer_header_line(trailer: bytes) -> bytes:
    """Return the Trailer header line for a chunked body, or b"" if no trailers are announced."""
    return b"\r\nTrailer: " + trailer if trailer else b""


def filter_request_trailers(lines: bytes, claimed: Iterable[str]) -> bytes:
    """
    Return the request trailer lines that may be forwarded. Each line ends with CRLF.

    `claimed` names the headers that plugins have set or removed. Trailers with those names are
    dropped.
    """
    dropped = {punctuation_to_dashes(name.encode("latin-1")) for name in claimed} | NOT_IN_TRAILERS
    allowed = []
    for line in lines.splitlines(keepends=True):
        name = line.partition(b":")[0].lower()
        plain = punctuation_to_dashes(name)
        if b"_" not in name and plain not in dropped and not is_identity_header(plain):
            allowed.append(line)
    return b"".join(allowed)


def encode_last_chunk(trailers: bytes) -> bytes:
    """Return the last chunk of a chunked body, with the trailers that may be forwarded."""
    if not trailers:
        return LAST_CHUNK
    lines = [
        line
        for line in trailers.splitlines(keepends=True)
        if (name := line.partition(b":")[0].lower()) not in NOT_IN_TRAILERS and b"_" not in name
    ]
    return b"0\r\n%b\r\n" % b"".join(lines)
