"""Reads the requests of a comparison from access logs."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from lb.compare.requests import Request, make_request, parse_host
from lb.config.values.addresses import is_host_name
from lb.support.host_port import split_host_port

REFUSED_SHARE: Final = 0.2  # Scanners cause most of the distinct requests in a log, and mostly get 404.
_REQUEST_LINE: Final = re.compile(
    r'(?:^|[\s"])([A-Z]+) ((?:/|https?://)(?:[^\s"\\]|\\.)*)(?:(?: HTTP/[\d.]+)?" (\d{3})\b)?'
)
# A field before the client's address, as in Apache's `vhost_combined`.
_VIRTUAL_HOST: Final = re.compile(r"([\w.-]+(?::\d+)?) [\da-fA-F.:]+ \S+ \S+ \[")
_ESCAPE: Final = re.compile(r'\\(?:x([0-9a-fA-F]{2})|(["\\]))')
_NO_VALUE: Final = ("", "-", "_", "unknown")
# The keys of Accord, Caddy and Traefik, and the names of nginx's variables. The first one present counts.
_METHOD_KEYS: Final = ("method", "RequestMethod", "request_method", "http_method")
_TARGET_KEYS: Final = ("target", "RequestPath", "request_uri")
_PATH_KEYS: Final = ("uri", "url", "path")
_QUERY_KEYS: Final = ("query", "args", "query_string")
_HOST_KEYS: Final = ("RequestHost", "http_host", "host", "vhost", "server_name")
_STATUS_KEYS: Final = ("status", "DownstreamStatus")


class LogEntry(NamedTuple):
    """A logged request. `has_failed` is true if the line shows a status of 400 or more."""

    request: Request
    has_failed: bool


def parse_log_line(line: str) -> LogEntry | None:
    """Return what a line of an access log records, with any method, or None."""
    line = line.strip()
    fields = _json_fields(line)
    method, target = _first(fields, _METHOD_KEYS), _target_of(fields)
    host, status = _first(fields, _HOST_KEYS), _first(fields, _STATUS_KEYS)
    # A request line is preferred, because nginx's `$uri` shows the path after a rewrite.
    found = _REQUEST_LINE.match(fields.get("request", ""))
    if not (found or (method and target)):
        # The first match is the request, because headers that a client has chosen come later.
        found = _REQUEST_LINE.search('"'.join(fields.values()) or line)
    if found:
        method, target, status = found[1], found[2], found[3] or status
    if prefix := _VIRTUAL_HOST.match(line):
        host = prefix[1]
    try:
        request = make_request(method, _unescape(target), _site_name(host))
    except ValueError:
        return None  # Logs record invalid requests too.
    return LogEntry(request, status.startswith(("4", "5"))) if method else None


def _site_name(host: str) -> str:
    """Return "" for an address, because many formats have the client's where others have the site's name."""
    is_name = host not in _NO_VALUE and is_host_name(split_host_port(parse_host(host))[0])
    return host if is_name else ""


def _first(fields: Mapping[str, str], keys: Sequence[str]) -> str:
    return next((fields[key] for key in keys if fields.get(key, "") not in _NO_VALUE), "")


def _target_of(fields: Mapping[str, str]) -> str:
    path, query = _first(fields, _PATH_KEYS), _first(fields, _QUERY_KEYS)
    return _first(fields, _TARGET_KEYS) or (f"{path}?{query}" if query and "?" not in path else path)


def _json_fields(line: str) -> dict[str, str]:
    """Return the strings and integers in a JSON line by their innermost key. Syslog may add a prefix."""
    fields: dict[str, str] = {}

    def collect(pairs: list[tuple[str, object]]) -> None:
        fields.update((name, value) for name, value in pairs if isinstance(value, str))

    if not line.endswith("}"):
        return {}
    try:
        json.loads(line[line.find("{") :], object_pairs_hook=collect, parse_int=str)
    except ValueError, RecursionError:
        return {}
    return fields


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda found: f"%{found[1].upper()}" if found[1] else found[2], text)


def choose(served: Sequence[Request], failed: Sequence[Request], count: int) -> list[Request]:
    """Return up to `count` requests, of which those that failed get only a share, or the spare places."""
    chosen = _most_varied(served, count - min(len(failed), int(count * REFUSED_SHARE)))
    return chosen + _most_varied(failed, count - len(chosen))


def _most_varied(requests: Sequence[Request], count: int) -> list[Request]:
    """Return up to `count` requests. Each area gets its turn, and further queries of a path come last."""
    return [requests[index] for *_, index in sorted(_ranks(requests))[:count]]


def _ranks(requests: Sequence[Request]) -> Iterator[tuple[int, int, int]]:
    by_path, by_area = Counter[tuple[str, str]](), Counter[tuple[str, int]]()
    for index, each in enumerate(requests):
        by_path[each.host, each.path] += 1
        variant = by_path[each.host, each.path]
        by_area[each.area, variant] += 1
        yield variant, by_area[each.area, variant], index
