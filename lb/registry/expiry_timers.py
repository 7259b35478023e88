"""
The leader's expiry timers for leases, locks and rollouts.

Renewals are not written to the log, so only the leader knows about them. A new leader therefore
restarts every timer with its full duration plus a margin. A TTL is a lower bound: a leader change
can lengthen it but never shorten it. A timer starts when its item is first seen here, which is
after the item was applied.

When a timer fires, the leader only proposes an expiry command. The state machine decides whether it
takes effect, based on the term and on the exact lease, lock or state that it names. Once an expiry
is proposed, the item cannot be renewed here, because it may already have expired.

The caller must:

- Call `update_term` when the first entry of its own term is applied, not when it is elected. Until
  then, the log may still contain an expiry that the previous leader proposed.
- Acknowledge a renewal only after a majority has subsequently confirmed a leader, and `is_leader_in`
  shows that it is this member in the same term. Otherwise a new leader, unaware of the renewal, may
  have expired the item.
- Call `extend_after_stall` after a stall, during which clients could not renew.

`now` is the process's monotonic time and `at` is wall-clock time, both in seconds. Temporary
overrides use a separate timer in `timed_changes`, because they cannot be renewed and so need no restart.
"""

import math
from collections.abc import Iterable, Iterator

from lb.registry.commands import Command, DueLease, ExpireLeases
from lb.registry.locks import EndLocks
from lb.registry.rollouts import VOTE_TIMEOUT_S, ExpireRollout
from lb.registry.state import Registry
from lb.registry.values import Actor, RolloutState

SCAN_INTERVAL_S = 0.5  # Interval between scans for registry changes while nothing is due.
BATCH_WINDOW_S = 1.0  # Leases that expire within this time of the first share one command.
WITNESS_TTLS = 3  # TTLs for which other leases must be renewed before a suspect may expire.
# A waiter that is granted a lock must renew it within this time, so that a dead waiter does not
# delay the next one for long.
FIRST_RENEWAL_S = 5.0
# Grace period in seconds. The instance that received a lock request normally ends its wait; the
# leader does so only if that instance has exited.
WAIT_GRACE_S = 5.0
# Leases per command. Those of one upstream are never split, because the mass-expiry guard needs to
# see them together.
DUE_MAX = 10_000
ROLLBACK_RETRY_S = 10.0  # Between the attempts to roll back an unconfirmed rollout.
LOCK_EXPIRIES_MAX = 1_000  # Locks per command.

# (item, seconds after a renewal, initial seconds)
type TimedItems[ItemT] = Iterable[tuple[ItemT, float, float]]
LockTimerKey = tuple[str, str, int]  # (lock name, request, fencing token or 0 while waiting)


class TimerSet[ItemT: tuple[object, ...]]:
    """The deadlines of one kind of item. Expiry is delayed by `batch_window` seconds for batching."""

    def __init__(self, batch_window: float = 0.0) -> None:
        self.deadlines: dict[ItemT, float] = {}
        self.proposed: dict[ItemT, float] = {}  # When each item's expiry was first proposed.
        self._earliest = math.inf  # A lower bound on the earliest deadline.
        self._batch_window = batch_window

    def restart_all(self, items: TimedItems[ItemT], now: float, extra: float) -> None:
        """Restart all timers with their full duration plus `extra` seconds."""
        self.proposed = {}
        self.deadlines = {item: now + duration + extra for item, duration, _ in items}
        self._earliest = min(self.deadlines.values(), default=math.inf)

    def extend_all(self, items: TimedItems[ItemT], now: float, seconds: float) -> None:
        """Add `seconds` to each timer, up to its full duration, unless its expiry has been proposed."""
        for item, duration, _ in items:
            if item in self.deadlines and item not in self.proposed:
                deadline = self.deadlines[item]
                self.deadlines[item] = max(deadline, min(deadline + seconds, now + duration))

    def sync_items(self, items: TimedItems[ItemT], now: float) -> set[ItemT]:
        """Track exactly the given items, keeping existing deadlines. Return the new items."""
        before = self.deadlines
        self.deadlines = {item: before.get(item, now + initial) for item, _, initial in items}
        self.proposed = {item: at for item, at in self.proposed.items() if item in self.deadlines}
        self._earliest = min(self.deadlines.values(), default=math.inf)
        return self.deadlines.keys() - before.keys()

    def renew(self, item: ItemT, duration: float, now: float) -> bool:
        """
        Restart one timer with `duration` seconds. Return False if its expiry has been proposed.
        """
        if item in self.proposed:
            return False
        self.deadlines[item] = now + duration
        return True

    def has_due_timer(self, now: float) -> bool:
        """Whether an item may have expired. It may also have been renewed since the last scan."""
        return self._earliest + self._batch_window <= now

    def expired_items(self, now: float) -> list[ItemT]:
        """Return the expired items."""
        return [item for item, end in self.deadlines.items() if end <= now] if self.has_due_timer(now) else []

    def mark_expiry_proposed(self, items: Iterable[ItemT], now: float) -> None:
        """Mark the items' expiry as proposed, which prevents further renewals."""
        for item in items:
            self.proposed.setdefault(item, now)


