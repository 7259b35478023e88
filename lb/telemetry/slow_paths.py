"""
Estimates which paths take the most time, from a sample of fixed size.

A table with a row per path would cost every request a lookup, and clients could fill it with
invented paths. Instead, requests are sampled in proportion to their duration, and are grouped by
path only when an operator asks.
"""

import re
from collections.abc import Iterable
from typing import Final

from lb.telemetry.request_record import Record

SAMPLES_MAX: Final = 128
SEGMENTS_MAX: Final = 8
PATH_BYTES_MAX: Final = 200
# A number, a hash or UUID, or another long token, if it has a digit. Names such as `v2` remain.
_IDENTIFIER: Final = re.compile(rb"[\d.,_-]+|\d+\.\w+|[\da-fA-F-]{8,}|.{16,}")
_DIGIT: Final = re.compile(rb"\d")
# Identifiers that `path_pattern` keeps: a random token such as `aB3xK9`, and the number in `order-17`.
_SHORT_IDENTIFIER: Final = re.compile(
    r"(?<=/)(?=[\w-]*(?:[a-z][A-Z]|\d[a-zA-Z]))[\w-]{5,}(?=/|\Z)|(?<!/v)\d+"
)


class TimeSample:
    """
    A systematic sample of requests, each with the seconds of request time that it represents.

    A request that is longer than the sampling step represents only itself. The step doubles
    whenever the sample is full.
    """

    __slots__ = ("_skipped_s", "_step_s", "items")

    def __init__(self, step_s: float) -> None:
        self.items: list[tuple[Record, float]] = []
        self._step_s = step_s
        self._skipped_s = 0.0

    def add(self, record: Record, weight_s: float) -> None:
        """Offer a request that represents `weight_s` seconds."""
        if weight_s < self._step_s:
            self._skipped_s += weight_s
            if self._skipped_s < self._step_s:
                return
            self._skipped_s -= self._step_s
            weight_s = self._step_s
        self.items.append((record, weight_s))
        if len(self.items) >= SAMPLES_MAX:
            items, self.items = self.items, []
            self._step_s *= 2
            for each, weight in items:
                self.add(each, weight)


def path_pattern(target: bytes) -> str:
    """Return a request target without its query and parameters, and with `*` for each identifier."""
    segments = target[:PATH_BYTES_MAX].partition(b"?")[0].split(b"/")
    names = [each.partition(b";")[0] for each in segments[: SEGMENTS_MAX + 1]]
    names = [b"*" if _DIGIT.search(name) and _IDENTIFIER.fullmatch(name) else name for name in names]
    if len(segments) > len(names):
        names.append(b"*")
    return b"/".join(names).decode("ascii", "backslashreplace")


def page_pattern(target: bytes) -> str:
    """Like `path_pattern`, but with `*` for anything that may be an identifier. It is not for display."""
    return _SHORT_IDENTIFIER.sub("*", path_pattern(target))


def time_by_path(samples: Iterable[tuple[Record, float]]) -> dict[tuple[str, str], tuple[float, float]]:
    """Return the estimated seconds and number of requests, by route and path pattern."""
    totals: dict[tuple[str, str], tuple[float, float]] = {}
    for record, weight_s in samples:
        key = record.route_name, path_pattern(record.target)
        seconds, requests = totals.get(key, (0.0, 0.0))
        totals[key] = seconds + weight_s, requests + weight_s / record.seconds
    return totals
