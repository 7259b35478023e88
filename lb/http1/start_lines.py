"""
Parses request lines and status lines, and checks incomplete heads.

Data that can never become a valid head is rejected immediately, with a hint about the likely cause.
For example, waiting for the end of the head after a TLS ClientHello would only time out.
"""

from __future__ import annotations

import re
from typing import Final

from lb.errors import BackendError, ClientError
from lb.http.target import split_absolute

# A target must not contain `#` (RFC 9112 3.2). Servers that truncate it there would see a different
# path.
_REQUEST_LINE = re.compile(
    rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) ([!\"$-~\x80-\xff]+) HTTP/([0-9]\.[0-9])\r\n"
)
_STATUS_LINE = re.compile(rb"HTTP/1\.([01]) ([1-9][0-9][0-9])(?: [\t -~\x80-\xff]*)?\r\n")
# Matches an incomplete request line that can still become valid.
_REQUEST_LINE_BEGUN = re.compile(
    rb"(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+(?: (?:[!\"$-~\x80-\xff]+(?: [HTP/0-9.]{0,8})?)?)?)?\r?"
)
_IN_METHOD = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]*")
_IN_TARGET = re.compile(rb"[!\"$-~\x80-\xff]*")
# A lenient pattern that extracts the method and target of a rejected request for the log.
_ASKED = re.compile(rb"([A-Z]+) (.+?)(?: HTTP/[0-9.]*)?")
_SHOWN_MAX: Final = 256  # Bytes of a rejected request line that are logged.
_ENCODED: Final = [chr(byte) if byte < 0x80 else f"%{byte:02X}" for byte in range(256)]
_STATUS_LINE_BEGINS: Final = b"HTTP/1."
_HEAD_IN_LF: Final = re.compile(rb"[^\r\0]*?\n\n")


def read_request_line(head: bytes) -> tuple[bytes, bytes, int, int]:
    """Return the method, target, minor version and CRLF offset. May raise ClientError."""
    match = _REQUEST_LINE.match(head)
    if match is None:
        raise ClientError(400, _instead_of_request(head))
    method, target, version = match.groups()
    if version == b"1.1":
        return method, target, 1, match.end() - 2
    if version[:1] != b"1":
        # HTTP/0.9 requests have no version field, so an explicit 0.x is malformed.
        raise ClientError(
            505 if version >= b"2" else 400, "unsupported HTTP version: expected HTTP/1.x"
        )
    return method, target, int(version != b"1.0"), match.end() - 2


def asked_for(octets: bytes) -> tuple[bytes, bytes]:
    """Return a rejected request's method and target for the log, or b"" and its first line."""
    line = octets[:_SHOWN_MAX].partition(b"\n")[0].rstrip(b"\r")
    match = _ASKED.fullmatch(line)
    return (match[1], match[2]) if match else (b"", line)


def encoded(target: bytes) -> bytes:
    """
    Percent-encode the bytes above 0x7f in a target (RFC 3986 2.5).

    Many clients, including curl, send them unencoded.

    Raises:
        ClientError: The authority of an absolute-form target contains such bytes.
    """
    if target[:1] != b"/":
        split_absolute(target)
    return target.decode("latin-1").translate(_ENCODED).encode()


def read_status_line(head: bytes) -> tuple[int, int, int]:
    """Return the minor version, status code and CRLF offset. May raise BackendError."""
    match = _STATUS_LINE.match(head)
    if match is None:
        raise BackendError("malformed status line")
    return int(match[1]), int(match[2]), match.end() - 2


def judge_request_begun(octets: bytes, seen: int) -> None:
    """
    Raise ClientError if an incomplete request head can no longer become a valid one.

    The first `seen` bytes have passed this check before.
    """
    line_end = octets.find(b"\r")  # Searching for one byte is much faster than for two.
    if octets[line_end + 1 : line_end + 2] != b"\n" or line_end < 0:
        # A long method or target may arrive in small pieces, so avoid rescanning checked bytes.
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
    Convert a response head to CRLF if all of its lines end in a bare LF.

    Minimal servers on embedded boards and in scripts send such heads. Any other input is returned
    unchanged. A head with mixed line endings is rejected later, because the LF may have been
    injected into a header value.
    """
    match = _HEAD_IN_LF.match(octets)
    return match[0].replace(b"\n", b"\r\n") + octets[match.end() :] if match else octets


def _instead_of_request(octets: bytes) -> str:
    if octets.startswith(b"\x16\x03"):
        return "this port does not use TLS: use http://"
    if octets.startswith((b"PROXY ", b"\0\r\nQUIT\n")):  # Version 2, after its leading empty lines.
        return "unexpected PROXY header: set proxy_protocol for this listener"
    return "malformed request line"


def _instead_of_response(octets: bytes) -> str:
    if octets.startswith(b"\x15\x03"):
        return "the backend uses TLS: prefix its address with https://"
    if octets.startswith(b"\0\0") and octets[3:4] == b"\4":  # A SETTINGS frame.
        return "the backend supports only HTTP/2, but the upstream is configured for HTTP/1.1"
    return "the backend's response is not HTTP; check its port"
