"""Reads the requests of a comparison from the lines of access logs and URL lists."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from string import punctuation
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_plus

from lb.config.values.addresses import is_host_name_or_ip
from lb.support.host_port import join_host_port, split_host_port
from lb.support.secret_names import is_credential_parameter

SAFE_METHODS: Final = ("GET", "HEAD")
MASK: Final = "***"  # What Accord's log has instead of a hidden value.
_REQUEST_LINE: Final = re.compile(r'(?:^|[\s"])([A-Z]+) ((?:/|https?://)(?:[^\s"\\]|\\.)*)')
# A field before the client's address, as in Apache's `vhost_combined`.
_VIRTUAL_HOST: Final = re.compile(r"([\w.-]+(?::\d+)?) [\da-fA-F.:]+ \S+ \S+ \[")
_ABSOLUTE: Final = re.compile(r"https?://(?:[^/?#]*@)?([^/?#]+)(.*)", re.IGNORECASE)
_LOG_ESCAPE: Final = re.compile(r'\\(?:x([0-9a-fA-F]{2})|(["\\]))')


class Request(NamedTuple):
    """A request for both proxies. `host` is "" until it is known, and `target` has the path and the query."""

    method: str
    host: str
    target: str

    @property
    def path(self) -> str:
        """The target without its query."""
        return self.target.partition("?")[0]

    @property
    def area(self) -> str:
        """The host and the top directory, which approximate the route."""
        directory, slash, _ = self.path[1:].partition("/")
        return f"{self.host}/{directory}/" if slash else f"{self.host}/"


def parse_host(text: str) -> str:
    """Return the value of a Host header in its usual spelling. Raises ValueError."""
    host, port = split_host_port(text)
    host = host.lower() if host.isascii() else host.encode("idna").decode()
    if not is_host_name_or_ip(host) or (port and not (port.isascii() and port.isdigit())):
        raise ValueError(f'"{text}" is not a host name')
    return join_host_port(host, "" if port in ("80", "443") else port).removesuffix(":")


def make_request(method: str, url: str, host: str = "") -> Request:
    """Return the request for a path or an absolute URL, without its credentials. Raises ValueError."""
    if absolute := _ABSOLUTE.fullmatch(url):
        host, url = absolute[1], "/" + absolute[2].removeprefix("/")
    if not url.startswith("/"):
        raise ValueError("it starts with neither /, http:// nor https://")
    # Dots and escapes keep their spelling, because the proxies may disagree about exactly those.
    path, mark, query = quote(url.partition("#")[0], punctuation, errors="surrogateescape").partition("?")
    kept = [each for each in query.split("&") if not _is_credential(each)]
    return Request(method, host and parse_host(host), path + mark + "&".join(kept) if kept else path)


def _is_credential(parameter: str) -> bool:
    name, equals, value = parameter.partition("=")
    return MASK in (parameter, value) or (bool(equals) and is_credential_parameter(unquote_plus(name)))


def parse_list_line(line: str) -> Request | None:
    """Return the request in a line of a URL list, or None for a comment. Raises ValueError."""
    line = line.strip()
    if not line or line.startswith("#"):
        return None
    method, _, rest = line.partition(" ")
    return make_request(method, rest.strip()) if method in SAFE_METHODS else make_request("GET", line)


def parse_log_line(line: str) -> Request | None:
    """Return the request that a line of an access log records, with any method, or None."""
    line = line.strip()
    fields = _json_fields(line)
    try:
        if "method" in fields and (target := fields.get("target") or _target_of(fields)):
            return make_request(fields["method"], _unescape(target), fields.get("host", ""))
        # The first match is the request, because headers that a client has chosen come later.
        if found := _REQUEST_LINE.search('"'.join(fields.values()) or line):
            prefix = _VIRTUAL_HOST.match(line)
            return make_request(
                found[1], _unescape(found[2]), prefix[1] if prefix else fields.get("host", "")
            )
    except ValueError:
        return None  # Logs record invalid requests too.
    return None


def _target_of(fields: dict[str, str]) -> str:
    return "?".join(filter(None, (fields.get("path"), fields.get("query"))))


def _json_fields(line: str) -> dict[str, str]:
    """Return the strings in a JSON line by their innermost key. Syslog may have added a prefix."""
    fields: dict[str, str] = {}

    def collect(pairs: list[tuple[str, object]]) -> None:
        fields.update((name, value) for name, value in pairs if isinstance(value, str))

    if not line.endswith("}"):
        return {}
    try:
        json.loads(line[line.find("{") :], object_pairs_hook=collect)
    except ValueError, RecursionError:
        return {}
    return fields


def _unescape(text: str) -> str:
    return _LOG_ESCAPE.sub(lambda found: f"%{found[1].upper()}" if found[1] else found[2], text)


def most_varied(requests: Sequence[Request], count: int) -> list[Request]:
    """Return up to `count` requests. Each area gets its turn, and further queries of a path come last."""
    return [requests[index] for *_, index in sorted(_ranks(requests))[:count]]


def _ranks(requests: Sequence[Request]) -> Iterator[tuple[int, int, int]]:
    by_path, by_area = Counter[tuple[str, str]](), Counter[tuple[str, int]]()
    for index, each in enumerate(requests):
        by_path[each.host, each.path] += 1
        variant = by_path[each.host, each.path]
        by_area[each.area, variant] += 1
        yield variant, by_area[each.area, variant], index
