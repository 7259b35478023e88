"""The last exchanges of this worker, so that one can be asked for by its id.

They are what the access log has written, kept a while longer: remembering costs a request next to
nothing. Where it writes JSON those are its lines, which no garbage collection looks at.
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

from lb.http1.ip import UNIX, network_of
from lb.telemetry.access_log_format import JsonFormat
from lb.telemetry.record import Record

RECENT_MAX: Final = 2_000
FAILED_MAX: Final = 100  # Of those that failed, which are remembered for longer.
CLIENTS_MAX: Final = 100  # Named of those who ask most.
NOW_S: Final = 10.0  # Who has asked in so many seconds asks now.
SPAN_MIN_S: Final = 0.1  # Shorter ones say nothing of a second.
ERROR_STATUS: Final = 400
FAILED_STATUS: Final = 500  # From here on; besides all that did not end well.


class RecentExchanges:
    """Batches, as they come from the log, and whole ones are forgotten."""

    def __init__(self) -> None:
        self._batches: deque[Sequence[bytes | Record]] = deque()
        self._count = 0
        self.failed: deque[Record] = deque(maxlen=FAILED_MAX)

    def take(self, batch: Sequence[bytes | Record]) -> None:
        """Remember these, and as many before as may be."""
        self._batches.append(batch)
        self._count += len(batch)
        while self._count - len(self._batches[0]) >= RECENT_MAX:
            self._count -= len(self._batches.popleft())

    def told(self, request_id: bytes, form: JsonFormat) -> bytes:
        """Return a JSON list of what carries this id; without one, of those that failed."""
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
        Return those who ask most now, or hold most connections, as a JSON list.

        Each with requests and errors a second. `connected` has an address for each connection.
        """
        asked: Counter[str] = Counter()
        failed: Counter[str] = Counter()
        before = bisect_left(self._batches, now - NOW_S, key=lambda batch: _when(batch[-1]))
        for each in chain.from_iterable(islice(self._batches, before, None)):
            client, error = _who(each)
            asked[client] += 1
            failed[client] += error
        seconds = NOW_S
        if asked and not before:  # A busy worker remembers less than that.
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
    """Return who asked, and whether it came to an error."""
    if not isinstance(each, bytes):
        return each.client_address, each.status >= ERROR_STATUS
    # Quotes inside JSON strings are escaped, so a client cannot forge these keys.
    client, _, rest = each.partition(b'"client":"')[2].partition(b'"')
    return client.decode(), rest.partition(b'"status":')[2][:1] >= b"4"


def _when(each: bytes | Record) -> float:
    """Return when a request ended, in seconds since 1970."""
    if not isinstance(each, bytes):
        return each.ended
    return datetime.fromisoformat(orjson.loads(each)["ts"]).timestamp()


def _network(client: str) -> str:
    """Return what counts as one client, as `lb client block` takes it."""
    return f"{network_of(client)}/64" if ":" in client and client != UNIX else client


def _listed(found: Iterable[bytes | Record], form: JsonFormat) -> bytes:
    lines = [each if isinstance(each, bytes) else form.lines([each])[0] for each in found]
    return b"[%b]" % b",".join(lines)
