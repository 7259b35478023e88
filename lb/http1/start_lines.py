"""
Where a head begins: what its first line says, and whether octets can still become a head.

What never can is refused at once, by either side, with what to do instead: who waits for the
rest of a TLS hello waits in vain.
"""

from __future__ import annotations

import re
from typing import Final

from lb.errors import BackendError, ClientError

HOST = re.compile(  # RFC 3986 3.2.2, and a zone
    rb"(?:\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9._~%-]+)?\]|[A-Za-z0-9._~!$&'()*+,;=%-]*)(?::[0-9]{0,5})?"
)
_ABSOLUTE = re.compile(rb"[Hh][Tt][Tt][Pp][Ss]?://([^/?#]+)([^#]*)")
# No `#` in a target (RFC 9112 3.2): who cuts it there sees another path than who does not.
_REQUEST_LINE = re.compile(
    rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) ([!\"$-~\x80-\xff]+) HTTP/([0-9]\.[0-9])\r\n"
)
_STATUS_LINE = re.compile(rb"HTTP/1\.([01]) ([1-9][0-9][0-9])(?: [\t -~\x80-\xff]*)?\r\n")
# What a request line may have become when its end has not come yet.
_REQUEST_LINE_BEGUN = re.compile(
    rb"(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+(?: (?:[!\"$-~\x80-\xff]+(?: [HTP/0-9.]{0,8})?)?)?)?\r?"
)
_IN_METHOD = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]*")
_IN_TARGET = re.compile(rb"[!\"$-~\x80-\xff]*")
# What a refused one asked for, as far as it says: for the log, which begins with the method.
_ASKED = re.compile(rb"([A-Z]+) (.+?)(?: HTTP/[0-9.]*)?")
_SHOWN_MAX: Final = 256  # Octets of it in the log.
_ENCODED: Final = [chr(byte) if byte < 0x80 else f"%{byte:02X}" for byte in range(256)]
_STATUS_LINE_BEGINS: Final = b"HTTP/1."
_HEAD_IN_LF: Final = re.compile(rb"[^\r\0]*?\n\n")


def read_request_line(head: bytes) -> tuple[bytes, bytes, int, int]:
    """Return method, target, minor version, and where the line's CRLF starts. ClientError."""
    match = _REQUEST_LINE.match(head)
    if match is None:
        raise ClientError(400, _instead_of_request(head))
    method, target, version = match.groups()
    if version == b"1.1":
        return method, target, 1, match.end() - 2
    if version[:1] != b"1":
        # HTTP/0.9 never had a version to write, so a written 0 is as odd as a 7.
        raise ClientError(
            505 if version >= b"2" else 400, "unsupported HTTP version: expected HTTP/1.x"
        )
    return method, target, int(version != b"1.0"), match.end() - 2


def asked_for(octets: bytes) -> tuple[bytes, bytes]:
    """Return method and target of what was refused; where it has none, its first line as target."""
    line = octets[:_SHOWN_MAX].partition(b"\n")[0].rstrip(b"\r")
    match = _ASKED.fullmatch(line)
    return (match[1], match[2]) if match else (b"", line)


def split_absolute(target: bytes) -> tuple[bytes, bytes]:
    """Return authority and origin-form of an absolute-form target (RFC 9112 3.2.2)."""
    match = _ABSOLUTE.fullmatch(target)
    if match is None or HOST.fullmatch(match[1]) is None:
        raise ClientError(400, "malformed request target")
    path = match[2]
    return without_zone(match[1]), path if path.startswith(b"/") else b"/" + path


def without_zone(host: bytes) -> bytes:
    """
    Return a Host that names no interface of its client's machine (RFC 6874 4).

    aiohttp and Node send `[fe80::1%eth0]` where they were given such an address.
    """
    zoned = host[:1] == b"[" and b"%" in host
    return host[: host.find(b"%")] + host[host.find(b"]") :] if zoned else host


