"""Log messages about leader changes and prolonged absence of a leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from lb.raft.messages import NOBODY

log = logging.getLogger(__name__)

LEADERLESS_S = 5.0  # Longer than any normal election; a warning is logged after this time.


class LeaderLog:
    """
    Logs leader changes and counts them in `changes`.

    Args:
        who: Returns the message for a leader's ID. An empty result, for an instance that is
            standalone or has not joined yet, is not logged.
        takes_part: Returns whether this instance is participating and so expects a leader.
    """

    def __init__(self, who: Callable[[int], str], takes_part: Callable[[], bool]) -> None:
        self.changes = 0
        self._who = who
        self._takes_part = takes_part
        self._loop = asyncio.get_running_loop()

    def entered(self, leader: int) -> None:
        """Log the leader, or start waiting for one, when this instance begins to participate."""
        if leader == NOBODY:
            self._await_leader()
        else:
            self._name(leader)

    def changed(self, before: int, leader: int) -> None:
        """Handle a change of leader. Either ID may be `NOBODY`."""
        if leader == NOBODY != before:
            self._await_leader()
        elif leader not in (before, NOBODY):
            self.changes += 1
            self._loop.call_soon(self._name, leader)

    def _name(self, leader: int) -> None:
        if who := self._who(leader):
            log.info("%s", who)

    def _await_leader(self) -> None:
        self._loop.call_later(LEADERLESS_S, self._miss, self.changes)

    def _miss(self, changes: int) -> None:
        if not self._takes_part() or self.changes != changes:
            return
        log.warning(
            "the cluster has had no leader for %d s: changes are rejected, but traffic is still "
            "being served; run `lb cluster status` to see which members are unreachable",
            LEADERLESS_S,
        )
