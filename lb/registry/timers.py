"""
The leader's expiry timers for leases, locks and rollouts.

Renewals are not written to the log, so only the leader knows about them. A new leader therefore
restarts every timer with its full duration plus a margin. A TTL is a lower bound: a leader change
can lengthen it but never shorten it. A timer starts when its item is first seen here, which is
after the item was applied.

When a timer fires, the leader only proposes an expiry command. The state machine decides whether it
takes effect, based on the term and on the exact lease, lock or stage that it names. Once an expiry
is proposed, the item cannot be renewed here, because it may already have expired.

The caller must:

- Call `watch` when the first entry of its own term is applied, not when it is elected. Until then,
  the log may still contain an expiry that the previous leader proposed.
- Acknowledge a renewal only after a majority has subsequently confirmed a leader, and `still_leads`
  shows that it is this member in the same term. Otherwise a new leader, unaware of the renewal, may
  have expired the item.
- Call `extend` after a stall, during which clients could not renew.

`now` is the process's monotonic time and `at` is wall-clock time, both in seconds. Temporary
overrides use a separate timer in `intents`, because they cannot be renewed and so need no restart.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Generic, TypeVar

from lb.registry.commands import Command, Due, ExpireLeases
from lb.registry.locks import EndLocks
from lb.registry.rollouts import VOTE_SECONDS_MAX, ExpireRollout
from lb.registry.state import Registry
from lb.registry.values import By, Stage

LOOK_SECONDS = 0.5  # Interval between scans for registry changes while nothing is due.
GATHER_SECONDS = 1.0  # Leases that expire within this time of the first share one command.
WITNESS_TTLS = 3  # TTLs for which other leases must be renewed before a suspect may expire.
# A waiter that is granted a lock must renew it within this time, so that a dead waiter does not
# delay the next one for long.
CLAIM_SECONDS = 5.0
# Grace period in seconds. The instance that received a lock request normally ends its wait; the
# leader does so only if that instance has exited.
WAIT_SLACK = 5.0
# Leases per command. Those of one upstream are never split, because the mass-expiry guard needs to
# see them together.
DUE_MAX = 10_000
ENDS_MAX = 1_000  # Locks per command.

Part = TypeVar("Part", bound=tuple[object, ...])
Timed = Iterable[tuple[Part, float, float]]  # (item, seconds after a renewal, initial seconds)
Held = tuple[str, str, int]  # (lock name, request, fencing token or 0 while waiting)


class Clock(Generic[Part]):
    """The deadlines of one kind of item. Expiry is delayed by `gather` seconds for batching."""

    def __init__(self, gather: float = 0.0) -> None:
        self.ends: dict[Part, float] = {}
        self.claimed: dict[Part, float] = {}  # When each item's expiry was first proposed.
        self._first = math.inf  # A lower bound on the earliest deadline.
        self._gather = gather

    def begin(self, parts: Timed[Part], now: float, extra: float) -> None:
        """Restart all timers with their full duration plus `extra` seconds."""
        self.claimed = {}
        self.ends = {part: now + whole + extra for part, whole, _ in parts}
        self._first = min(self.ends.values(), default=math.inf)

    def extend(self, parts: Timed[Part], now: float) -> None:
        """Restart all timers, except for items whose expiry has been proposed."""
        self.ends |= {part: now + whole for part, whole, _ in parts if part not in self.claimed}

    def follow(self, parts: Timed[Part], now: float) -> set[Part]:
        """Track exactly the given items, keeping existing deadlines. Return the new items."""
        before = self.ends
        self.ends = {part: before.get(part, now + first) for part, _, first in parts}
        self.claimed = {part: at for part, at in self.claimed.items() if part in self.ends}
        self._first = min(self.ends.values(), default=math.inf)
        return self.ends.keys() - before.keys()

    def renew(self, part: Part, whole: float, now: float) -> bool:
        """Restart one timer with `whole` seconds. Return False if its expiry has been proposed."""
        if part in self.claimed:
            return False
        self.ends[part] = now + whole
        return True

    def is_due(self, now: float) -> bool:
        """Whether an item may have expired. It may also have been renewed since the last scan."""
        return self._first + self._gather <= now

    def due(self, now: float) -> list[Part]:
        """Return the expired items."""
        return [part for part, end in self.ends.items() if end <= now] if self.is_due(now) else []

    def claim(self, parts: Iterable[Part], now: float) -> None:
        """Mark the items' expiry as proposed, which prevents further renewals."""
        for part in parts:
            self.claimed.setdefault(part, now)


