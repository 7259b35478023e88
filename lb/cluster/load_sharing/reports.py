"""The load report that members send to each other. docs/design/formats.md specifies its bytes."""

import struct
from collections.abc import Mapping
from hashlib import blake2b
from itertools import starmap
from math import isfinite
from typing import Final, NamedTuple

from lb.errors import AccordError

UPSTREAMS_MAX: Final = 64
ENDPOINTS_MAX: Final = 500  # This is the total of all upstreams in a report.
COUNT_MAX: Final = 0xFFFF

_TIMES: Final = struct.Struct("<dd")
_ENTRY: Final = struct.Struct("<QH")  # An ID, with an upstream's number of entries or an endpoint's count.
REPORT_BYTES_MAX: Final = _TIMES.size + (UPSTREAMS_MAX + ENDPOINTS_MAX) * _ENTRY.size

Counts = Mapping[int, int]  # The requests in flight by endpoint ID. An idle endpoint is left out.


class MalformedReportError(AccordError):
    """A load report cannot be decoded."""


class LoadReport(NamedTuple):
    """
    A member's requests in flight. It replaces that member's previous report.

    Attributes:
        sent_at: The sender's monotonic time in seconds, which the receiver only echoes.
        echo: The last `sent_at` that the sender got from the receiver, plus the time since it arrived, or 0.
            The receiver's clock is ahead of this by one round trip, as in RFC 3550, section 6.4.1.
        upstreams: The counts of each upstream for which the sender has traffic, by upstream ID.
    """

    sent_at: float
    echo: float
    upstreams: Mapping[int, Counts]


def id_of(name: str) -> int:
    """
    Return the ID that stands for a name in reports.

    A token chooses its host names, so it must be infeasible to find one with another upstream's ID.
    """
    return int.from_bytes(blake2b(name.encode(), digest_size=8).digest(), "little")


def encode_upstreams(upstreams: Mapping[int, Counts]) -> bytes:
    """Encode the part of a report that is the same for every receiver."""
    entries = []
    for upstream, counts in upstreams.items():
        entries.append((upstream, len(counts)))
        entries += counts.items()
    return b"".join(starmap(_ENTRY.pack, entries))


def encode_report(sent_at: float, echo: float, upstreams: bytes) -> bytes:
    """Encode a report, given the result of `encode_upstreams`."""
    return _TIMES.pack(sent_at, echo) + upstreams


def decode_report(data: bytes) -> LoadReport:
    """Decode a report, or raise MalformedReportError."""
    if not _TIMES.size <= len(data) <= REPORT_BYTES_MAX or (len(data) - _TIMES.size) % _ENTRY.size:
        raise MalformedReportError(f"its length of {len(data)} bytes is invalid")
    sent_at, echo = _TIMES.unpack_from(data)
    if not (isfinite(sent_at) and isfinite(echo)):
        raise MalformedReportError("its times are not numbers")
    entries = list(_ENTRY.iter_unpack(data[_TIMES.size :]))
    upstreams, start = {}, 0
    while start < len(entries):
        upstream, length = entries[start]
        end = start + 1 + length
        if end > len(entries):
            raise MalformedReportError("it is truncated")
        upstreams[upstream] = dict(entries[start + 1 : end])
        start = end
    return LoadReport(sent_at, echo, upstreams)
