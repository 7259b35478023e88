"""
Sizing of receive flow-control windows (RFC 9113 5.2).

A peer can send one window per round trip, so the window limits throughput on a high-latency link. A
window that gets used up therefore grows to the bandwidth-delay product. The total growth beyond the
initial windows is limited across all connections of a worker.
"""

from __future__ import annotations

from typing import Final

FIRST_WINDOW: Final = 64 * 1024  # initial size, per stream and per client connection
STREAM_WINDOW_MAX: Final = 8 * 1024 * 1024
PROMISED_BYTES_MAX: Final = 64 * 1024 * 1024  # per worker, beyond the initial windows
SHARES: Final = 8  # One grant takes at most 1/SHARES of the remainder, leaving some for others.
NEAR_WINDOW: Final = 1024 * 1024  # for nearby peers, and until the round-trip time is known
RATE: Final = 400 * 1024 * 1024  # target throughput of one stream, in bytes per second


class Promises:
    """A worker's remaining budget for window growth, in bytes."""

    __slots__ = ("left",)

    def __init__(self) -> None:
        self.left = PROMISED_BYTES_MAX

    def take(self, octets: int) -> int:
        """Reserve up to `octets` bytes and return the amount granted, which may be 0."""
        octets = min(octets, self.left // SHARES)
        if octets < FIRST_WINDOW:
            return 0
        self.left -= octets
        return octets


OF_THIS_WORKER: Final = Promises()  # Each worker is a separate process.


def window_for(seconds: float) -> int:
    """Return the window size, in bytes, for a round-trip time of `seconds`."""
    return max(NEAR_WINDOW, min(int(seconds * RATE), STREAM_WINDOW_MAX))
