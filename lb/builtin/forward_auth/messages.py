"""The messages that `forward_auth` exchanges with its service. This module does no I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from math import inf
from typing import Final

from lb.errors import BackendError
from lb.http.header_policy import AUTH_CHECK_VIA
from lb.http.headers import as_utf8, header_pairs
from lb.http.message import ResponseHead
from lb.http.paths import split_at_script
from lb.http1.fast_parser import parse_response
from lb.http1.framing import BodyReader, FramingError, as_bytes, response_body_reader
from lb.http1.parser import END_OF_HEAD, RESPONSE_FIELDS_MAX, RESPONSE_HEAD_BYTES_MAX
from lb.http1.reuse import is_persistent, stray_body_delay_s
from lb.model import PHP_INDEX
from lb.net.ip import UNIX
from lb.plugin.api import Request
from lb.plugin.message_state import RequestState, headers_of_request, readings_of
from lb.plugin.subrequests import Fields

BODY_BYTES_MAX: Final = 64 * 1024  # For a response that is returned to the client.
CLIENT_HEADER_NAMES: Final = frozenset(
    {"x-forwarded-proto", "x-forwarded-host", "x-forwarded-for", "via", "x-real-ip", "x-request-id"}
)
"""The names in a result of `client_headers`, other than those of a client certificate."""
VIA: Final = f"1.1 {AUTH_CHECK_VIA.decode()}"
# The headers whose value a denial shows, best first. The user of oauth2-proxy is often an opaque ID.
_NAME_SUFFIXES: Final = ["username", "email", "user"]
# The headers with several values. Others are not split, because a user may choose a name with a comma.
_LIST_SUFFIXES: Final = ("groups", "roles", "entitlements")
_INVALID_HEAD: Final = (
    f"the response is not valid HTTP, or has more than {RESPONSE_FIELDS_MAX} headers"
    f" or more than {RESPONSE_HEAD_BYTES_MAX // 1024} KiB of them"
)


class ServiceError(Exception):
    """A check has no usable response. The message quotes nothing from the request or the response."""


def unusable_response(status: int, reason: str) -> ServiceError:
    """Return the error for a response that has begun. `status` is 0 if its headers are incomplete."""
    return ServiceError(f"its {status} response is unusable: {reason}" if status else reason)


class Check:
    """A request to the service about `req`."""

    __slots__ = ("headers", "method", "req")

    def __init__(self, method: str, headers: Fields, req: Request) -> None:
        self.method = method
        self.headers = headers  # Those other than `client_headers`.
        self.req = req


class Answer:
    """The service's response. The body of a 2xx response is ignored."""

    __slots__ = ("body", "headers", "status")

    def __init__(self, status: int, headers: Fields, body: bytes) -> None:
        self.status = status
        self.headers = headers
        self.body = body


class AnswerReceiver(ABC):
    """Gets the outcome of a check. Neither method raises an exception."""

    @abstractmethod
    def on_answer(self, answer: Answer) -> None:
        """Handle the service's response."""

    @abstractmethod
    def on_service_error(self, error: ServiceError) -> None:
        """Handle the lack of a usable response."""


def paths_to_check(req: RequestState) -> tuple[str, ...]:
    """
    Return each path for which the service's rules must allow a request.

    Those are the readings of its path, and the pages that a PHP framework would show for them: to a
    framework, `/index.php/admin` and `/index.phpadmin` are the page `/admin`. So is `/public/admin`,
    if the script is `public/index.php`.

    Raises:
        ClientError: The path has more readings than can be checked.
    """
    readings = readings_of(req)
    directory, _, name = req.front_controller.rpartition("/")
    scripts = [PHP_INDEX] if name in ("", PHP_INDEX) else [name, PHP_INDEX]
    pages = [page for each in readings for script in scripts if (page := split_at_script(each, script)[1])]
    if directory:
        pages += [each.replace(f"/{directory}/", "/", 1) for each in (*readings, *pages)]
    return tuple(dict.fromkeys([*readings, *pages])) if pages else readings


def client_headers(req: Request) -> Fields:
    """Return the headers that describe a check's client. An upstream gets them like any backend."""
    address = req.forwarded_client
    headers = [
        ("X-Forwarded-Proto", req.scheme),
        ("X-Forwarded-Host", req.host),
        ("X-Forwarded-For", address),
        ("Via", VIA),
    ]
    if address != UNIX:
        headers.append(("X-Real-IP", address))
    headers.append(("X-Request-ID", req.request_id))
    headers += req.client_cert_headers
    return headers


