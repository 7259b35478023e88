"""
A worker's recent requests, for lookup by request ID and for listing the top clients.

The history retains the batches that the access log has written, so it adds almost no cost per
request. If the log format is JSON, it retains the formatted lines, which the garbage collector does
not scan.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from datetime import datetime
from heapq import nlargest
from itertools import chain, islice
from typing import Final

import orjson

from lb.ipc.worker_reports import ClientTraffic
from lb.net.ip import client_cidr
from lb.telemetry.access_log_format import JsonFormat
from lb.telemetry.request_record import Record

RECENT_MAX: Final = 2_000
FAILED_MAX: Final = 100  # Failed requests are retained separately, and so for longer.
CLIENTS_MAX: Final = 100  # Length of each top clients list.
RATE_WINDOW_S: Final = 10.0  # The window over which client request rates are computed.
RATE_WINDOW_MIN_S: Final = 0.1  # A shorter window would not give a meaningful rate.
ERROR_STATUS: Final = 400
# A request failed if its status is at least this, or its outcome is not "ok".
FAILED_STATUS: Final = 500


class RecentRequests:
    """A bounded history of access log batches. The oldest batch is dropped as a whole."""

    def __init__(self) -> None:
        self._batches: deque[Sequence[bytes | Record]] = deque()
        self._count = 0
        self.failed: deque[Record] = deque(maxlen=FAILED_MAX)

    def add_batch(self, batch: Sequence[bytes | Record]) -> None:
        """Add a batch, and drop the old batches that are not needed to retain `RECENT_MAX`."""
        self._batches.append(batch)
        self._count += len(batch)
        while self._count - len(self._batches[0]) >= RECENT_MAX:
            self._count -= len(self._batches.popleft())

    def oldest_end_time(self) -> float:
        """Return the Unix time at which the oldest request of the batches ended, or 0 if there is none."""
        return _end_time(self._batches[0][0]) if self._batches else 0.0

    def forget_batches(self) -> None:
        """Drop all batches. The failed requests remain."""
        self._batches.clear()
        self._count = 0

    def by_id_json(self, request_id: bytes, formatter: JsonFormat) -> bytes:
        """Return a JSON list of the requests with this ID."""
        needle = b'"id":"%b"' % request_id
        found = [
            each
            for each in chain.from_iterable(self._batches)
            if (needle in each if isinstance(each, bytes) else each.request_id == request_id)
        ]
        return _to_json_array(
            found or [each for each in self.failed if each.request_id == request_id], formatter
        )

    def top_clients_json(self, now: float, connected: Iterable[str] = ()) -> bytes:
        """
        Return a JSON list of the `ClientTraffic` of the top clients by request rate and by connections.

        Args:
            now: Unix time, in seconds.
            connected: The client address of each open connection.
        """
        requests: Counter[str] = Counter()
        failed: Counter[str] = Counter()
        start = bisect_left(self._batches, now - RATE_WINDOW_S, key=lambda batch: _end_time(batch[-1]))
        for each in chain.from_iterable(islice(self._batches, start, None)):
            client, error = _client_and_is_error(each)
            requests[client] += 1
            failed[client] += error
        seconds = RATE_WINDOW_S
        if requests and not start:  # On a busy worker, the history is shorter than the window.
            seconds = max(now - _end_time(self._batches[0][0]), RATE_WINDOW_MIN_S)
        rows: dict[str, ClientTraffic] = {}
        for client, count in requests.items():
            row = _traffic_row(rows, client)
            row["requests_per_s"] += count / seconds
            row["failures_per_s"] += failed[client] / seconds
        for client, count in Counter(connected).most_common(RECENT_MAX):
            _traffic_row(rows, client)["connections"] += count
        top = nlargest(CLIENTS_MAX, rows.values(), key=lambda each: each["requests_per_s"])
        top += nlargest(CLIENTS_MAX, rows.values(), key=lambda each: each["connections"])
        return orjson.dumps(list({each["client"]: each for each in top}.values()))


def _traffic_row(rows: dict[str, ClientTraffic], client: str) -> ClientTraffic:
    """Return the row of a client's network, and add it if it is new."""
    name = client_cidr(client)
    return rows.setdefault(
        name, ClientTraffic(client=name, requests_per_s=0.0, failures_per_s=0.0, connections=0)
    )


def _client_and_is_error(entry: bytes | Record) -> tuple[str, bool]:
    """Return the client's address, and whether the status was 400 or above."""
    if not isinstance(entry, bytes):
        return entry.client_address, entry.status >= ERROR_STATUS
    # Quotes inside JSON strings are escaped, so a client cannot forge these keys.
    client, _, rest = entry.partition(b'"client":"')[2].partition(b'"')
    return client.decode(), rest.partition(b'"status":')[2][:1] >= b"4"


def _end_time(entry: bytes | Record) -> float:
    """Return the Unix time at which a request ended."""
    if not isinstance(entry, bytes):
        return entry.ended
    text = entry.partition(b'"ts":"')[2].partition(b'"')[0]
    return datetime.fromisoformat(text.decode()).timestamp()


def _to_json_array(found: Iterable[bytes | Record], formatter: JsonFormat) -> bytes:
    lines = [each if isinstance(each, bytes) else formatter.lines([each])[0] for each in found]
    return b"[%b]" % b",".join(lines)
