"""The messages that `forward_auth` exchanges with its service. This module does no I/O."""

from typing import Final

from lb.builtin.http_client.messages import METHODS_WITHOUT_CONTENT
from lb.http.header_policy import AUTH_CHECK_VIA
from lb.http.headers import as_utf8
from lb.http.paths import split_at_script
from lb.http1.parser import END_OF_HEAD
from lb.model import PHP_INDEX
from lb.net.ip import UNIX
from lb.plugin.api import Request
from lb.plugin.message_state import RequestState, headers_of_request, readings_of
from lb.plugin.subrequests import Fields

CLIENT_HEADER_NAMES: Final = frozenset(
    {"x-forwarded-proto", "x-forwarded-host", "x-forwarded-for", "via", "x-real-ip", "x-request-id"}
)
"""The names in a result of `client_headers`, other than those of a client certificate."""
VIA: Final = f"1.1 {AUTH_CHECK_VIA.decode()}"
# The headers whose value a denial shows, best first. The user of oauth2-proxy is often an opaque ID.
_NAME_SUFFIXES: Final = ["username", "email", "user"]
# The headers with several values. Others are not split, because a user may choose a name with a comma.
_LIST_SUFFIXES: Final = ("groups", "roles", "entitlements")


class Check:
    """A request to the service about `req`."""

    __slots__ = ("headers", "method", "req")

    def __init__(self, method: str, headers: Fields, req: Request) -> None:
        self.method = method
        self.headers = headers  # Those other than `client_headers`.
        self.req = req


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
    if method.encode() not in METHODS_WITHOUT_CONTENT:
        lines.append("Content-Length: 0")
    content = "".join(lines)
    if "\r" in content or "\n" in content:
        raise ValueError("a header of the check contains a line break")
    return "\r\n".join(lines).encode("latin-1") + END_OF_HEAD
