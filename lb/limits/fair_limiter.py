"""
Shares a limited resource, such as the slots for health checks, among owners (decision 125).

Work that has started is never interrupted, and an owner can make its work slow. Taking turns is
therefore not enough, and part of the resource must always be free. An owner gets more only while it
holds less than remains free (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory
packet switches", 1998). One busy owner thus gets a half, two get a third each, and so on, and an owner
that needs little does not wait at all.
"""

# Not compiled: it has coroutines.

import asyncio
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from contextvars import ContextVar
from enum import IntEnum
from itertools import accumulate
from operator import sub
from typing import Any, Final, NamedTuple

SLOW_WAIT_S: Final = 2.0  # An owner counts as held back once it has had waiters for this long.
REFUSAL_REPORTED_S: Final = 30.0  # It also counts as held back for this long after a refusal.
PAUSE_FACTOR: Final = 20  # See `release_paced`.
PAUSE_MAX_S: Final = 2.0


class Rank(IntEnum):
    """How much of a limiter's reserve an owner may use."""

    TOKEN = 0  # None: a token that must not be able to harm other sites.
    OPERATOR = 1  # Half: the config file, and the tokens that may change any site.
    CRITICAL = 2  # All: upstreams with `primary`, and the cluster's own calls.


class Owner(NamedTuple):
    """
    The party on whose behalf a resource is used.

    Attributes:
        name: What operators see, such as "token ci" or "upstream app".
        part: Divides the owner's share by the same rule, for example among a token's upstreams.
    """

    rank: Rank
    name: str
    part: str = ""


OPERATOR: Final = Owner(Rank.OPERATOR, "the operator")
# For whom the current task works. It is set for each token's admin API request, and for each DNS lookup.
CURRENT_OWNER: Final = ContextVar("current_owner", default=OPERATOR)

_Path = tuple[Any, ...]  # The first fields of an `Owner`: none, its rank, its rank and name, or all three.


class LimitReachedError(Exception):
    """An owner has used up its share of a limiter. The message names both."""


