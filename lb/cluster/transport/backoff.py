"""How long to wait before repeating work that costs the other instances CPU time. This module does no I/O."""

from typing import Final

RETRY_S_PER_PEER: Final = 0.15


def longest_retry_delay(peers: int, at_least_s: float) -> float:
    """
    Return the seconds to which the delay between attempts grows, if an instance tries `peers` others.

    All instances may be retrying at once. The delay grows with their number, so that each of them
    gets at most about seven attempts a second, however large the cluster is.
    """
    return max(at_least_s, RETRY_S_PER_PEER * peers)
