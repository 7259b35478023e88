"""
Access log formats: JSON, combined, or a custom template.

This module does no I/O. It turns records into lines, in batches, after the requests have ended.
Client-supplied data is escaped to ASCII, so that it cannot end a line or a field in any format (see
`Format`).

A template is text with fields in braces, such as

    {client} "{method} {path}" {status} {duration_ms} {header:user-agent}

The fields are those of the JSON format, plus `endpoint` (the address of the last attempt), `time`
and `protocol` (as in the combined format), `target` (path and query as sent), `body_out` (the
body's part of `bytes_out`), `user_agent`, `referer` and `header:NAME`. `{{` and `}}` are literal
braces. An empty or missing value is written as `-`. Values may contain spaces, so quote such
fields.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from difflib import get_close_matches
from string import Formatter
from typing import Any, Final, Protocol

import orjson

from lb.errors import OperatorError
from lb.model import AccessLog
from lb.renames import ACCESS_LOG_FIELDS, renamed
from lb.telemetry.fast_json_log import (
    HIDDEN,
    PLAIN,
    VERSIONS,
    QuickLines,
    Second,
    iso_second,
    millis,
)
from lb.telemetry.record import Record

CUTS = (512, 128, 32)  # field lengths in bytes, tried in turn until the line fits
CUT_TRIES_MAX = 4
CUT_LINES_MAX = 256  # request header lines that are kept for a shortened log line
MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
# Unsafe ASCII characters and their escapes. The backslash must come first, because the other
# escapes contain one.
UNSAFE_ASCII: Final = [(bytes([byte]), b"\\x%02x" % byte) for byte in (*b'\\"\x7f', *range(0x20))]


class Format(Protocol):
    r"""
    Formats records as lines. Each line contains exactly one newline, at its end.

    Non-ASCII bytes are written as `\xNN`, because their encoding is unknown and some are terminal
    control codes. JSON escapes the rest by its own rules. The other formats also write control
    characters, quotes and backslashes as `\xNN`.
    """

    @property
    def wants_head(self) -> bool:
        """Whether records must include the raw request headers."""

    def lines(self, records: Sequence[Record]) -> list[bytes]:
        """Return one line for each record."""

    def short_line(self, record: Record, longest: int) -> bytes:
        """Return a line with client-supplied fields truncated to fit `longest` bytes."""


def make_format(settings: AccessLog, node: str, worker: int) -> Format:
    """Return the formatter for `access_log.format`."""
    redaction = Redaction(settings.redact)
    match settings.format:
        case "json":
            return JsonFormat(redaction, node, worker)
        case "combined":
            return TextFormat(COMBINED, redaction, node, worker)
        case template:
            return TextFormat(template, redaction, node, worker)


class Redaction:
    """Hides the query string and the named headers, as `access_log.redact` specifies."""

    def __init__(self, redact: Sequence[str]) -> None:
        names = {name.lower() for name in redact}
        self.query = "query" in names
        self.headers = frozenset(names - {"query"})

    def target(self, target: bytes) -> tuple[bytes, bytes]:
        path, _, query = target.partition(b"?")
        return path, HIDDEN if query and self.query else query

    def header(self, name: str, value: bytes) -> bytes:
        """Return a header's redacted value. Referer contains the previous page's query string."""
        if value and name in self.headers:
            return HIDDEN
        if name == "referer" and self.query:
            path, mark, _ = value.partition(b"?")
            return path + mark + HIDDEN if mark else path
        return value


class JsonFormat:
    """Writes one JSON object per line, with the fields in a fixed order."""

    wants_head = False

    def __init__(self, redaction: Redaction, node: str, worker: int) -> None:
        self._redaction = redaction
        self._node = node
        self._worker = worker
        self._quick = QuickLines(node, worker, hides_query=redaction.query)

    def lines(self, records: Sequence[Record]) -> list[bytes]:
        lines = self._quick.lines(records)
        if b"" in lines:
            return [
                line or self._careful_line(record)
                for line, record in zip(lines, records, strict=True)
            ]
        return lines

    def short_line(self, record: Record, longest: int) -> bytes:
        """Return a line with client-supplied fields truncated to fit `longest` bytes."""
        return _shorten(self._careful_line, record, longest)

    def _careful_line(self, record: Record) -> bytes:
        plain = {name: FIELDS[name](record) for name in JSON_FIELDS}
        plain["node"], plain["worker"] = self._node, self._worker
        if record.plugin:
            plain["plugin"] = record.plugin
        if record.cache:
            plain["cache"] = record.cache
        if plain["query"] and self._redaction.query:
            plain["query"] = HIDDEN.decode()
        return orjson.dumps(plain, option=orjson.OPT_APPEND_NEWLINE)


class TextFormat:
    """Fills in a template. The `combined` format is a predefined template."""

    def __init__(self, template: str, redaction: Redaction, node: str, worker: int) -> None:
        self._redaction = redaction
        fixed = {"": b"", "node": node.encode(), "worker": b"%d" % worker}
        self._readers: list[Callable[[Record], bytes]] = []
        self._header_names: list[str] = []
        self._headers: dict[bytes, list[bytes]] = {}  # per-batch cache, as headers often repeat
        text = []
        for literal, name, header in parse_template(template):
            text.append(literal.encode().replace(b"%", b"%%"))
            if name in fixed:
                text.append(escape(fixed[name]))
            else:
                text.append(b"%b")
                self._readers.append(self._reader(name, header))
        self._line_text = b"".join((*text, b"\n"))
        self.wants_head = bool(self._header_names)

    def lines(self, records: Sequence[Record]) -> list[bytes]:
        lines = [self._line(record) for record in records]
        self._headers.clear()  # The cached headers may contain secrets.
        return lines

    def short_line(self, record: Record, longest: int) -> bytes:
        """Return a line with client-supplied fields truncated to fit `longest` bytes."""
        line = _shorten(self._line, record, longest)
        self._headers.clear()
        return line

    def _line(self, record: Record) -> bytes:
        values = [read(record) or b"-" for read in self._readers]
        if b"".join(values).translate(None, PLAIN):
            values = [escape(value) for value in values]
        return self._line_text % tuple(values)

    def _reader(self, name: str, header: str) -> Callable[[Record], bytes]:
        redaction = self._redaction
        if name in {"header", *HEADER_FIELDS}:
            at = len(self._header_names)
            self._header_names.append(HEADER_FIELDS.get(name, header))
            return lambda record: self._headers_in(record.octets)[at]
        if name == "query":
            return lambda record: redaction.target(record.target)[1]
        if name == "target":
            return lambda record: b"?".join(filter(None, redaction.target(record.target)))
        if name in SENT_FIELDS:
            return SENT_FIELDS[name]
        field = FIELDS[name]
        return lambda record: _text_of(field(record))

    def _headers_in(self, head: bytes) -> list[bytes]:
        """Return the redacted values of the request headers that the template uses."""
        found = self._headers.get(head)
        if found is None:
            folded = head.lower()
            found = self._headers[head] = [
                self._redaction.header(name, _header_in(head, folded, name.encode()))
                for name in self._header_names
            ]
        return found


COMBINED = (
    '{client} - - [{time}] "{method} {target} {protocol}" {status} {body_out} '
    '"{referer}" "{user_agent}"'
)
HEADER_FIELDS = {"user_agent": "user-agent", "referer": "referer"}


def parse_template(text: str) -> list[tuple[str, str, str]]:
    """
    Parse a template into (literal text, field name or "", header name or "") tuples.

    Raises:
        OperatorError: The template is invalid or has no fields.
    """
    hint = 'use "json", "combined", or a template such as "{client} {method} {path} {status}"'
    if not text.isprintable():
        raise OperatorError("a template must be one line of printable characters", hint)
    try:
        parsed = list(Formatter().parse(text))
    except ValueError as error:
        raise OperatorError(f'"{text}" is not a valid template: {error}', hint) from None
    pieces = []
    for literal, name, header, conversion in parsed:
        if conversion or (header and name != "header") or (name == "header" and not header):
            raise OperatorError(
                f'"{text}" is not a valid template: fields must be written as {{name}} or '
                f"{{header:NAME}}",
                hint,
            )
        if name is not None and name not in TEMPLATE_FIELDS:
            if new := ACCESS_LOG_FIELDS.get(name):
                raise OperatorError(renamed(name, new), f"write {{{new}}}")
            near = get_close_matches(name, TEMPLATE_FIELDS, 1)
            cure = f'did you mean "{near[0]}"?' if near else f"fields: {', '.join(TEMPLATE_FIELDS)}"
            raise OperatorError(f'"{name}" is not a field of the access log', cure)
        pieces.append((literal, name or "", (header or "").lower()))
    if not any(name for _, name, _ in pieces):
        near = get_close_matches(text, ("json", "combined"), 1)
        hint = f'did you mean "{near[0]}"?' if near else hint
        raise OperatorError(f'"{text}" is neither a format name nor a template with fields', hint)
    return pieces


def check_format(text: str) -> None:
    """Raise OperatorError if `text` is not a valid value for `access_log.format`."""
    if text not in {"json", "combined"}:
        parse_template(text)


def escape(value: bytes) -> bytes:
    r"""Escape as `\xNN` every byte that could end a field or a line, or control a terminal."""
    if not value.translate(None, PLAIN):
        return value
    for unsafe, escaped in UNSAFE_ASCII:
        if unsafe in value:
            value = value.replace(unsafe, escaped)
    return _ascii(value).encode()


def _text_of(value: object) -> bytes:
    match value:
        case None:
            return b""
        case bool():
            return b"true" if value else b"false"
        case float():
            return b"%.3f" % value
        case _:
            return str(value).encode()


def _ascii(value: bytes) -> str:
    # Decoding with this error handler would call it once per byte; encoding does not.
    return value.decode("latin-1").encode("ascii", "backslashreplace").decode()


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1e3, 3)


def _iso(ended: float) -> str:
    second = int(ended)
    return f"{iso_second(second).decode()}{int((ended - second) * 1e3):03}Z"


_LAST: Final = Second()


def _combined_time(second: int) -> bytes:
    if second != _LAST.number:
        at = time.gmtime(second)  # strftime's month name would depend on the locale.
        day = f"{at.tm_mday:02}/{MONTHS[at.tm_mon - 1]}"
        _LAST.text = f"{day}/{time.strftime('%Y:%H:%M:%S', at)} +0000".encode()
        _LAST.number = second
    return _LAST.text


def _tries(record: Record) -> list[dict[str, object]]:
    return [
        {"backend": key}
        | ({"endpoint": endpoint} if endpoint else {})
        | {"duration_ms": _ms(seconds), "outcome": end}
        for key, seconds, end, endpoint in record.tries
    ]


def _tries_text(tries: Sequence[tuple[str, float, str, str]]) -> str:
    return ",".join([f"{key}:{seconds * 1e3:.3f}:{end}" for key, seconds, end, _ in tries])


def _endpoint(record: Record) -> bytes:
    """Return the address of the last attempt. One backend may have several endpoints."""
    return (record.tries[-1][3] or record.tries[-1][0]).encode() if record.tries else b""


# The value of each field, except on the fast path (`QuickLines`). The formatter fills in `node` and
# `worker`.
FIELDS: dict[str, Callable[[Record], Any]] = {
    "ts": lambda r: _iso(r.ended),
    "id": lambda r: _ascii(r.request_id),
    "node": lambda _: None,
    "worker": lambda _: None,
    "listener": lambda r: r.listener_name,
    "client": lambda r: r.client_address,
    "method": lambda r: _ascii(r.method),
    "scheme": lambda r: _ascii(r.scheme),
    "host": lambda r: _ascii(r.host),
    "path": lambda r: _ascii(r.target.partition(b"?")[0]),
    "query": lambda r: _ascii(r.target.partition(b"?")[2]),
    "proto": lambda r: VERSIONS[r.minor].decode(),
    "status": lambda r: r.status,
    "duration_ms": lambda r: _ms(r.seconds),
    "connect_ms": lambda r: _ms(r.connect_s),
    "first_byte_ms": lambda r: _ms(r.first_byte_s),
    "bytes_in": lambda r: r.bytes_in,
    "bytes_out": lambda r: r.bytes_out,
    "route": lambda r: r.route_name,
    "upstream": lambda r: r.upstream_name,
    "backend": lambda r: r.backend_key,
    "tries": _tries,
    "reused": lambda r: r.reused,
    "outcome": lambda r: r.end,
    "plugin": lambda r: r.plugin,
    "cache": lambda r: r.cache,
}
# Spelled as nginx and Apache do, because some log parsers skip lines with any other spelling.
_PROTOCOLS: Final = (b"HTTP/1.0", b"HTTP/1.1", b"HTTP/2.0")
# Field values for templates. Client data stays raw here, because it is escaped afterwards.
SENT_FIELDS: dict[str, Callable[[Record], bytes]] = {
    "id": lambda r: r.request_id,
    "client": lambda r: r.client_address.encode(),
    "method": lambda r: r.method,
    "scheme": lambda r: r.scheme,
    "host": lambda r: r.host,
    "path": lambda r: r.target.partition(b"?")[0],
    "status": lambda r: b"%d" % r.status,
    "duration_ms": lambda r: millis(r.seconds),
    "bytes_in": lambda r: b"%d" % r.bytes_in,
    "bytes_out": lambda r: b"%d" % r.bytes_out,
    "route": lambda r: r.route_name.encode(),
    "upstream": lambda r: r.upstream_name.encode(),
    "backend": lambda r: r.backend_key.encode(),
    "endpoint": _endpoint,
    "tries": lambda r: _tries_text(r.tries).encode(),
    "time": lambda r: _combined_time(int(r.ended)),
    "body_out": lambda r: b"%d" % r.body_out,
    "protocol": lambda r: _PROTOCOLS[r.minor],
}
JSON_FIELDS = tuple(name for name in FIELDS if name not in {"plugin", "cache"})
TEMPLATE_FIELDS = (
    *JSON_FIELDS, "endpoint", "time", "plugin", "cache", "body_out", "protocol", "target",
    "user_agent", "referer", "header",
)  # fmt: skip
# The source of docs/reference/access-log.md. A test requires an entry for every field.
FIELD_DESCRIPTIONS: Final = {
    "ts": "Time at which the request ended, in UTC: `2026-02-03T23:30:05.250Z`.",
    "id": "Request ID. Pass it to `lb explain` to see how the request was routed.",
    "node": "Name of the instance (`node.name`).",
    "worker": "Number of the worker process that handled the request.",
    "listener": "Name of the listener that received the request.",
    "client": (
        "Client IP address. Behind a trusted proxy, this is the address that the proxy reports."
    ),
    "method": "Request method.",
    "scheme": "`http` or `https`.",
    "host": "Host that the client requested.",
    "path": "Request path as the client sent it, without the query string.",
    "query": "Query string, without the leading `?`.",
    "proto": "HTTP version of the request: `HTTP/1.0`, `HTTP/1.1` or `HTTP/2`.",
    "status": (
        "Response status code, or 499 if the client disconnected before the response started."
    ),
    "duration_ms": "Total duration of the request, in milliseconds.",
    "connect_ms": (
        "Time to connect to the backend, in milliseconds; `null` if no connection was opened."
    ),
    "first_byte_ms": (
        "Time from the start of the attempt to the backend's response headers, in milliseconds; "
        "`null` if no backend responded."
    ),
    "bytes_in": "Request body bytes received from the client.",
    "bytes_out": "Response bytes sent to the client, including headers.",
    "route": "Name of the matching route; empty if there is none.",
    "upstream": "Name of the upstream; empty if there is none.",
    "backend": (
        "Name or address of the last backend that was tried. For a static file, this is the "
        "route's directory."
    ),
    "tries": "One entry per attempt to reach a backend; see [Attempts](#attempts).",
    "reused": "Whether the request was sent on an existing keep-alive connection to the backend.",
    "outcome": "How the request ended; see [Outcomes](#outcomes).",
    "plugin": "Name of the plugin that produced the response, if any.",
    "cache": "Cache result, on routes with caching; see [Cache results](#cache-results).",
    "endpoint": (
        "Address of the last attempt. A backend with a DNS name can have several addresses."
    ),
    "time": "Time at which the request ended, in Common Log Format: `03/Feb/2026:23:30:05 +0000`.",
    "body_out": "Response body bytes sent to the client.",
    "protocol": "Like `proto`, but HTTP/2 is written as `HTTP/2.0`, as in nginx and Apache.",
    "target": "Path and query string as the client sent them.",
    "user_agent": "The `User-Agent` request header.",
    "referer": "The `Referer` request header.",
    "header": "Any request header, written as `{header:NAME}`.",
}


def _shorten(line_of: Callable[[Record], bytes], record: Record, longest: int) -> bytes:
    line = b""
    for cut in CUTS:
        line = line_of(_cut(record, cut))
        if len(line) <= longest:
            break
    return line


def _cut(record: Record, longest: int) -> Record:
    def cut(value: bytes) -> bytes:
        return value if len(value) <= longest else value[:longest] + b"..."

    short = record.copy()
    short.request_id, short.method = cut(record.request_id), cut(record.method)
    short.host = cut(record.host)
    path, mark, query = record.target.partition(b"?")
    short.target = cut(path) + mark + cut(query)
    short.tries = record.tries[-CUT_TRIES_MAX:]
    lines = record.octets.split(b"\n", CUT_LINES_MAX)[:CUT_LINES_MAX]
    short.octets = b"\n".join(map(cut, lines))
    return short


def _header_in(head: bytes, folded: bytes, name: bytes) -> bytes:
    """Return a header's raw value, or b"" if it is absent. `folded` is `head` in lower case."""
    begins = b"\n%b:" % name
    at = folded.find(begins)
    if at >= 0:
        value = head[at + len(begins) :].partition(b"\n")[0]
        return value.partition(b"\r")[0].strip(b" \t")
    if name not in folded:
        return b""
    # A malformed request may have unusual header syntax.
    match = re.search(rb"\n%b[ \t]*+:[ \t]*([^\r\n]*)" % re.escape(name), b"\n" + folded)
    return b"" if match is None else head[match.start(1) - 1 : match.end(1) - 1].rstrip(b" \t")
