"""Log messages about leader changes and prolonged absence of a leader."""

import asyncio
import logging
from collections.abc import Callable

from lb.raft.messages import NO_MEMBER

log = logging.getLogger(__name__)

LEADERLESS_S = 5.0  # Longer than any normal election; a warning is logged after this time.


class LeaderChangeLogger:
    """
    Logs leader changes and counts them in `changes`.

    Args:
        describe: Returns the message for a leader's ID. An empty result, for an instance that is
            standalone or has not joined yet, is not logged.
        is_participating: Returns whether this instance is participating and so expects a leader.
    """

    def __init__(self, describe: Callable[[int], str], is_participating: Callable[[], bool]) -> None:
        self.changes = 0
        self._describe = describe
        self._is_participating = is_participating
        self._loop = asyncio.get_running_loop()

    def on_replica_started(self, leader: int) -> None:
        """Log the leader, or start waiting for one, when this instance begins to participate."""
        if leader == NO_MEMBER:
            self._start_leaderless_timer()
        else:
            self._log_leader(leader)

    def on_leader_change(self, before: int, leader: int) -> None:
        """Handle a change of leader. Either ID may be `NO_MEMBER`."""
        if leader == NO_MEMBER != before:
            self._start_leaderless_timer()
        elif leader not in (before, NO_MEMBER):
            self.changes += 1
            self._loop.call_soon(self._log_leader, leader)

    def _log_leader(self, leader: int) -> None:
        if message := self._describe(leader):
            log.info("%s", message)

    def _start_leaderless_timer(self) -> None:
        self._loop.call_later(LEADERLESS_S, self._warn_if_leaderless, self.changes)

    def _warn_if_leaderless(self, changes: int) -> None:
        if not self._is_participating() or self.changes != changes:
            return
        log.warning(
            "the cluster has had no leader for %d s: changes are rejected, but traffic is still "
            "being served; run `lb cluster status` to see which members are unreachable",
            LEADERLESS_S,
        )
