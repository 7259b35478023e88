"""Builds a worker's responses to the queries for finished requests, including their timing."""

from heapq import nlargest
from itertools import chain
from typing import Any, Final

import orjson

from lb.ipc.worker_messages import RequestListQuery
from lb.proxy.records.access_log import AccessLogWriter
from lb.proxy.records.request_monitor import RequestMatcher, RequestMonitor
from lb.proxy.worker_state import WorkerState
from lb.telemetry.fast_json_log import SAFE_BYTES
from lb.telemetry.request_record import Record
from lb.telemetry.request_timing import Delays, divide_duration

FIELD_BYTES_MAX: Final = 512  # In a list, which must fit into one message between members.
ESCAPE_BYTES_MAX: Final = 6  # JSON writes a control character as `\u0001`.


def find_requests(log: AccessLogWriter, monitor: RequestMonitor, request_id: str) -> bytes:
    """Return the retained requests with this ID, as a JSON list of `TimedRecord`."""
    wanted = request_id.encode()
    records = chain((each for each in log.recent.failed if each.delays is not None), monitor.retained())
    found = _entries(log, [each for each in records if each.request_id == wanted][-1:])
    # The first of two entries for the same request wins, and only a record has the delays.
    for entry in orjson.loads(log.recent_requests_json(request_id)):
        found.append(_add_timing(entry, None))
    return orjson.dumps(found)


def list_requests(log: AccessLogWriter, worker: WorkerState, query: RequestListQuery, now: float) -> bytes:
    """Return a JSON list with one `RequestList`. `now` is a Unix time."""
    monitor, matcher = worker.monitor, RequestMatcher(query.wanted)
    report: dict[str, Any] = {"paths": [], "matched": {}}
    if query.selection == "tail":
        tail = monitor.poll_tail(query, now)
        if tail is None:
            return orjson.dumps([report | {"requests": [], "refused": True}])
        records = list(tail.records)
        tail.records.clear()
        report["matched"] = {f"{worker.worker}/{tail.started:.3f}": tail.matched}
    elif query.selection == "slow":
        records = [each for each in monitor.slow_requests(now) if matcher.matches(each)]
        report["paths"] = monitor.slow_paths(matcher.matches)
    else:
        records = [each for each in worker.failed if matcher.matches(each)]
    newest = nlargest(query.limit, records, key=lambda each: each.ended)
    entries = _entries(log, [_shorten(each) for each in newest])
    return orjson.dumps([report | {"requests": entries, "refused": False}])


def _shorten(record: Record) -> Record:
    """Return a copy whose client data is short enough for a list, and cheap to format."""
    short = record.copy()
    short.request_id = _cut(record.request_id)
    short.method = _cut(record.method)
    short.host = _cut(record.host)
    path, separator, query = record.target.partition(b"?")
    short.target = _cut(path) + separator + _cut(query)
    return short


def _cut(value: bytes) -> bytes:
    """Return a prefix that takes at most `FIELD_BYTES_MAX` in JSON."""
    value = value[:FIELD_BYTES_MAX]
    escaped = len(value.translate(None, SAFE_BYTES))
    if len(value) + escaped * (ESCAPE_BYTES_MAX - 1) <= FIELD_BYTES_MAX:
        return value
    return value[: FIELD_BYTES_MAX // ESCAPE_BYTES_MAX]


def _entries(log: AccessLogWriter, records: list[Record]) -> list[dict[str, Any]]:
    lines = log.json_lines(records)
    return [
        _add_timing(orjson.loads(line), each.delays) | ({"failed": True} if each.has_failed else {})
        for line, each in zip(lines, records, strict=True)
    ]


def _add_timing(entry: dict[str, Any], delays: Delays | None) -> dict[str, Any]:
    if "closed_by" not in entry:  # A TCP connection has no phases.
        entry["timing"] = divide_duration(entry, delays or Delays())
    return entry
