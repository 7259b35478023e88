"""
Simulation of backend leases: registration, renewal, expiry, and their invariants.

A lease second is a fraction of the election timeout, so that leaders change during a lease. The
invariants, by the names under which they catch mutants:

- `leases last`: a backend does not expire or become suspect within a TTL of an acknowledged
  registration or renewal, even if the leader changes.
- `a new leader gives leases their whole TTL`: it proposes no expiry before that.
- `the last active one stays`: no expiry leaves an upstream without an active backend.
- `liveness`: at the end, backends that renew are registered, and the others are gone or suspect.
"""

import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lb.raft.messages import Role
from lb.registry.commands import (
    BackendFields,
    Command,
    ExpireLeases,
    Outcome,
    PutBackend,
    RefusalCode,
    RemoveBackend,
    RenewLease,
    Reply,
)
from lb.registry.expiry_timers import BATCH_WINDOW_S, LeaderTimers
from lb.registry.state import Registry
from lb.registry.values import Actor
from simulator.clients import CallFailure
from simulator.machine import UPSTREAM, encode_for_registry
from simulator.shadow import ViolationError

if TYPE_CHECKING:
    from lb.raft.node import Node
    from simulator.machine import Machine
    from simulator.member import Member
    from simulator.plan import Plan
    from simulator.scheduler import EventQueue
    from simulator.world import World

TTL = 5  # In lease seconds. This is the minimum TTL.


class LeaseTimerDriver:
    """A member's lease timers, and the driver logic that maintains them."""

    def __init__(self, plan: Plan, event_queue: EventQueue) -> None:
        self.clocks = LeaderTimers()
        self._plan = plan
        self._agenda = event_queue
        self._since = 0.0

    def look(self, node: Node, machine: Machine) -> None:
        """Update the timers for the node's current role. Called after every step of the node."""
        now, before = self._seconds(self._agenda.now), self.clocks.term
        leads = node.role is Role.LEADER and machine.term == node.term
        extra = 2 * self._plan.election / self._plan.lease_second
        self.clocks.update_term(node.term if leads else 0, machine.registry, now, extra)
        if self.clocks.term != before:
            self._since = now
        elif before:
            self.clocks.sync_timers(machine.registry, now)

    def renew(self, member: Member, leased_backend: LeasedBackend, attempt: int, key: str) -> None:
        """Extend a lease, confirm that this member is still leader, and only then acknowledge."""
        if not self.clocks.term:
            leased_backend.refused(attempt, CallFailure.NOT_DONE)
        elif self.clocks.renew_lease(member.machine.registry, UPSTREAM, key, self._seconds(self._agenda.now)):
            member.read(leased_backend, attempt, key, self.clocks.term)
        else:
            leased_backend.must_ask(attempt, member)

    def confirmed(self, leased_backend: LeasedBackend, attempt: int, term: int) -> None:
        """Acknowledge only in the term of the renewal, because no other leader knows of it."""
        if self.clocks.is_leader_in(term, self.clocks.term):
            leased_backend.renewed(attempt)
        else:
            leased_backend.refused(attempt, CallFailure.UNKNOWN_OUTCOME)

    def expire(self, node: Node, registry: Registry, wall: float) -> bytes:
        """Return an expiry command to propose. Only a leader does this; it is never forwarded."""
        if node.role is not Role.LEADER:
            return b""
        now = self._seconds(self._agenda.now)
        due = self.clocks.sync_and_check_expiry_due(registry, now)
        command = self.clocks.lease_expiry_command(now, "", wall) if due else None
        if command is None:
            return b""
        if now < self._since + TTL:
            raise ViolationError("a new leader gives leases their whole TTL", str(command.due))
        return encode_for_registry(command)

    def _seconds(self, now: int) -> float:
        return now / self._plan.lease_second


