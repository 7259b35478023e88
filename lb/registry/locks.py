"""Locks: who may be the only one to do something, and who is next.

A lock has one holder, and ends when that gives it up or does not renew it for its TTL. Those who
wait stand in line here, so that they are served in order whoever leads. The token of a holder
is the revision at which it took the lock: a resource that refuses tokens smaller than the
largest it has seen is safe from a holder whose lock has ended without its knowing.

Not here: time. `lb.registry.clocks` has a leader's.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import blake2b
from typing import ClassVar, Final

from lb.frozen import dataclass, replace
from lb.registry.check import SHOWN_LENGTH_MAX, TTL_MAX, TTL_MIN, is_name, is_text
from lb.registry.commands import LEASES, Code, Command, Outcome, Refusal, Reply
from lb.registry.state import Registry
from lb.registry.values import Asker, By, Lock

LOCKS_MAX = 20_000
WAITING_MAX = 256  # For one lock.
WAIT_SECONDS_MAX = 3_600
OWNER_LENGTH_MAX = 255

_OWN: Final = re.compile(r"acme-[0-9a-f]{32}")

End = tuple[str, str]  # A lock, and the request whose part in it ends.


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeLock(Command):
    """Take a lock, or stand in line for it for at most `wait` seconds. It needs a key."""

    kind: ClassVar[str] = "take-lock"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    lock: str
    owner: str
    ttl: float
    wait: float = 0.0

    @property
    def request(self) -> str:
        """What this is known by, here and when it is repeated."""
        return f"{self.by.token}/{self.idempotency_key}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseLock(Command):
    """Give a lock up: the one with this token, or with `force` whosever it is."""

    kind: ClassVar[str] = "release-lock"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    lock: str
    token: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class EndLocks(Command):
    """
    End what these requests have, a lock or a place in line: nobody is there any more.

    With a `term` it was proposed because of that leader's clock, and is never passed on.
    """

    kind: ClassVar[str] = "end-locks"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    by: By = LEASES
    ends: tuple[End, ...]
    term: int = 0


LockCommand = TakeLock | ReleaseLock | EndLocks


def lock_of_order(name: str) -> str:
    """Return the lock by which members agree who of them orders the certificate for a name."""
    return f"acme-{blake2b(name.encode(), digest_size=16).hexdigest()}"


def is_own(lock: str) -> bool:
    """Whether a lock is for members alone: whoever else had it could keep them from ordering."""
    return _OWN.fullmatch(lock) is not None


def apply_to_locks(registry: Registry, command: LockCommand, term: int) -> tuple[Registry, Reply]:
    """Apply one command; `term` is that of its entry."""
    match command:
        case TakeLock():
            if _has_part(registry.locks.get(command.lock), command.request):
                # Its first answer is forgotten, after many others; what it has is not.
                return registry, take_again(registry, command, None)
            return _take(registry, command)
        case ReleaseLock():
            return _release(registry, command)
        case EndLocks():
            return _end(registry, command, term)


def _has_part(lock: Lock | None, request: str) -> bool:
    """Whether a request has a lock already, or waits for it."""
    return lock is not None and any(
        each.request == request for each in (lock.holder, *lock.waiting)
    )


def take_again(registry: Registry, command: TakeLock, refusal: Refusal | None) -> Reply:
    """Answer a request that was answered before: by what it has now, not by what it had."""
    lock = registry.locks.get(command.lock)
    told = {command.lock: lock}
    if lock is not None:
        if lock.holder.request == command.request:
            return Reply(Outcome.CREATED, registry.revision, locks=told, repeated=True)
        if any(each.request == command.request for each in lock.waiting):
            return Reply(Outcome.QUEUED, registry.revision, locks=told, repeated=True)
    if refusal is None:
        refusal = Refusal(
            Code.LOCK_LOST,
            f"this request had {command.lock}, or waited for it, and that has ended",
            "ask anew, with a new idempotency key",
        )
    return Reply(Outcome.REFUSED, registry.revision, refusal, locks=told, repeated=True)


def _take(registry: Registry, command: TakeLock) -> tuple[Registry, Reply]:
    name, lock = command.lock, registry.locks.get(command.lock)
    asker = Asker(command.owner, float(command.ttl), command.request, command.by)
    if refusal := _check_take(command):
        return _refuse(registry, refusal)
    if lock is None:
        if len(registry.locks) >= LOCKS_MAX:
            refusal = Refusal(Code.TOO_MANY, f"{LOCKS_MAX} locks are held already")
            return _refuse(registry, refusal)
        lock = Lock(asker, registry.revision + 1, command.at)
        return _settle(registry, {name: lock}, Outcome.CREATED)
    if not command.wait:
        return _refuse(registry, held(name, lock), {name: lock})
    if len(lock.waiting) >= WAITING_MAX:
        refusal = Refusal(Code.TOO_MANY, f"{WAITING_MAX} wait for {name} already")
        return _refuse(registry, refusal, {name: lock})
    lock = replace(lock, waiting=(*lock.waiting, replace(asker, wait=float(command.wait))))
    return _settle(registry, {name: lock}, Outcome.QUEUED)


def _release(registry: Registry, command: ReleaseLock) -> tuple[Registry, Reply]:
    name, lock = command.lock, registry.locks.get(command.lock)
    if command.force and lock is None:
        return _refuse(registry, Refusal(Code.NOT_FOUND, f"nobody holds {_shown(name)}"))
    if not command.force and (lock is None or lock.token != command.token):
        return _refuse(registry, lost(name, command.token, lock), {name: lock})
    assert lock is not None
    return _settle(registry, {name: _next(registry, lock, command.at)}, Outcome.CHANGED)


def _end(registry: Registry, command: EndLocks, term: int) -> tuple[Registry, Reply]:
    touched: dict[str, Lock | None] = {}
    if command.term not in (0, term):
        # Due by the clock of one that leads no more; who leads now asks its own.
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    for name, request in command.ends:
        lock = touched[name] if name in touched else registry.locks.get(name)
        if lock is None:
            continue
        if lock.holder.request == request:
            touched[name] = _next(registry, lock, command.at)
            continue
        left = tuple(each for each in lock.waiting if each.request != request)
        if len(left) < len(lock.waiting):
            touched[name] = replace(lock, waiting=left)
    return _settle(registry, touched, Outcome.CHANGED if touched else Outcome.UNCHANGED)


def _next(registry: Registry, lock: Lock, at: float) -> Lock | None:
    """Hand a lock to whoever is first in line; None: nobody is."""
    if not lock.waiting:
        return None
    first, *others = lock.waiting
    return Lock(first, registry.revision + 1, at, tuple(others))


def _settle(
    registry: Registry, touched: Mapping[str, Lock | None], outcome: Outcome
) -> tuple[Registry, Reply]:
    """Write locks down; a new holder, or none, takes a revision."""
    if not touched:
        return registry, Reply(outcome, registry.revision)
    new = registry.revision + 1
    changed = any(lock is None or lock.token == new for lock in touched.values())
    locks = dict(registry.locks)
    for name, lock in touched.items():
        if lock is None:
            del locks[name]
        else:
            locks[name] = lock
    after = replace(registry, revision=new if changed else registry.revision, locks=locks)
    return after, Reply(outcome, after.revision, locks=touched)


def _refuse(
    registry: Registry, refusal: Refusal, locks: Mapping[str, Lock | None] | None = None
) -> tuple[Registry, Reply]:
    return registry, Reply(Outcome.REFUSED, registry.revision, refusal, locks=locks or {})


def held(name: str, lock: Lock) -> Refusal:
    """Say that somebody else has it."""
    return Refusal(
        Code.LOCK_HELD,
        f"{name} is held by {lock.holder.owner}, with token {lock.token}",
        "wait in line for it with ?wait=30s, or lb lock run --wait",
    )


def lost(name: str, token: int, lock: Lock | None) -> Refusal:
    """Say that a token is of no use any more."""
    now = f"{lock.holder.owner} holds it, with token {lock.token}" if lock else "nobody holds it"
    return Refusal(
        Code.LOCK_LOST,
        f"token {token} does not hold {_shown(name)}: {now}",
        "stop what you do under it; take the lock anew",
    )


def _check_take(command: TakeLock) -> Refusal | None:
    if not is_name(command.lock):
        return _invalid(
            f'"{_shown(command.lock)}" is not a valid lock name',
            "a name must have at most 63 characters: letters, digits, _ - and .",
        )
    if not command.owner or not is_text(command.owner, OWNER_LENGTH_MAX):
        return _invalid(f"the owner must be a string of 1 to {OWNER_LENGTH_MAX} characters")
    if type(command.ttl) not in (int, float) or not TTL_MIN <= command.ttl <= TTL_MAX:
        return _invalid(
            f"the ttl of a lock must be from {TTL_MIN} s to {TTL_MAX // 3600} h",
            "renew the lease at intervals of one third of the ttl",
        )
    if type(command.wait) not in (int, float) or not 0 <= command.wait <= WAIT_SECONDS_MAX:
        return _invalid(f"the wait for a lock must not exceed {WAIT_SECONDS_MAX // 60} minutes")
    if command.idempotency_key is None:
        return _invalid("acquiring a lock requires an idempotency key")
    return None


def _invalid(detail: str, hint: str = "") -> Refusal:
    return Refusal(Code.INVALID, detail, hint)


def _shown(name: str) -> str:
    return name[:SHOWN_LENGTH_MAX].encode("utf-8", "backslashreplace").decode()
