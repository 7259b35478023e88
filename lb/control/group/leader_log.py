"""What the log says of who leads the group, and that nobody does for long."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from lb.raft.messages import NOBODY

log = logging.getLogger(__name__)

LEADERLESS_S = 5.0  # No election takes as long; from then on the log tells of it.


class LeaderLog:
    """
    `changes` counts them. `who` says who leads, and in which term; nothing if nobody else is meant,
    or we only look on so far. `takes_part`: whether we should have one.
    """

    def __init__(self, who: Callable[[int], str], takes_part: Callable[[], bool]) -> None:
        self.changes = 0
        self._who = who
        self._takes_part = takes_part
        self._loop = asyncio.get_running_loop()

    def entered(self, leader: int) -> None:
        """We take part from now on."""
        if leader == NOBODY:
            self._await_leader()
        else:
            self._name(leader)

    def changed(self, before: int, leader: int) -> None:
        """Another leads, or nobody."""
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
