"""
Parses request lines and status lines, and checks incomplete heads.

Data that can never become a valid head is rejected immediately, with a hint about the likely cause.
For example, waiting for the end of the head after a TLS ClientHello would only time out.
"""

import re
from typing import Final

from lb.errors import BackendError, ClientError
from lb.http.target import split_absolute_target
from lb.model import ENABLE_TLS_HINT

# A target must not contain `#` (RFC 9112 3.2). Servers that truncate it there would see a different
# path.
_REQUEST_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) ([!\"$-~\x80-\xff]+) HTTP/([0-9]\.[0-9])\r\n")
_STATUS_LINE = re.compile(rb"HTTP/1\.([01]) ([1-9][0-9][0-9])(?: [\t -~\x80-\xff]*)?\r\n")
# Matches an incomplete request line that can still become valid.
_PARTIAL_REQUEST_LINE = re.compile(
    rb"(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+(?: (?:[!\"$-~\x80-\xff]+(?: [HTP/0-9.]{0,8})?)?)?)?\r?"
)
_IN_METHOD = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]*")
_IN_TARGET = re.compile(rb"[!\"$-~\x80-\xff]*")
# A lenient pattern that extracts the method and target of a rejected request for the log.
_LENIENT_REQUEST_LINE = re.compile(rb"([A-Z]+) (.+?)(?: HTTP/[0-9.]*)?")
# The user name and password of a URL, in a target or in a whole request line.
_USERINFO: Final = re.compile(rb"(^(?:[A-Z]+ )?|://)[^/? ]*@")
_LOGGED_BYTES_MAX: Final = 256  # Bytes of a rejected request line that are logged.
_ENCODED: Final = [chr(byte) if byte < 0x80 else f"%{byte:02X}" for byte in range(256)]
_STATUS_LINE_PREFIX: Final = b"HTTP/1."
_HEAD_IN_LF: Final = re.compile(rb"[^\r\0]*?\n\n")


def parse_request_line(head: bytes) -> tuple[bytes, bytes, int, int]:
    """Return the method, target, minor version and CRLF offset. May raise ClientError."""
    match = _REQUEST_LINE.match(head)
    if match is None:
        raise ClientError(400, _diagnose_bad_request(head))
    method, target, version = match.groups()
    if version == b"1.1":
        return method, target, 1, match.end() - 2
    if version[:1] != b"1":
        # HTTP/0.9 requests have no version field, so an explicit 0.x is malformed.
        raise ClientError(505 if version >= b"2" else 400, "unsupported HTTP version: expected HTTP/1.x")
    return method, target, int(version != b"1.0"), match.end() - 2


def request_line_for_log(data: bytes) -> tuple[bytes, bytes]:
    """Return a rejected request's method and target for the log, or b"" and its first line."""
    line = mask_userinfo(data.partition(b"\n")[0])[:_LOGGED_BYTES_MAX].rstrip(b"\r")
    match = _LENIENT_REQUEST_LINE.fullmatch(line)
    return (match[1], match[2]) if match else (b"", line)


def header_lines_for_log(data: bytes) -> bytes:
    """
    Return a rejected request's header lines, each preceded by CRLF, to find the client that a proxy reports.

    The result is b"" if the lines are incomplete or ambiguous. They might then have the address that a
    visitor has forged, without the one that the proxy has appended.
    """
    end = data.find(b"\r\n\r\n")
    if end < 0:
        return b""
    head = data[: end + 2]
    is_folded = b"\n " in head or b"\n\t" in head
    if is_folded or not head.count(b"\r\n") == head.count(b"\r") == head.count(b"\n"):
        return b""
    return head[head.find(b"\r\n") :]


def mask_userinfo(target: bytes) -> bytes:
    """Replace the user name and password in a rejected request's target with `***`, for the log."""
    return _USERINFO.sub(rb"\1***@", target, count=1) if b"@" in target else target


