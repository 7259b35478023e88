"""Translates the limits and timeouts for clients, which nginx sets for a block, and Accord for a listener."""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from lb.config.sections.listeners import STREAMS_MAX, ListenerLimits, ListenerTimeouts
from lb.nginx_import.semantics.report import ImportReport
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Table
from lb.nginx_import.translation.quantities import bytes_of, count_of, duration_text, seconds_of, size_text


class _Limit(NamedTuple):
    """A key of a listener. `read` gets the arguments of one of the directives, and `bounds` are the key's."""

    table: str
    key: str
    directives: tuple[str, ...]
    read: Callable[[tuple[str, ...]], float | None]
    write: Callable[[float], object]
    bounds: tuple[float, float] = (0.001, float("inf"))


def _seconds(args: tuple[str, ...]) -> float | None:
    return seconds_of(args[0])


def _idle_seconds(args: tuple[str, ...]) -> float | None:
    """A shorter time, such as the stock 65 seconds, only saves connections, unless it is zero."""
    seconds = seconds_of(args[0])
    return seconds and max(seconds, ListenerTimeouts().idle)


def _count(args: tuple[str, ...]) -> float | None:
    return count_of(args[0])


def _one_buffer(args: tuple[str, ...]) -> float | None:
    return bytes_of(args[-1])


def _all_buffers(args: tuple[str, ...]) -> float | None:
    return (count_of(args[0]) or 0) * (bytes_of(args[-1]) or 0)


def _size(value: float) -> str:
    return size_text(int(value))


_BUFFERS: Final = ("large_client_header_buffers",)
_LIMITS: Final = (
    _Limit("limits", "header_size", _BUFFERS, _all_buffers, _size, (1024, 1 << 20)),
    _Limit("limits", "request_line_size", _BUFFERS, _one_buffer, _size, (64, 1 << 20)),
    _Limit("limits", "header_count", ("max_headers",), _count, int, (1, 10_000)),
    _Limit("limits", "concurrent_streams", ("http2_max_concurrent_streams",), _count, int, (1, STREAMS_MAX)),
    _Limit("timeouts", "header", ("client_header_timeout",), _seconds, duration_text),
    _Limit("timeouts", "stall", ("client_body_timeout", "send_timeout"), _seconds, duration_text),
    _Limit("timeouts", "idle", ("keepalive_timeout",), _idle_seconds, duration_text),
)


def client_limits(servers: Iterable[Directive], report: ImportReport) -> Table:
    """Return the `limits` and `timeouts` of a listener, which must admit what any of its servers admits."""
    blocks = [x for server in servers for x in (server, *server.walk()) if x.name in ("server", "location")]
    defaults = {"limits": ListenerLimits(), "timeouts": ListenerTimeouts()}
    settings: Table = {}
    for limit in _LIMITS:
        default = getattr(defaults[limit.table], limit.key)
        if (value := _most_generous(limit, default, blocks, report)) != default:
            settings.setdefault(limit.table, {})[limit.key] = limit.write(value)
    return settings


def _most_generous(limit: _Limit, default: float, blocks: list[Directive], report: ImportReport) -> float:
    found = [report.take(block, name) for block in blocks for name in limit.directives]
    values = {x: limit.read(x.args) if x.args else None for each in found for x in each}
    least, greatest = limit.bounds
    wanted = [min(max(each, least), greatest) if each else default for each in values.values()]
    chosen = max(wanted if all(found) else [*wanted, default])
    for directive, value in values.items():
        if value != chosen:
            report.changed(directive, f"the listener has one {limit.table}.{limit.key}, with another value")
    return chosen


def report_default_timeouts(http: Directive, report: ImportReport) -> None:
    """Report once that nginx's 60 seconds are not written into each listener and upstream."""
    # A file with only servers has no line for the `http` block.
    if place := http if http.line else http.first("server"):
        advice = "such as those to connect to a backend and to read a request; see timeouts"
        report.changed(place, f"timeouts that it does not set have Accord's shorter defaults, {advice}")
