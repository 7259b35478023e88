"""
The policy for a relayed connection whose backend has stopped sending.

A FIN does not show whether the backend has closed its socket, or still reads an upload. Only sending
data shows that, because a closed socket answers with a reset. A client that neither sends nor reads
could therefore hold its slot for nothing. Two rules prevent this:

- The idle timeout becomes short, unless the backend has turned out to accept data.
- A full listener may evict the connection if it transfers next to nothing.

This module does no I/O and reads no clock. Times are monotonic, in seconds.
"""

from math import inf
from typing import Final

# These are not Final, because tests patch them.
SILENT_TIMEOUT_S = 30.0  # The idle timeout once the client has received everything.
UNREAD_TIMEOUT_S = 60.0  # The idle timeout before that, which discards data.
SILENT_GRACE_S = 3.0  # The time without progress after which a full listener may evict a connection.
UNREAD_GRACE_S = 30.0  # The same while data waits. A slow reader acknowledges it in rare, large steps.

PROGRESS_BYTES_MIN: Final = 1024  # Less is no progress, so that a trickle does not prevent eviction.


def timeout_after_backend_close(*, is_uploading: bool, has_unread: bool) -> float:
    """
    Return the upper limit of the idle timeout, in seconds, once the backend has stopped sending.

    Args:
        is_uploading: The backend has taken data since then without a reset, and more may follow.
        has_unread: The client has not yet acknowledged all of the backend's data.
    """
    if is_uploading:
        return inf
    return UNREAD_TIMEOUT_S if has_unread else SILENT_TIMEOUT_S


class TransferProgress:
    """
    Follows whether a connection still transfers enough data to keep its slot on a full listener.

    Attributes:
        progress_at: The time at which another `PROGRESS_BYTES_MIN` had last been delivered.
        is_stalled: At the last update, the grace period since `progress_at` had ended.
    """

    __slots__ = ("_delivered", "is_stalled", "progress_at")

    def __init__(self, delivered: int, now: float) -> None:
        self._delivered = delivered
        self.progress_at = now
        self.is_stalled = False

    def update(self, delivered: int, waiting: int, now: float) -> None:
        """Record the total bytes that the peers have acknowledged, and the bytes `waiting` for that."""
        if delivered >= self._delivered + PROGRESS_BYTES_MIN:
            self._delivered, self.progress_at = delivered, now
        self.is_stalled = now >= self.progress_at + (UNREAD_GRACE_S if waiting else SILENT_GRACE_S)