class FairLimiter:
    """
    A semaphore with a total, turns between owners and a reserve.

    Use it only on the event loop's thread, except for `used` and `held_back`.

    Args:
        name: The label in metrics. With spaces for underscores, it is the plural noun in messages.
        total: The units that all owners together may hold.
        reserve: The units that are kept from tokens; see `Rank`.
        token_max: The units that one token may hold, if that is less than its fair share.
        waiting_max: The waiters that one part of an owner may have, or 0 if the callers limit them.
        clock: Returns monotonic seconds.

    Attributes:
        denied: Owners that count as held back until they are removed from here.
    """

    def __init__(
        self,
        name: str,
        total: int,
        *,
        reserve: int = 0,
        token_max: int = 0,
        waiting_max: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name, self.total = name, total
        self.denied: Collection[Owner] = ()
        self._ceilings = total - reserve, total - reserve // 2, total  # For each rank and those below it.
        self._token_max = token_max or total
        self._waiting_max = waiting_max
        self._clock = clock
        self._used = [0] * len(Rank)
        self._held: dict[_Path, int] = {}
        self._turns: dict[_Path, OrderedDict[_Path, None]] = {}  # The longer paths that have waiters.
        self._waiters: dict[_Path, OrderedDict[asyncio.Future[None], int]] = {}  # With their costs.
        self._waiting_since: dict[Owner, float] = {}
        self._refused_at: dict[str, float] = {}

    @property
    def used(self) -> int:
        """The units that all owners hold."""
        return sum(self._used)

    def held_back(self) -> set[str]:
        """Return the names of the owners that have to wait, or that were recently refused."""
        now = self._clock()
        return {
            *(owner.name for owner in self.denied),
            *(owner.name for owner, at in self._waiting_since.copy().items() if now - at >= SLOW_WAIT_S),
            *(name for name, at in self._refused_at.copy().items() if now - at < REFUSAL_REPORTED_S),
        }

    def count_waiters(self, owner: Owner) -> int:
        """Return how many calls of `acquire` wait for an owner."""
        return len(self._waiters.get(owner, ()))

    def has_room(self, owner: Owner, cost: int = 1) -> bool:
        """Return whether an owner's share has room for `cost` more units."""
        return self._room(owner) >= cost

    def add(self, owner: Owner, cost: int = 1) -> None:
        """Count units for an owner, even beyond its share. A negative cost releases them."""
        self._used[owner.rank] += cost
        for path in (owner[:2], owner) if owner.part else (owner[:2],):
            if held := self._held.pop(path, 0) + cost:
                self._held[path] = held
        while self._waiters and cost < 0 and (admitted := self._next_in_turn(())):
            self._wake(admitted)

    def take(self, owner: Owner, cost: int = 1) -> None:
        """Take units without waiting, or raise `LimitReachedError`. A cost below 1 is never refused."""
        if cost > 0 and not self.has_room(owner, cost):
            raise self.refuse(owner)
        self.add(owner, cost)

    def release(self, owner: Owner, cost: int = 1) -> None:
        """Give units back, and pass them on to the waiters whose turn it is."""
        self.add(owner, -cost)

    def release_paced(self, owner: Owner, cost: int = 1) -> None:
        """
        Give units back after a pause that grows with the time until the event loop's next iteration.

        The loop is itself a shared resource, which work that never waits would use up. The pause slows
        such work down when the loop is busy, and makes no difference to an owner with units to spare.
        """
        loop, start = asyncio.get_running_loop(), self._clock()

        def pause() -> None:
            loop.call_later(
                min(PAUSE_FACTOR * (self._clock() - start), PAUSE_MAX_S), self.release, owner, cost
            )

        loop.call_soon(pause)

    def refuse(self, owner: Owner) -> LimitReachedError:
        """Record that an owner was refused, and return the error for it."""
        now, recent = self._clock(), self._refused_at.items()
        self._refused_at = {name: at for name, at in recent if now - at < REFUSAL_REPORTED_S}
        self._refused_at[owner.name] = now
        limit = f"{self.total:,} {self.name.replace('_', ' ')}"
        if owner.rank is Rank.TOKEN and self._token_max < self.total:
            limit += f" (at most {self._token_max:,} for one token)"
        return LimitReachedError(f"{owner.name} has used up its share of the limit of {limit}")

    async def acquire(self, owner: Owner, cost: int = 1) -> None:
        """Wait for the owner's turn and take units. Raise `LimitReachedError` beyond `waiting_max`."""
        if owner not in self._waiters and self._room(owner) >= cost:
            self.add(owner, cost)
            return
        if 0 < self._waiting_max <= self.count_waiters(owner):
            raise self.refuse(owner)
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if owner not in self._waiters:
            self._waiters[owner], self._waiting_since[owner] = OrderedDict(), self._clock()
            for depth in range(len(owner)):
                self._turns.setdefault(owner[:depth], OrderedDict()).setdefault(owner[: depth + 1])
        self._waiters[owner][turn] = cost
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # The turn came just before the cancellation.
                self.release(owner, cost)
            elif turn in self._waiters.get(owner, ()):
                self._remove_waiter(owner, turn)
            raise

    @asynccontextmanager
    async def slot(self, owner: Owner, *, paced: bool = False) -> AsyncIterator[None]:
        """Hold one unit during the block. If it is `paced`, end with `release_paced`."""
        await self.acquire(owner)
        try:
            yield
        finally:
            (self.release_paced if paced else self.release)(owner)

    def _room(self, path: _Path) -> int:
        """Return the largest cost that a rank, an owner or a part of an owner may add."""
        rank = path[0]
        free = [*map(sub, self._ceilings, accumulate(self._used))]
        share = min(*free[rank:], self._token_max if rank is Rank.TOKEN else self.total)
        return share - self._held.get(path[:2], 0) - (self._held.get(path, 0) if len(path) > 2 else 0)

    def _next_in_turn(self, path: _Path) -> Owner | None:
        """Return the first owner below `path` that has room for its oldest waiter."""
        if waiters := self._waiters.get(path):
            return Owner(*path) if self._room(path) >= next(iter(waiters.values())) else None
        for longer in self._turns.get(path, ()):
            if self._room(longer) > 0 and (found := self._next_in_turn(longer)):
                return found
        return None

    def _wake(self, owner: Owner) -> None:
        turn, cost = next(iter(self._waiters[owner].items()))
        for depth in range(len(owner)):
            self._turns[owner[:depth]].move_to_end(owner[: depth + 1])
        self._remove_waiter(owner, turn)
        if not turn.cancelled():
            self.add(owner, cost)
            turn.set_result(None)

    def _remove_waiter(self, owner: Owner, turn: asyncio.Future[None]) -> None:
        del self._waiters[owner][turn]
        if self._waiters[owner]:
            return
        del self._waiters[owner], self._waiting_since[owner]
        for depth in reversed(range(len(owner))):
            del self._turns[owner[:depth]][owner[: depth + 1]]
            if self._turns[owner[:depth]]:
                break
            del self._turns[owner[:depth]]