def encoded(target: bytes) -> bytes:
    """
    Return a target whose octets above 0x7f are percent-encoded, as RFC 3986 2.5 wants them.

    Many clients send them as they were typed, curl for one. ClientError where they name a host.
    """
    if target[:1] != b"/":
        split_absolute(target)
    return target.decode("latin-1").translate(_ENCODED).encode()


def read_status_line(head: bytes) -> tuple[int, int, int]:
    """Return minor version, status, and where the line's CRLF starts. BackendError."""
    match = _STATUS_LINE.match(head)
    if match is None:
        raise BackendError("malformed status line")
    return int(match[1]), int(match[2]), match.end() - 2


def judge_request_begun(octets: bytes, seen: int) -> None:
    """
    See whether a head can still become of these: ClientError if whatever follows is in vain.

    `seen`: octets that have passed here before.
    """
    line_end = octets.find(b"\r")  # Which is found in no time, unlike two octets.
    if octets[line_end + 1 : line_end + 2] != b"\n" or line_end < 0:
        # A long method or target may come in small pieces: what has passed is not scanned again.
        space = octets.find(b" ", 0, seen)
        part = _IN_METHOD if space < 0 else _IN_TARGET
        within = octets.find(b" ", space + 1, seen) < 0 and part.fullmatch(octets, seen)
        if not within and _REQUEST_LINE_BEGUN.fullmatch(octets) is None:
            raise ClientError(400, _instead_of_request(octets))
    elif line_end + 2 > seen:
        read_request_line(octets)
    if _has_bare(octets, seen):
        raise ClientError(400, "bare CR, LF or NUL in the request headers")


def _has_bare(octets: bytes, start: int) -> bool:
    """Whether a NUL, or a CR or LF that is not part of a CRLF, occurs at or after `start`."""
    if start and octets[start - 1 : start + 1] == b"\r\n":
        start += 1
    new = octets[start:].removesuffix(b"\r")  # Its LF may still arrive.
    pairs = new.count(b"\r\n")
    return 0 in new or new.count(b"\r") != pairs or new.count(b"\n") != pairs


def judge_response_begun(octets: bytes, seen: int = 0) -> None:
    """
    Raise BackendError if an incomplete response head can no longer become a valid one.

    The first `seen` bytes have passed this check before, and are not scanned again.
    """
    if not octets.startswith(_STATUS_LINE_BEGINS[: len(octets)]):
        raise BackendError(_instead_of_response(octets))
    start, first_cr = max(seen - 1, 0), octets.find(b"\r")
    if first_cr < 0:  # Lines that all end in LF are accepted: see `in_crlf`.
        bare = octets.find(b"\0", start) >= 0 or octets.find(b"\n\n", start) >= 0
    else:
        bare = _has_bare(octets, start if first_cr < seen else 0)
    if bare:
        raise BackendError("bare CR, LF or NUL in the response headers")


def in_crlf(octets: bytes) -> bytes:
    """
    Return a response with CRLF in its head, if all lines there end in LF alone; else as it is.

    So answer boards and scripts whose server is a few lines of text. An LF among lines that end in
    CRLF is refused: somebody else may have put it into a field.
    """
    match = _HEAD_IN_LF.match(octets)
    return match[0].replace(b"\n", b"\r\n") + octets[match.end() :] if match else octets


def _instead_of_request(octets: bytes) -> str:
    if octets.startswith(b"\x16\x03"):
        return "this port does not use TLS: use http://"
    if octets.startswith((b"PROXY ", b"\0\r\nQUIT\n")):  # Version 2 has empty lines before.
        return "unexpected PROXY header: set proxy_protocol for this listener"
    return "malformed request line"


def _instead_of_response(octets: bytes) -> str:
    if octets.startswith(b"\x15\x03"):
        return "the backend uses TLS: prefix its address with https://"
    if octets.startswith(b"\0\0") and octets[3:4] == b"\4":  # A SETTINGS frame.
        return "the backend supports only HTTP/2, but the upstream is configured for HTTP/1.1"
    return "the backend's response is not HTTP; check its port"