def encode_non_ascii(target: bytes) -> bytes:
    """
    Percent-encode the bytes above 0x7f in a target (RFC 3986 2.5).

    Many clients, including curl, send them unencoded. If they stayed so, routes, logs and plugins would
    see two spellings of one path.

    Raises:
        ClientError: The authority of an absolute-form target contains such bytes.
    """
    if target[:1] != b"/":
        split_absolute_target(target)
    return target.decode("latin-1").translate(_ENCODED).encode()


def parse_status_line(head: bytes) -> tuple[int, int, int]:
    """Return the minor version, status code and CRLF offset. May raise BackendError."""
    match = _STATUS_LINE.match(head)
    if match is None:
        raise BackendError("malformed status line")
    return int(match[1]), int(match[2]), match.end() - 2


def validate_partial_request(data: bytes, checked: int) -> None:
    """
    Raise ClientError if an incomplete request head can no longer become a valid one.

    The first `checked` bytes have passed this check before.
    """
    line_end = data.find(b"\r")  # Searching for one byte is much faster than for two.
    if data[line_end + 1 : line_end + 2] != b"\n" or line_end < 0:
        # A long method or target may arrive in small pieces, so avoid rescanning checked bytes.
        space = data.find(b" ", 0, checked)
        part = _IN_METHOD if space < 0 else _IN_TARGET
        within = data.find(b" ", space + 1, checked) < 0 and part.fullmatch(data, checked)
        if not within and _PARTIAL_REQUEST_LINE.fullmatch(data) is None:
            raise ClientError(400, _diagnose_bad_request(data))
    elif line_end + 2 > checked:
        parse_request_line(data)
    if _has_nul_or_bare_newline(data, checked):
        raise ClientError(400, "bare CR, LF or NUL in the request headers")


def _has_nul_or_bare_newline(data: bytes, start: int) -> bool:
    """Whether a NUL, or a CR or LF that is not part of a CRLF, occurs at or after `start`."""
    if start and data[start - 1 : start + 1] == b"\r\n":
        start += 1
    new = data[start:].removesuffix(b"\r")  # Its LF may still arrive.
    pairs = new.count(b"\r\n")
    return 0 in new or new.count(b"\r") != pairs or new.count(b"\n") != pairs


def validate_partial_response(data: bytes, checked: int = 0) -> None:
    """
    Raise BackendError if an incomplete response head can no longer become a valid one.

    The first `checked` bytes have passed this check before, and are not scanned again.
    """
    if not data.startswith(_STATUS_LINE_PREFIX[: len(data)]):
        raise BackendError(_diagnose_bad_response(data))
    start, first_cr = max(checked - 1, 0), data.find(b"\r")
    if first_cr < 0:  # Lines that all end in LF are accepted: see `convert_lf_to_crlf`.
        bare = data.find(b"\0", start) >= 0 or data.find(b"\n\n", start) >= 0
    else:
        bare = _has_nul_or_bare_newline(data, start if first_cr < checked else 0)
    if bare:
        raise BackendError("bare CR, LF or NUL in the response headers")


def convert_lf_to_crlf(data: bytes) -> bytes:
    """
    Convert a response head to CRLF if all of its lines end in a bare LF.

    Minimal servers on embedded boards and in scripts send such heads. Any other input is returned
    unchanged. A head with mixed line endings is rejected later, because the LF may have been
    injected into a header value.
    """
    match = _HEAD_IN_LF.match(data)
    return match[0].replace(b"\n", b"\r\n") + data[match.end() :] if match else data


def _diagnose_bad_request(data: bytes) -> str:
    if data.startswith(b"\x16\x03"):
        return "this port does not use TLS: use http://"
    if data.startswith((b"PROXY ", b"\0\r\nQUIT\n")):  # Version 2, after its leading empty lines.
        return "unexpected PROXY header: set proxy_protocol for this listener"
    return "malformed request line"


def _diagnose_bad_response(data: bytes) -> str:
    if data.startswith(b"\x15\x03"):
        return f"the backend uses TLS: {ENABLE_TLS_HINT}"
    if data.startswith(b"\0\0") and data[3:4] == b"\4":  # A SETTINGS frame.
        return "the backend supports only HTTP/2, but the upstream is configured for HTTP/1.1"
    return "the backend's response is not HTTP; check its port"
