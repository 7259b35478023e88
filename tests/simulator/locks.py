"""
Simulation of locks, with holders that wait, become isolated or die, and with clock drift.

Every clock runs at its own rate, up to 5% off. The invariants, by the names under which they catch
mutants:

- `locks last`: a lock gets no new holder while the old one may still consider it held. That is 90%
  of a TTL, on the holder's clock, from its last successful request.
- `a lost lock stays lost`: a fencing token that had expired at the time of the request is not
  renewed.
- `liveness`: at the end, all locks are free and there are no waiters.

In one run in three, members are upgraded one by one to a hypothetical next version that introduces
locks. This adds the invariant:

- `members know what they apply`: the log contains no command that a member cannot decode.

`plan.LOCK_SEEDS` determines which runs have locks.
"""

import random
from typing import TYPE_CHECKING

from harness.next_version import NEXT
from lb.cluster.log import feature_level
from lb.raft.messages import Role
from lb.registry.commands import Command, Outcome, RaiseFeatureLevel, Reply, required_feature_level
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.state import Registry
from lb.registry.values import FEATURE_LEVEL, Actor
from simulator.clients import CallFailure
from simulator.machine import encode_for_registry
from simulator.shadow import ViolationError

if TYPE_CHECKING:
    from lb.raft.node import Node
    from simulator.machine import Machine
    from simulator.member import Member
    from simulator.world import World

TTL = 5  # Lease seconds.
BELIEF = 0.9  # Fraction of a TTL for which a holder continues without a renewal.
AGAIN = 1.0  # Lease seconds between a leader's expiry proposals.
NAMES = ("x", "y")


def speed(rng: random.Random) -> float:
    """
    Return a random clock rate. Quartz drifts less than this; a virtual machine may drift more.
    """
    return 0.95 + 0.1 * rng.random()


class LockTimerDriver:
    """A member's lock timers and the driver logic for them. See `lb.cluster`."""

    def __init__(self, world: World, member: Member) -> None:
        self.clocks = LeaderTimers()
        self._world = world
        self._member = member
        self._next = 0.0  # Time of the next expiry proposal; each waits for the previous.
        self._speed = speed(world.chance(f"keeper {member.number}"))

    def now(self) -> float:
        """Return the time on this member's own clock, in lease seconds."""
        return self._world.event_queue.now * self._speed / self._world.plan.lease_second

    def look(self, node: Node, machine: Machine) -> None:
        """Update the timers for the node's current role. Called after every step of the node."""
        leads = node.role is Role.LEADER and machine.term == node.term
        extra = 2 * self._world.plan.election / self._world.plan.lease_second
        self.clocks.update_term(node.term if leads else 0, machine.registry, self.now(), extra)

    def renew(self, holder: Holder, attempt: int, name: str, token: int) -> None:
        """Extend a lock, confirm that this member is still leader, and only then acknowledge."""
        if not self.clocks.term:
            holder.refused(attempt, CallFailure.NOT_DONE)
            return
        self.clocks.renew_lock(self._member.machine.registry, name, token, self.now())
        self._member.read(holder, attempt, f"{name}/{token}", self.clocks.term)

    def confirmed(self, holder: Holder, attempt: int, key: str, term: int) -> None:
        """If this member still leads the term of the renewal, extend the lock again and reply."""
        if not self.clocks.is_leader_in(term, self.clocks.term):
            holder.refused(attempt, CallFailure.UNKNOWN_OUTCOME)
            return
        name, _, token = key.partition("/")
        registry = self._member.machine.registry
        held = self.clocks.renew_lock(registry, name, int(token), self.now())
        holder.renewed(attempt, held=held)

    def expire(self, node: Node, wall: float) -> bytes:
        """Return an expiry command to propose. Only a leader does this; it is never forwarded."""
        if node.role is not Role.LEADER or self.now() < self._next:
            return b""
        due = self.clocks.sync_and_check_expiry_due(self._member.machine.registry, self.now())
        command = self.clocks.lock_expiry_command(self.now(), "", wall) if due else None
        if command is None:
            return b""
        self._next = self.now() + AGAIN
        self._world.locks.ask_late(command)
        self._world.tally.seen["locks ended"] += len(command.requests)
        return encode_for_registry(command)


