"""
A worker's recent requests, for lookup by request ID and for listing the top clients.

The history retains the batches that the access log has written, so it adds almost no cost per
request. If the log format is JSON, it retains the formatted lines, which the garbage collector does
not scan.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from datetime import datetime
from heapq import nlargest
from itertools import chain, islice
from typing import Final

import orjson

from lb.net.ip import UNIX, network_of
from lb.telemetry.access_log_format import JsonFormat
from lb.telemetry.record import Record

RECENT_MAX: Final = 2_000
FAILED_MAX: Final = 100  # Failed requests are retained separately, and so for longer.
CLIENTS_MAX: Final = 100  # Length of each top clients list.
NOW_S: Final = 10.0  # The window over which client request rates are computed.
SPAN_MIN_S: Final = 0.1  # A shorter window would not give a meaningful rate.
ERROR_STATUS: Final = 400
# A request failed if its status is at least this, or its outcome is not "ok".
FAILED_STATUS: Final = 500


class RecentExchanges:
    """A bounded history of access log batches. The oldest batch is dropped as a whole."""

    def __init__(self) -> None:
        self._batches: deque[Sequence[bytes | Record]] = deque()
        self._count = 0
        self.failed: deque[Record] = deque(maxlen=FAILED_MAX)

    def take(self, batch: Sequence[bytes | Record]) -> None:
        """Add a batch, and drop the old batches that are not needed to retain `RECENT_MAX`."""
        self._batches.append(batch)
        self._count += len(batch)
        while self._count - len(self._batches[0]) >= RECENT_MAX:
            self._count -= len(self._batches.popleft())

    def told(self, request_id: bytes, form: JsonFormat) -> bytes:
        """Return a JSON list of the requests with this ID, or of failed requests if it is b""."""
        if not request_id:
            return _listed(self.failed, form)
        needle = b'"id":"%b"' % request_id
        found = [
            each
            for each in chain.from_iterable(self._batches)
            if (needle in each if isinstance(each, bytes) else each.request_id == request_id)
        ]
        return _listed(
            found or [each for each in self.failed if each.request_id == request_id], form
        )

    def clients(self, now: float, connected: Iterable[str] = ()) -> bytes:
        """
        Return a JSON list of the top clients by request rate and by open connections.

        Each row has `client`, `requests_per_s`, `failures_per_s` and `connections`.

        Args:
            now: Unix time, in seconds.
            connected: The client address of each open connection.
        """
        asked: Counter[str] = Counter()
        failed: Counter[str] = Counter()
        before = bisect_left(self._batches, now - NOW_S, key=lambda batch: _when(batch[-1]))
        for each in chain.from_iterable(islice(self._batches, before, None)):
            client, error = _who(each)
            asked[client] += 1
            failed[client] += error
        seconds = NOW_S
        if asked and not before:  # On a busy worker, the history is shorter than the window.
            seconds = max(now - _when(self._batches[0][0]), SPAN_MIN_S)
        rows: defaultdict[str, dict[str, float]] = defaultdict(
            lambda: {"requests_per_s": 0.0, "failures_per_s": 0.0, "connections": 0}
        )
        for client, count in asked.items():
            row = rows[_network(client)]
            row["requests_per_s"] += count / seconds
            row["failures_per_s"] += failed[client] / seconds
        for client, count in Counter(connected).most_common(RECENT_MAX):
            rows[_network(client)]["connections"] += count
        most: dict[str, dict[str, float]] = {}
        for what in ("requests_per_s", "connections"):
            most |= nlargest(CLIENTS_MAX, rows.items(), key=lambda each: each[1][what])
        return orjson.dumps([{"client": name, **row} for name, row in most.items()])


def _who(each: bytes | Record) -> tuple[str, bool]:
    """Return the client's address, and whether the status was 400 or above."""
    if not isinstance(each, bytes):
        return each.client_address, each.status >= ERROR_STATUS
    # Quotes inside JSON strings are escaped, so a client cannot forge these keys.
    client, _, rest = each.partition(b'"client":"')[2].partition(b'"')
    return client.decode(), rest.partition(b'"status":')[2][:1] >= b"4"


def _when(each: bytes | Record) -> float:
    """Return the Unix time at which a request ended."""
    if not isinstance(each, bytes):
        return each.ended
    return datetime.fromisoformat(orjson.loads(each)["ts"]).timestamp()


def _network(client: str) -> str:
    """Return the address, or its /64 network for IPv6, in the form `lb client block` takes."""
    return f"{network_of(client)}/64" if ":" in client and client != UNIX else client


def _listed(found: Iterable[bytes | Record], form: JsonFormat) -> bytes:
    lines = [each if isinstance(each, bytes) else form.lines([each])[0] for each in found]
    return b"[%b]" % b",".join(lines)