class Leases:
    """All lease holders of a run, and the guarantees that they received."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._until: dict[str, int] = {}  # Earliest allowed expiry, by key.
        self._fell_at: dict[str, int] = {}  # By key: when it expired or became suspect.
        self._applied_to = 0
        rng = world.chance("tenants")
        self.leased_backends = [
            LeasedBackend(number, world, rng) for number in range(1, world.plan.leased_backends + 1)
        ]

    def start(self) -> None:
        """Start all lease holders."""
        for leased_backend in self.leased_backends:
            leased_backend.start()

    def promise(self, key: str, until: int) -> None:
        """Record that a lease was acknowledged as valid until `until`."""
        self._until[key] = max(self._until.get(key, 0), until)

    def check_renewed(self, key: str, called: int) -> None:
        """Check an acknowledged renewal that was requested at time `called`."""
        if self._fell_at.get(key, -1) >= called:
            raise ViolationError("leases last", f"{key} was reported as renewed, but was not")

    def forget(self, key: str) -> None:
        """Drop the guarantee for a backend that is deregistering."""
        self._until.pop(key, None)

    def applied(self, index: int, command: Command | None, before: Registry, reply: Reply) -> None:
        """Check the effect of an entry when the first member applies it."""
        if index <= self._applied_to:
            return
        self._applied_to = index
        if isinstance(command, RenewLease | PutBackend) and reply.refusal is None:
            self._fell_at.pop(command.key, None)
        if not isinstance(command, ExpireLeases):
            return
        seen = self._world.tally.seen
        for change in reply.changes:
            seen["leases expired" if change.action == "removed" else "leases suspect"] += 1
            self._fell_at[change.key] = now = self._world.event_queue.now
            early = self._until.get(change.key, 0) - now
            if early > 0:
                raise ViolationError("leases last", f"{change.key} at {index}, {early} early")
        backends = before.upstreams[UPSTREAM].backends if reply.changes else {}
        ended = {change.key for change in reply.changes if change.action == "removed"}
        active = {key for key, entry in backends.items() if entry.is_active}
        if active and active <= ended:
            raise ViolationError("the last active one stays", f"at {index}: {sorted(ended)}")

    def missing(self, registry: Registry) -> str:
        """Describe the liveness conditions that are not met yet."""
        backends = registry.upstreams[UPSTREAM].backends
        for leased_backend in self.leased_backends:
            entry = backends.get(leased_backend.key)
            if leased_backend.left:
                if entry is not None and not entry.suspect:
                    return f"{leased_backend.key} is not renewed, and does not expire"
            elif entry is None or entry.suspect:
                return f"{leased_backend.key} is renewed, and {'suspect' if entry else 'not there'}"
        return ""


class LeasedBackend:
    """A backend process that registers, renews, deregisters, dies and restarts."""

    def __init__(self, number: int, world: World, rng: random.Random) -> None:
        self.number = number
        self.key = f"10.0.0.{number}:80"
        self.left = False  # Stops renewing once faults have ended.
        self._world = world
        self._agenda = world.event_queue
        self._second = world.plan.lease_second
        self._rng = rng
        self._registered = False
        self._renewing = False
        self._command: Command | None = None
        self._called = 0
        self._attempt = 0
        self._keys = 0

    def start(self) -> None:
        """Start after a short random delay."""
        self._agenda.after(self._rng.randrange(self._second), self._next, self._attempt)

    def calm_down(self) -> None:
        """End the fault phase: half of the backends vanish, and the others keep renewing."""
        self.left = self.number % 2 == 0
        self._world.note(f"tenant {self.number} {'leaves' if self.left else 'stays'}")

    # --- Actions ------------------------------------------------------------------------------

    def _next(self, attempt: int) -> None:
        if attempt != self._attempt or self.left:
            return
        choice = self._rng.random()
        if self._registered and not self._world.calm and choice < 0.15:
            self._die()
            return
        self._called = self._agenda.now
        self._renewing = self._registered and (choice < 0.75 or self._world.calm)
        if self._renewing:
            self._command = RenewLease(key=self.key, **self._stamp())
        elif self._registered and choice < 0.82:
            self._world.leases.forget(self.key)
            self._registered = False
            self._command = RemoveBackend(key=self.key, force=True, **self._stamp())
        else:
            self._keys += 1
            named = f"{self.number}.{self._keys}" if choice < 0.9 else None
            fields = BackendFields(ttl=TTL, weight=1 + self._keys % 2)
            self._command = PutBackend(key=self.key, fields=fields, idempotency_key=named, **self._stamp())
        self._try()

    def _die(self) -> None:
        """Stay down temporarily, then renew or register, often just as the lease expires."""
        self._attempt += 1
        self._registered = self._rng.random() < 0.5
        seconds = TTL * 3 * self._rng.random()
        if self._rng.random() < 0.5:
            seconds = (TTL + BATCH_WINDOW_S) * (0.95 + 0.1 * self._rng.random())
        self._agenda.after(int(self._second * seconds), self._next, self._attempt)

    def _stamp(self) -> dict[str, Any]:
        return {"upstream": UPSTREAM, "by": Actor(token=f"tenant {self.number}"), "at": 0.0}

    def _try(self) -> None:
        assert self._command is not None
        self._attempt += 1
        wait = int(self._world.plan.election * (0.5 + self._rng.random()))
        self._agenda.after(wait, self._waited, self._attempt)
        call_handler = self._call_handler()
        if call_handler is None:
            return
        if self._renewing:
            call_handler.renew(self, self._attempt, self.key)
        else:
            self._write(call_handler)

    def _write(self, call_handler: Member) -> None:
        assert self._command is not None
        stamped = replace(self._command, at=call_handler.wall)
        call_handler.write(self, self._attempt, 0, encode_for_registry(stamped))

    def _call_handler(self) -> Member | None:
        """Return the member to contact: the latest leader, or any member, even a stale leader."""
        leader = self._world.leader()
        if leader is not None and self._rng.random() < (0.8 if self._renewing else 0.5):
            return leader
        running = [member for member in self._world.members if member.running]
        return self._rng.choice(running) if running else None

    def _waited(self, attempt: int) -> None:
        if attempt == self._attempt and not self.left:
            if self._agenda.now > self._called + TTL * self._second:
                self._next(attempt)
            else:
                self._try()

    # --- Responses ----------------------------------------------------------------------------

    def must_ask(self, attempt: int, call_handler: Member) -> None:
        """Renew through the registry, because the leader cannot renew locally."""
        if attempt == self._attempt:
            self._write(call_handler)

    def renewed(self, attempt: int) -> None:
        """Handle a renewal, which is valid for at least a TTL from the time of the request."""
        if attempt == self._attempt:
            self._world.tally.seen["leases renewed"] += 1
            self._world.leases.check_renewed(self.key, self._called)
            self._promised()

    def replied(self, attempt: int, reply: Reply) -> None:
        """Handle the registry's reply."""
        if attempt != self._attempt:
            return
        if reply.outcome is Outcome.REFUSED:
            assert reply.refusal is not None
            assert reply.refusal.code is RefusalCode.NOT_FOUND, reply.refusal
            self._registered = False
            self._later(0.1)
        elif isinstance(self._command, RemoveBackend):
            self._later(2.0)
        else:
            self._world.tally.seen["leases granted"] += not self._renewing
            self._registered = True
            self._promised()

    def refused(self, attempt: int, why: CallFailure) -> None:
        """Retry soon after an attempt that failed or whose outcome is unknown."""
        del why
        if attempt == self._attempt:
            self._attempt += 1
            pause = int(self._world.plan.election * (0.05 + 0.2 * self._rng.random()))
            self._agenda.after(pause, self._waited, self._attempt)

    def _promised(self) -> None:
        self._world.leases.promise(self.key, self._called + TTL * self._second)
        self._later(TTL / 3)

    def _later(self, seconds: float) -> None:
        self._attempt += 1
        pause = int(self._second * seconds * (0.5 + 0.5 * self._rng.random()))
        self._agenda.after(pause, self._next, self._attempt)