class Locks:
    """All lock holders of a run, the locks that they assume they hold, and member versions."""

    def __init__(self, world: World) -> None:
        self._world = world
        # By token: when the holder stops relying on it.
        self._until: dict[tuple[str, int], int] = {}
        self._over: dict[tuple[str, int], int] = {}  # By token: when it was revoked.
        self._applied_to = 0
        self._rng = world.chance("locks")
        self.holders = [Holder(number, world, self._rng) for number in range(world.plan.holders)]

    def start(self) -> None:
        """Start all holders and schedule the rolling upgrade."""
        for holder in self.holders:
            holder.start()
        if self._world.plan.upgrades:
            for member in self._world.members:  # Members that join later have the new version.
                member.level = FEATURE_LEVEL
            self._upgrade()
            self._raise_level()

    def _upgrade(self) -> None:
        """Restart a member with the new version."""
        old = [each for each in self._world.members if each.level == FEATURE_LEVEL and not each.gone]
        if old:
            member = self._rng.choice(old)
            member.crash()
            member.level = NEXT
            member.start()
            self._world.event_queue.after(5 * self._world.plan.election, self._upgrade)

    def _raise_level(self) -> None:
        """Have the leader raise the feature level once all members support it."""
        world = self._world
        world.event_queue.after(world.plan.election, self._raise_level)
        leader = world.leader()
        if leader is None or leader.node is None:
            return
        inside = leader.shadow.log.last.conf.members
        levels = [each.level for each in world.members if each.number in inside]
        level = feature_level.common_feature_level(levels)
        if level > leader.machine.registry.feature_level:
            command = RaiseFeatureLevel(level=level, by=Actor(), at=leader.wall)
            leader.write(None, 0, 0, encode_for_registry(command))

    def ask_late(self, command: EndLocks) -> None:
        """Make the holders of expiring locks request a renewal at this very moment."""
        for holder in () if self._world.calm else self.holders:
            for name, _ in command.requests:
                self._world.event_queue.after(1, holder.ask_late, name)

    def believe(self, name: str, token: int, until: int) -> None:
        """Record that a holder relies on its lock until `until`."""
        self._until[name, token] = max(self._until.get((name, token), 0), until)

    def check_renewed(self, name: str, token: int, called: int) -> None:
        """Check an acknowledged renewal that was requested at time `called`."""
        if self._over.get((name, token), called) < called:
            raise ViolationError("a lost lock stays lost", f"{name} with token {token} is renewed")

    def let_go(self, name: str, token: int) -> None:
        """Record that a holder no longer relies on its lock."""
        self._until.pop((name, token), None)

    def applied(self, index: int, command: Command | None, before: Registry, reply: Reply) -> None:
        """Check the effect of an entry when the first member applies it."""
        if index <= self._applied_to:
            return
        self._applied_to = index
        for name, lock in reply.locks.items():
            was = before.locks.get(name)
            if was is None or (lock is not None and lock.token == was.token):
                continue
            self._over[name, was.token] = self._world.event_queue.now
            early = self._until.get((name, was.token), 0) - self._world.event_queue.now
            if early > 0:
                raise ViolationError("locks last", f"{name}, {early} early, by {command}")

    def missing(self, registry: Registry) -> str:
        """Describe the liveness conditions that are not met yet."""
        return f"still held: {sorted(registry.locks)}" if registry.locks else ""


