"""
Sizing of receive flow-control windows (RFC 9113 5.2).

A peer can send one window per round trip, so the window limits throughput on a high-latency link. A
window that gets used up therefore grows to the bandwidth-delay product. The total growth beyond the
initial windows is limited across all connections of a worker.
"""

from __future__ import annotations

from typing import Final

INITIAL_WINDOW: Final = 64 * 1024  # initial size, per stream and per client connection
STREAM_WINDOW_MAX: Final = 8 * 1024 * 1024
# Window bytes that one worker may grant beyond the initial windows.
WINDOW_BUDGET_BYTES: Final = 64 * 1024 * 1024
GRANT_DIVISOR: Final = 8  # One grant takes at most the remaining budget divided by this number.
# Window size in bytes for nearby peers, and until the round-trip time is known.
NEAR_WINDOW: Final = 1024 * 1024
TARGET_RATE: Final = 400 * 1024 * 1024  # target throughput of one stream, in bytes per second


class WindowBudget:
    """A worker's remaining budget for window growth, in bytes."""

    __slots__ = ("remaining",)

    def __init__(self) -> None:
        self.remaining = WINDOW_BUDGET_BYTES

    def reserve(self, size: int) -> int:
        """Reserve up to `size` bytes and return the amount granted, which may be 0."""
        size = min(size, self.remaining // GRANT_DIVISOR)
        if size < INITIAL_WINDOW:
            return 0
        self.remaining -= size
        return size


WORKER_BUDGET: Final = WindowBudget()  # Each worker is a separate process.


def window_for_rtt(rtt_s: float) -> int:
    """Return the window size, in bytes, for a round-trip time of `rtt_s`."""
    return max(NEAR_WINDOW, min(int(rtt_s * TARGET_RATE), STREAM_WINDOW_MAX))
