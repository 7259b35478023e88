"""
What changes between the head that came in and the head that goes out.

A message is always framed anew in canonical form: one start line of ours, the fields that
may pass as they came, then the fields that we own. Field order among the kept ones never
changes (RFC 9110 5.3).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from lb.http1.client_info import ClientInfo
from lb.http1.framing import LAST_CHUNK, Octets
from lb.http1.head import RequestFields, RequestHead, ResponseFields, ResponseHead
from lb.http1.identity import DROPPED_FROM_REQUEST, folded, tells_who

COUNTS_HOPS: Final = frozenset({b"TRACE", b"OPTIONS"})  # RFC 9110 7.6.2
# What frames, routes, authenticates or explains a message has to come before it (RFC 9110 6.5.1).
NOT_IN_TRAILERS: Final = DROPPED_FROM_REQUEST | frozenset(
    b"age alt-svc authorization cache-control content-encoding content-length content-range"
    b" content-type cookie date expect expires host if-match if-modified-since if-none-match"
    b" if-range if-unmodified-since location max-forwards origin pragma range retry-after"
    b" set-cookie vary via www-authenticate".split()
)
VIA_LOOPS_MAX: Final = 4  # An instance may rightly route to its own listener once or twice.

# RFC 9110 9.2.2; an allow-list, since an unknown method promises nothing. The last four only read:
# file servers, calendars and address books are asked by them (RFC 4918, 3253, 5323).
IDEMPOTENT: Final = frozenset(
    b"GET HEAD OPTIONS TRACE PUT DELETE PROPFIND REPORT SEARCH QUERY".split()
)
# Content means nothing there (RFC 9110 9.3), so some servers take it for the next request.
WITHOUT_CONTENT: Final = frozenset({b"GET", b"HEAD", b"DELETE"})


def request_block(
    head: RequestHead, host: bytes, client: ClientInfo, via: bytes, upgrade: bytes = b""
) -> bytes:
    """
    Return all that follows a forwarded request's request line, from CRLF to the empty line.

    `host` is what the backend sees; X-Forwarded-Host carries what the client asked for. The
    client's own X-Forwarded-* are gone already: `client` has what of them is believed. `via` is
    our name there, b"" to have none. `upgrade` is the protocol to ask for, if any. The fields keep
    the block: those of a connection's next request may be the same, and with them `client`.
    """
    fields = head.fields
    # Most blocks follow from the host alone; the others from these too.
    odd = fields.expects_continue or fields.hops >= 0 or upgrade or not via
    key = (host, head.method, head.minor, upgrade, via) if odd else host
    if fields.memo_key == key:
        return fields.memo
    framing = b""
    if fields.chunked:
        framing = CHUNKED + announced(fields.trailer)
    elif fields.length >= 0:
        framing = b"\r\nContent-Length: %d" % fields.length
    if fields.hops >= 0:
        framing += b"\r\nMax-Forwards: %d" % (fields.hops - (head.method in COUNTS_HOPS))
    if fields.expects_continue and head.minor:  # RFC 9110 10.1.1: not from HTTP/1.0.
        framing += b"\r\nExpect: 100-continue"
    if upgrade or fields.te:
        framing += _options(fields, upgrade)
    asked = client.host or fields.host
    forwarded = b"\r\nX-Forwarded-Host: " + asked if asked else b""
    if client.subject:
        forwarded += b"\r\nX-Client-Cert-Subject: " + client.subject
    fields.memo_key = key
    fields.memo = b"".join((
        b"\r\nHost: ", host, fields.kept, framing, b"\r\nX-Forwarded-For: ", client.chain,
        b"\r\nX-Forwarded-Proto: ", client.proto, client.real_ip, forwarded,
        _via_line(fields.via, via, head.minor), b"\r\n\r\n",
    ))  # fmt: skip
    return fields.memo


def _options(fields: RequestFields, upgrade: bytes) -> bytes:
    """Return what we say to the next hop alone, where there is something."""
    lines = []
    if upgrade:
        lines.append(b"Upgrade: " + upgrade)
    if fields.te:
        lines.append(b"TE: " + fields.te)
    names = b", ".join(line.partition(b":")[0] for line in lines)
    return b"\r\n".join((b"\r\nConnection: " + names, *lines))


def _via_line(before: bytes, ours: bytes, minor: int) -> bytes:
    """Return the line that names who has passed a request on, b"" if nobody is to be named."""
    if not ours:
        return b"\r\nVia: " + before if before else b""
    line = b"\r\nVia: " + before + b", " if before else b"\r\nVia: "
    return line + (b"2.0 " if minor > 1 else b"1.1 ") + ours


def host_for(policy: str, asked: bytes | None, authority: str) -> bytes:
    """Return the Host that a backend sees: the client's, its own address, or a fixed name."""
    if policy == "preserve" and asked:
        return asked
    if policy in ("preserve", "backend"):
        return authority.encode()
    return policy.encode()