class LeaderClocks:
    """All expiry timers of a leader. `term` is the term they run in, or 0 while stopped."""

    def __init__(self) -> None:
        self.term = 0
        self._registry = Registry("")
        self._look_at = 0.0
        self._leases: Clock[Due] = Clock(GATHER_SECONDS)
        self._locks: Clock[Held] = Clock()
        self._rollouts: Clock[tuple[int, Stage]] = Clock()
        # By upstream: the start and end of the latest period of uninterrupted lease renewals.
        self._renewed: dict[str, tuple[float, float]] = {}

    @property
    def are_busy(self) -> bool:
        """Whether any timer is running."""
        return self.term != 0 and bool(self._leases.ends or self._locks.ends or self._rollouts.ends)

    def watch(self, leading: int, registry: Registry, now: float, extra: float) -> None:
        """
        Start or stop the timers when leadership changes.

        `leading` is the term in which this member is leader, or 0. `extra` is the margin, in
        seconds, that is added to every timer.
        """
        if leading == self.term:
            return
        self.term, self._registry, self._renewed = leading, registry, {}
        seen = registry if leading else Registry("")
        self._leases.begin(_leases(seen), now, extra)
        self._locks.begin(_locks(seen), now, extra)
        self._rollouts.begin(_rollouts(seen), now, extra)

    def extend(self, now: float) -> None:
        """Restart all timers after a stall, during which clients could not renew."""
        self._renewed = {}
        self._leases.extend(_leases(self._registry), now)
        self._locks.extend(_locks(self._registry), now)
        self._rollouts.extend(_rollouts(self._registry), now)

    def still_leads(self, term: int, leading: int) -> bool:
        """Whether this member still leads in `term`, the term of a renewal. See `watch`."""
        return term == leading != 0

    def follow(self, registry: Registry, now: float) -> None:
        """Synchronise the timers with the registry, starting timers for new items."""
        before, self._registry, self._look_at = self._registry, registry, now + LOOK_SECONDS
        if registry.granted != before.granted or self._leases.is_due(now):
            for upstream, key, _ in self._leases.follow(_leases(registry), now):
                # Repeated registration counts as renewal.
                self._note_renewal(upstream, registry.upstreams[upstream].backends[key].ttl, now)
        if registry.locks is not before.locks or self._locks.is_due(now):
            self._locks.follow(_locks(registry), now)
        if registry.rollouts is not before.rollouts:
            self._rollouts.follow(_rollouts(registry), now)

    # --- Renewals -----------------------------------------------------------------------------

    def renew_lease(self, registry: Registry, upstream: str, key: str, now: float) -> bool:
        """Renew a lease locally. Return False if only a `RenewLease` command can decide."""
        known = registry.upstreams.get(upstream)
        entry = known and known.backends.get(key)
        if not self.term or not entry or not entry.ttl or entry.suspect:
            return False
        if not self._leases.renew((upstream, key, entry.lease), entry.ttl, now):
            return False
        self._note_renewal(upstream, entry.ttl, now)
        return True

    def renew_lock(self, registry: Registry, name: str, token: int, now: float) -> bool:
        """
        Renew a lock for its full TTL. Return False if it has expired or is about to.

        Call this twice: first so that the lock does not expire in the meantime, and again after a
        majority has confirmed our leadership. Other members may have learned before us that the
        lock was acquired or released.
        """
        lock = registry.locks.get(name)
        if not self.term or lock is None or lock.token != token:
            return False
        return self._locks.renew((name, lock.holder.request, token), lock.holder.ttl, now)

    def _note_renewal(self, upstream: str, ttl: float | None, now: float) -> None:
        since, until = self._renewed.get(upstream, (now, now))
        self._renewed[upstream] = (since if now <= until + (ttl or 0.0) else now, now)

    # --- Expiry commands ----------------------------------------------------------------------

    def is_due(self, registry: Registry, now: float) -> bool:
        """Periodically synchronise with the registry, and return whether an expiry may be due."""
        clocks = (self._leases, self._locks, self._rollouts)
        if now >= self._look_at or any(clock.is_due(now) for clock in clocks):
            self.follow(registry, now)
        return self.term != 0 and any(clock.is_due(now) for clock in clocks)

    def ends(self, registry: Registry, now: float, own: str, at: float) -> Iterator[Command]:
        """
        Yield the expiry commands that are due. `own` is this member's name.

        The commands are valid only in the current term and must never be forwarded.
        """
        if self.is_due(registry, now):
            for propose in (self.end_leases, self.end_locks, self.end_rollout):
                if command := propose(now, own, at):
                    yield command

    def end_leases(self, now: float, own: str, at: float) -> ExpireLeases | None:
        """Return the command that expires the leases found by `is_due`, or None."""
        due = sorted(self._leases.due(now))
        if not due:
            return None
        last = due[:DUE_MAX][-1][0]
        due = [each for each in due if each[0] <= last]
        self._leases.claim(due, now)
        witnessed = []
        for part in due:
            upstream, key, _ = part
            ttl = self._registry.upstreams[upstream].backends[key].ttl or 0.0
            since, until = self._renewed.get(upstream, (now, now))
            if until - max(since, self._leases.claimed[part]) >= WITNESS_TTLS * ttl:
                witnessed.append((upstream, key))
            self._leases.ends[part] = now + ttl  # If the guard retains it, try again then.
        by = By(member=own, source="lease")
        return ExpireLeases(
            by=by, at=at, term=self.term, due=tuple(due), witnessed=tuple(witnessed)
        )

    def end_locks(self, now: float, own: str, at: float) -> EndLocks | None:
        """Return the command that ends expired locks and lock waits, or None."""
        due = self._locks.due(now)[:ENDS_MAX]
        self._locks.claim(due, now)
        ends = tuple((name, request) for name, request, _ in due)
        by = By(member=own, source="lease")
        return EndLocks(by=by, at=at, term=self.term, ends=ends) if ends else None

    def end_rollout(self, now: float, own: str, at: float) -> ExpireRollout | None:
        """Return the command that ends a rollout that has timed out, or None."""
        by = By(member=own, source="rollout")
        for id_, stage in self._rollouts.due(now):
            return ExpireRollout(by=by, at=at, term=self.term, rollout=id_, stage=stage)
        return None


def _leases(registry: Registry) -> Timed[Due]:
    for name, upstream in registry.upstreams.items():
        for key, entry in upstream.backends.items():
            if entry.ttl is not None:
                yield (name, key, entry.lease), entry.ttl, entry.ttl


def _locks(registry: Registry) -> Timed[Held]:
    for name, lock in registry.locks.items():
        holder = lock.holder
        first = min(holder.ttl, CLAIM_SECONDS) if holder.wait else holder.ttl
        yield (name, holder.request, lock.token), holder.ttl, first
        for each in lock.waiting:
            yield (name, each.request, 0), each.wait + WAIT_SLACK, each.wait + WAIT_SLACK


def _rollouts(registry: Registry) -> Timed[tuple[int, Stage]]:
    for rollout in (registry.voting, registry.in_force):
        if rollout is not None and rollout.stage is not Stage.IN_FORCE:
            whole = rollout.confirm_within if rollout.is_active else VOTE_SECONDS_MAX
            yield (rollout.id, rollout.stage), whole, whole