def select_headers(req: RequestState, names: list[str]) -> Fields:
    """Return the request's headers that have one of `names`."""
    headers = headers_of_request(req)
    return [(name, value) for name in names for value in headers.all(name)]


def replace_headers(req: RequestState, names: list[str], fields: Fields) -> None:
    """Replace the request's headers that have these lower-case names with those in `fields`, if any."""
    headers = headers_of_request(req)
    for name in names:
        headers.remove(name)
        for value in values_named(fields, name):
            headers.append(name, value)


def values_named(fields: Fields, name: str) -> list[str]:
    """Return the values of the headers with a lower-case name."""
    return [value for key, value in fields if len(key) == len(name) and key.lower() == name]


def claims_from_headers(fields: Fields, separator: str) -> dict[str, list[str]]:
    """Return the values of response headers by their lower-case names, with lists split at `separator`."""
    claims: dict[str, list[str]] = {}
    for key, value in fields:
        name, text = key.lower(), as_utf8(value)
        values = claims.setdefault(name, [])
        for each in text.split(separator) if name.endswith(_LIST_SUFFIXES) else [text]:
            values.append(each.strip(" \t"))
    return claims


def user_from_headers(fields: Fields, name: str) -> str:
    """Return the last value of the header with a lower-case name, or "" if there is none."""
    values = values_named(fields, name)
    return as_utf8(values[-1]) if values else ""


def choose_display_name(claims: dict[str, list[str]]) -> str:
    """Return the name in a result of `claims_from_headers` by which the user knows the account, or ""."""
    for suffix in _NAME_SUFFIXES:
        for name, values in claims.items():
            if name.endswith(suffix) and values[-1]:
                return values[-1]
    return ""


def encode_check(check: Check, target: str, host: str) -> bytes:
    """Return a check as an HTTP/1.1 request. Raise ValueError if a value would start another line."""
    method = check.method.upper()
    lines = [f"{method} {target} HTTP/1.1", f"Host: {host}"]
    lines += [f"{name}: {value}" for name, value in client_headers(check.req) + check.headers]
    if method not in ("GET", "HEAD", "OPTIONS", "TRACE"):
        lines.append("Content-Length: 0")
    content = "".join(lines)
    if "\r" in content or "\n" in content:
        raise ValueError("a header of the check contains a line break")
    return "\r\n".join(lines).encode("latin-1") + END_OF_HEAD


class AnswerReader:
    """
    Parses the HTTP/1.1 response to a check with this upper-case `method`, by the rules for backends.

    Attributes:
        has_data: Any part of a response has arrived.
        status: The status of the final response, or 0 until its headers are complete.
        reuse_delay_s: The seconds after which the connection can carry another check. It is infinite unless
            exactly one whole response has arrived.
    """

    __slots__ = ("_body", "_buffer", "_head", "_method", "_reader", "has_data", "reuse_delay_s", "status")

    def __init__(self, method: bytes) -> None:
        self._method = method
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
        rest = self._read_body()
        if head.status >= 300:
            if len(self._body) > BODY_BYTES_MAX:
                raise ValueError(f"the body is larger than {BODY_BYTES_MAX} bytes")
            if rest is None:
                return None
        if is_persistent(head) and rest == b"":
            self.reuse_delay_s = stray_body_delay_s(self._method, head) if self._reader is None else 0.0
        return self._answer(head)

    def feed_eof(self) -> Answer | None:
        """Return the response if the end of the connection completes it."""
        head, reader = self._head, self._reader
        return self._answer(head) if head is not None and reader is not None and reader.until_close else None

    def _answer(self, head: ResponseHead) -> Answer:
        return Answer(head.status, header_pairs(head.fields.forwarded), self._body)

    def _read_final_head(self) -> ResponseHead | None:
        while (end := self._buffer.find(END_OF_HEAD, 0, RESPONSE_HEAD_BYTES_MAX)) >= 0:
            head = _parse_head(self._buffer[: end + len(END_OF_HEAD)])
            self._buffer = self._buffer[end + len(END_OF_HEAD) :]
            if head.status >= 200:
                self._head, self.status = head, head.status
                self._reader = response_body_reader(self._method, head.status, head.fields)
                return head
        # Such a response can never become valid, so the check need not wait for its timeout.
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


def _parse_head(data: bytes) -> ResponseHead:
    try:
        head = parse_response(data, None)
    except BackendError:
        raise ValueError(_INVALID_HEAD) from None
    if head.status < 100 or head.status == 101:  # A check never asks for an upgrade.
        raise ValueError(_INVALID_HEAD)
    return head