class Holder:
    """A process that takes locks. It may die, or be isolated while it still relies on a lock."""

    def __init__(self, number: int, world: World, rng: random.Random) -> None:
        self._world = world
        self._agenda = world.event_queue
        self._rng = rng
        self._name = f"holder {number}"
        self._second = world.plan.lease_second / speed(rng)
        self._attempt = 0
        self._keys = 0
        self._command: AcquireLock | ReleaseLock | None = None
        self._lock = ""
        self._token = 0
        self._tries = 0  # Attempts of the current command.
        self._hoped = 0  # The token whose renewal was requested.
        self._called = 0  # Time of the outstanding request.
        self._since = 0

    def start(self) -> None:
        """Start after a short random delay."""
        self._later(2.0 * self._rng.random(), self._take)

    # --- Actions ------------------------------------------------------------------------------

    def _later(self, seconds: float, act: object) -> None:
        self._attempt += 1
        self._agenda.after(int(self._second * seconds), self._act, self._attempt, act)

    def _act(self, attempt: int, act: object) -> None:
        if attempt == self._attempt:
            assert callable(act)
            act()

    def _take(self) -> None:
        """Request a lock, possibly waiting in its queue."""
        if self._world.calm:
            return
        if self._token and self._agenda.now > self._since + TTL * self._second:
            StaleHolder(self._world, self._lock, self._token, f"{self._name}/{self._keys}").haunt()
        self._keys += 1
        self._token, self._lock = 0, self._rng.choice(NAMES)
        self._tries = 0
        self._since = self._agenda.now
        self._command = AcquireLock(
            lock=self._lock,
            owner=self._name,
            ttl=TTL,
            wait=self._rng.choice((0, TTL, 3 * TTL)),
            idempotency_key=str(self._keys),
            by=Actor(token=self._name),
            at=0.0,
        )
        self._write()

    def _write(self) -> None:
        """Submit the command to any member. A member that does not support it proposes nothing."""
        assert self._command is not None
        self._tries += 1  # Back off, so that retries do not overload a slow cluster.
        wait_timeout_s = self._tries * self._world.plan.election / self._second
        self._later(wait_timeout_s * (0.5 + self._rng.random()), self._write)
        running = [member for member in self._world.members if member.running]
        if self._agenda.now > self._since + 6 * TTL * self._second and not self._world.calm:
            self._later(TTL * self._rng.random(), self._take)
        elif running:
            member = self._rng.choice(running)
            if member.machine.registry.feature_level < required_feature_level(self._command):
                self._tries = 0  # No request was sent.
            else:
                member.write(self, self._attempt, 0, encode_for_registry(self._command))

    def _renew(self) -> None:
        """Request a renewal from the leader. Give up after 90% of a TTL without a response."""
        self._called = self._agenda.now
        self._tries += 1  # On a slow network, retrying too soon would miss every response.
        self._later(0.3 * self._tries, self._renew)
        if self._token and self._agenda.now > self._since + BELIEF * TTL * self._second:
            self._later(TTL * self._rng.random(), self._take)
            return
        leader = self._world.leader()
        if leader is not None and not leader.paused:
            lock = leader.machine.registry.locks.get(self._lock)
            mine = lock is not None and lock.holder.request == f"{self._name}/{self._keys}"
            self._hoped = self._token or (lock.token if lock is not None and mine else 0)
            leader.lock_driver.renew(self, self._attempt, self._lock, self._hoped)

    def ask_late(self, name: str) -> None:
        """Request renewal of a lock whose expiry has been proposed."""
        leader = self._world.leader()
        if leader is None or leader.paused:
            return
        lock = leader.machine.registry.locks.get(name)
        if lock is not None and lock.holder.request == f"{self._name}/{self._keys}":
            self._later(TTL, self._take)
            self._called, self._hoped = self._agenda.now, lock.token
            leader.lock_driver.renew(self, self._attempt, name, lock.token)

    def _work(self) -> None:
        """Renew the lock, release it, or die silently."""
        choice = self._rng.random()
        if choice < 0.9 and not self._world.calm:
            self._renew()
        elif choice < 0.96 or self._world.calm:
            self._world.locks.let_go(self._lock, self._token)
            self._since = self._agenda.now
            by = Actor(token=self._name)
            self._command = ReleaseLock(lock=self._lock, token=self._token, by=by, at=0.0)
            self._write()
        else:
            self._later(2 * TTL * self._rng.random(), self._take)

    # --- Responses ----------------------------------------------------------------------------

    def replied(self, attempt: int, reply: Reply) -> None:
        """Handle the registry's reply."""
        if attempt != self._attempt:
            return
        self._tries = 0
        lock = reply.locks.get(self._lock)
        if isinstance(self._command, ReleaseLock) or reply.outcome is Outcome.REFUSED:
            self._later(self._rng.random(), self._take)
        elif reply.outcome is Outcome.QUEUED:
            self._later(0.5, self._write)  # Repeating the request returns its current state.
        elif self._agenda.now < self._since + TTL / 3 * self._second:
            assert lock is not None
            self._called, self._token = self._since, lock.token
            self._granted()
        else:
            self._renew()  # The reply was slow, so the lock may have expired.

    def renewed(self, attempt: int, *, held: bool) -> None:
        """Handle a renewal result. If `held`, the lock lasts a TTL from the time of the request."""
        if attempt != self._attempt:
            return
        self._tries = 0
        if not held:
            self._world.locks.let_go(self._lock, self._token)
            self._later(self._rng.random(), self._take)
            return
        self._token = self._hoped
        self._world.locks.check_renewed(self._lock, self._token, self._called)
        self._world.tally.seen["locks renewed"] += 1
        self._granted()

    def refused(self, attempt: int, why: CallFailure) -> None:
        """Ignore a failed attempt, because a retry is already scheduled."""
        del attempt, why

    def _granted(self) -> None:
        self._world.tally.seen["locks held"] += 1
        self._since = self._called
        until = self._called + int(BELIEF * TTL * self._second)
        self._world.locks.believe(self._lock, self._token, until)
        self._later(TTL / 3 * self._rng.random(), self._work)


class StaleHolder(Holder):
    """
    A holder that returns late after its machine paused or its instance died.

    It tries to renew its old lock, and the instance that waited on its behalf cancels its request.
    """

    def __init__(self, world: World, lock: str, token: int, request: str) -> None:
        super().__init__(0, world, world.chance(f"ghost {request}"))
        self._lock, self._token, self._request = lock, token, request

    def haunt(self) -> None:
        """Schedule several late requests for the near future."""
        for act in (self._renew_late, self._end_late, self._renew_late, self._end_late):
            self._agenda.after(int(2 * TTL * self._second * self._rng.random()), act)

    def _renew_late(self) -> None:
        self._called = self._agenda.now
        leader = self._world.leader()
        if leader is not None and not leader.paused:
            leader.lock_driver.renew(self, 0, self._lock, self._token)

    def _end_late(self) -> None:
        running = [member for member in self._world.members if member.running]
        level = required_feature_level(EndLocks(requests=(), at=0.0))
        if running and running[0].machine.registry.feature_level >= level:
            command = EndLocks(requests=((self._lock, self._request),), at=0.0)
            self._rng.choice(running).write(None, 0, 0, encode_for_registry(command))

    def renewed(self, attempt: int, *, held: bool) -> None:
        """Handle the renewal result. Success for an expired token is a violation."""
        del attempt
        if held:
            self._world.locks.check_renewed(self._lock, self._token, self._called)