def loops(fields: RequestFields, via: bytes) -> bool:
    """Whether a request has come through us too often (RFC 9110 7.6)."""
    return fields.via.count(via) >= VIA_LOOPS_MAX


def response_head(
    status_text: bytes,
    fields: ResponseFields,
    framing: bytes,
    date: bytes,
    payload: Octets = b"",
    *,
    close: bool,
) -> bytes:
    """
    Return the whole head of a forwarded final response, and what is there of its body.

    `status_text` is code and reason as they came, `framing` is what `response_framing`
    returned, `date` is used where the backend sent none (RFC 9110 6.6.1).
    """
    if not fields.dated:
        framing = b"%b\r\nDate: %b" % (framing, date)
    end = b"\r\nConnection: close\r\n\r\n" if close else b"\r\n\r\n"
    return b"".join((b"HTTP/1.1 ", status_text, fields.kept, framing, end, payload))


def ready_head(head: ResponseHead, date: bytes) -> bytes:
    """
    Return the head of an answer of known length, or none, for a client whose connection stays.

    What answers inside us has the same head again and again: it is written once a date.
    """
    if head.memo_key is not date:
        framing = response_framing(head.status, head.fields, 1, open_ended=False)
        head.memo = response_head(head.text, head.fields, framing, date, close=False)
        head.memo_key = date
    return head.memo


def interim_head(status_text: bytes, fields: ResponseFields) -> bytes:
    """Return the whole head of a forwarded 1xx response."""
    return b"HTTP/1.1 %b%b\r\n\r\n" % (status_text, fields.kept)


def switching_head(status_text: bytes, fields: ResponseFields) -> bytes:
    """Return the whole head of a 101 that was asked for."""
    return b"HTTP/1.1 %b%b\r\nConnection: Upgrade\r\nUpgrade: %b\r\n\r\n" % (
        status_text,
        fields.kept,
        fields.upgrade,
    )


CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
CHUNKED: Final = b"\r\nTransfer-Encoding: chunked"


def response_framing(status: int, fields: ResponseFields, minor: int, open_ended: bool) -> bytes:
    """
    Return the line that tells the client where the body ends, b"" where it needs none.

    `minor` is the client's HTTP version: 1.0 never gets the chunked coding (RFC 9112 6.1) and
    learns the end from the close. No length goes with 1xx and 204 (RFC 9110 8.6).
    """
    if status == 204:
        return b""
    if fields.length >= 0:
        return b"\r\nContent-Length: %d" % fields.length
    if minor and (fields.chunked or open_ended):
        return CHUNKED
    return b""


def announced(trailer: bytes) -> bytes:
    """Return the line that says which trailers follow a body in chunks, b"" for none."""
    return b"\r\nTrailer: " + trailer if trailer else b""


def request_trailers(lines: bytes, claimed: Iterable[str]) -> bytes:
    """
    Return those of a request's trailers that a backend may see; each line ends with CRLF.

    `claimed`: fields that plugins write, or have taken out.
    """
    ended = {folded(name.encode("latin-1")) for name in claimed} | NOT_IN_TRAILERS
    kept = []
    for line in lines.splitlines(keepends=True):
        name = line.partition(b":")[0].lower()
        plain = folded(name)
        if b"_" not in name and plain not in ended and not tells_who(plain):
            kept.append(line)
    return b"".join(kept)


def last_chunk(trailers: bytes) -> bytes:
    """Return the end of a body in chunks, with those of the trailers that may pass."""
    if not trailers:
        return LAST_CHUNK
    lines = [
        line
        for line in trailers.splitlines(keepends=True)
        if (name := line.partition(b":")[0].lower()) not in NOT_IN_TRAILERS and b"_" not in name
    ]
    return b"0\r\n%b\r\n" % b"".join(lines)