class LeaderTimers:
    """All expiry timers of a leader. `term` is the term they run in, or 0 while stopped."""

    def __init__(self) -> None:
        self.term = 0
        self._registry = Registry("")
        self._next_scan = 0.0
        self._leases: TimerSet[DueLease] = TimerSet(BATCH_WINDOW_S)
        self._locks: TimerSet[LockTimerKey] = TimerSet()
        self._rollouts: TimerSet[tuple[int, RolloutState]] = TimerSet()
        # By upstream: the start and end of the latest period of uninterrupted lease renewals.
        self._renewed: dict[str, tuple[float, float]] = {}

    @property
    def has_timers(self) -> bool:
        """Whether any timer is running."""
        return self.term != 0 and bool(
            self._leases.deadlines or self._locks.deadlines or self._rollouts.deadlines
        )

    def update_term(self, leader_term: int, registry: Registry, now: float, extra: float) -> None:
        """
        Start or stop the timers when leadership changes.

        `leader_term` is the term in which this member is leader, or 0. `extra` is the margin, in
        seconds, that is added to every timer.
        """
        if leader_term == self.term:
            return
        # A follower never updates its copy, which would keep an old registry's memory in use.
        seen = registry if leader_term else Registry("")
        self.term, self._registry, self._renewed = leader_term, seen, {}
        self._leases.restart_all(_lease_timers(seen), now, extra)
        self._locks.restart_all(_lock_timers(seen), now, extra)
        self._rollouts.restart_all(_rollout_timers(seen), now, extra)

    def extend_after_stall(self, now: float, stall: float) -> None:
        """
        Extend all timers after a stall of `stall` seconds, during which clients could not renew.

        The stall does not count, and clients get as long again to retry. Restarting the timers instead
        would keep everything alive on a busy leader that stalls briefly once per TTL.
        """
        self._leases.extend_all(_lease_timers(self._registry), now, 2 * stall)
        self._locks.extend_all(_lock_timers(self._registry), now, 2 * stall)
        self._rollouts.extend_all(_rollout_timers(self._registry), now, 2 * stall)

    def is_leader_in(self, term: int, leader_term: int) -> bool:
        """Whether this member still leads in `term`, the term of a renewal. See `update_term`."""
        return term == leader_term != 0

    def sync_timers(self, registry: Registry, now: float) -> None:
        """Synchronise the timers with the registry, starting timers for new items."""
        before, self._registry, self._next_scan = self._registry, registry, now + SCAN_INTERVAL_S
        if registry.lease_generation != before.lease_generation or self._leases.has_due_timer(now):
            for upstream, key, _ in self._leases.sync_items(_lease_timers(registry), now):
                # Repeated registration counts as renewal.
                self._record_renewal(upstream, registry.upstreams[upstream].backends[key].ttl, now)
        if registry.locks is not before.locks or self._locks.has_due_timer(now):
            self._locks.sync_items(_lock_timers(registry), now)
        if registry.rollouts is not before.rollouts:
            self._rollouts.sync_items(_rollout_timers(registry), now)

    # --- Renewals -----------------------------------------------------------------------------

    def renew_lease(self, registry: Registry, upstream: str, key: str, now: float) -> bool:
        """Renew a lease locally. Return False if only a `RenewLease` command can decide."""
        known = registry.upstreams.get(upstream)
        entry = known and known.backends.get(key)
        if not self.term or not entry or not entry.ttl or entry.suspect:
            return False
        if not self._leases.renew((upstream, key, entry.lease), entry.ttl, now):
            return False
        self._record_renewal(upstream, entry.ttl, now)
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

    def _record_renewal(self, upstream: str, ttl: float | None, now: float) -> None:
        since, until = self._renewed.get(upstream, (now, now))
        self._renewed[upstream] = (since if now <= until + (ttl or 0.0) else now, now)

    # --- Expiry commands ----------------------------------------------------------------------

    def sync_and_check_expiry_due(self, registry: Registry, now: float) -> bool:
        """Periodically synchronise with the registry, and return whether an expiry may be due."""
        clocks = (self._leases, self._locks, self._rollouts)
        if now >= self._next_scan or any(clock.has_due_timer(now) for clock in clocks):
            self.sync_timers(registry, now)
        return self.term != 0 and any(clock.has_due_timer(now) for clock in clocks)

    def expiry_commands(self, registry: Registry, now: float, member: str, at: float) -> Iterator[Command]:
        """
        Yield the expiry commands that are due. `member` is this member's name.

        The commands are valid only in the current term and must never be forwarded.
        """
        if self.sync_and_check_expiry_due(registry, now):
            for propose in (self.lease_expiry_command, self.lock_expiry_command, self.rollout_expiry_command):
                if command := propose(now, member, at):
                    yield command

    def lease_expiry_command(self, now: float, member: str, at: float) -> ExpireLeases | None:
        """Return the command that expires the leases that are due, or None."""
        due = sorted(self._leases.expired_items(now))
        if not due:
            return None
        last = due[:DUE_MAX][-1][0]
        due = [each for each in due if each[0] <= last]
        self._leases.mark_expiry_proposed(due, now)
        witnessed = []
        for item in due:
            upstream, key, _ = item
            ttl = self._registry.upstreams[upstream].backends[key].ttl or 0.0
            since, until = self._renewed.get(upstream, (now, now))
            if until - max(since, self._leases.proposed[item]) >= WITNESS_TTLS * ttl:
                witnessed.append((upstream, key))
            self._leases.deadlines[item] = now + ttl  # If the guard retains it, try again then.
        by = Actor(member=member, source="lease")
        return ExpireLeases(by=by, at=at, term=self.term, due=tuple(due), witnessed=tuple(witnessed))

    def lock_expiry_command(self, now: float, member: str, at: float) -> EndLocks | None:
        """Return the command that ends expired locks and lock waits, or None."""
        due = self._locks.expired_items(now)[:LOCK_EXPIRIES_MAX]
        self._locks.mark_expiry_proposed(due, now)
        ends = tuple((name, request) for name, request, _ in due)
        by = Actor(member=member, source="lease")
        return EndLocks(by=by, at=at, term=self.term, requests=ends) if ends else None

    def postpone_rollout_expiry(self, command: ExpireRollout, now: float) -> None:
        """Yield this command again after `ROLLBACK_RETRY_S`, unless the rollout has left its state."""
        self._rollouts.renew((command.rollout, command.state), ROLLBACK_RETRY_S, now)

    def rollout_expiry_command(self, now: float, member: str, at: float) -> ExpireRollout | None:
        """Return the command that ends a rollout that has timed out, or None."""
        by = Actor(member=member, source="rollout")
        for id_, state in self._rollouts.expired_items(now):
            return ExpireRollout(by=by, at=at, term=self.term, rollout=id_, state=state)
        return None


def _lease_timers(registry: Registry) -> TimedItems[DueLease]:
    for name, upstream in registry.upstreams.items():
        for key, entry in upstream.backends.items():
            if entry.ttl is not None:
                yield (name, key, entry.lease), entry.ttl, entry.ttl


def _lock_timers(registry: Registry) -> TimedItems[LockTimerKey]:
    for name, lock in registry.locks.items():
        holder = lock.holder
        initial = min(holder.ttl, FIRST_RENEWAL_S) if holder.wait else holder.ttl
        yield (name, holder.request, lock.token), holder.ttl, initial
        for each in lock.waiting:
            yield (name, each.request, 0), each.wait + WAIT_GRACE_S, each.wait + WAIT_GRACE_S


def _rollout_timers(registry: Registry) -> TimedItems[tuple[int, RolloutState]]:
    for rollout in (registry.voting_rollout, registry.active_rollout):
        if rollout is not None and rollout.state is not RolloutState.ACTIVE:
            duration = rollout.confirm_within if rollout.is_active else VOTE_TIMEOUT_S
            yield (rollout.id, rollout.state), duration, duration
