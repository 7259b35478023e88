"""
Distributed locks with wait queues and fencing tokens.

A lock has one holder, and is freed when the holder releases it or fails to renew it within its TTL.
The wait queue is replicated, so waiters are served in order across leader changes. The fencing
token is the revision at which the lock was acquired. A resource that rejects tokens lower than the
highest it has seen is safe from a holder that does not know its lock has expired.

The leader's expiry timers are in `lb.registry.timers`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import blake2b
from typing import ClassVar, Final

from lb.registry.commands import LEASES, Code, Command, Outcome, Refusal, Reply
from lb.registry.state import Registry
from lb.registry.validate import SHOWN_LENGTH_MAX, TTL_MAX, TTL_MIN, is_name, is_text
from lb.registry.values import Asker, By, Lock
from lb.support.fast_dataclass import dataclass, replace

LOCKS_MAX = 20_000
WAITING_MAX = 256  # Per lock.
WAIT_SECONDS_MAX = 3_600
OWNER_LENGTH_MAX = 255

_OWN: Final = re.compile(r"acme-[0-9a-f]{32}")

End = tuple[str, str]  # (lock name, request that stops holding or waiting)


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeLock(Command):
    """Acquire a lock, waiting up to `wait` seconds. An idempotency key is required."""

    kind: ClassVar[str] = "take-lock"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    lock: str
    owner: str
    ttl: float
    wait: float = 0.0

    @property
    def request(self) -> str:
        """The identifier of this request, which is the same for its retries."""
        return f"{self.by.token}/{self.idempotency_key}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseLock(Command):
    """Release a lock if `token` is its fencing token, or unconditionally with `force`."""

    kind: ClassVar[str] = "release-lock"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    lock: str
    token: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class EndLocks(Command):
    """
    Remove abandoned requests, whether they hold a lock or are waiting for it.

    If `term` is set, the timer of that term's leader triggered the command, and it is never
    forwarded.
    """

    kind: ClassVar[str] = "end-locks"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    by: By = LEASES
    ends: tuple[End, ...]
    term: int = 0


LockCommand = TakeLock | ReleaseLock | EndLocks


def lock_of_order(name: str) -> str:
    """Return the name of the lock that selects which member obtains a certificate for `name`."""
    return f"acme-{blake2b(name.encode(), digest_size=16).hexdigest()}"


def is_own(lock: str) -> bool:
    """Whether the lock is reserved for members. Another holder could block certificate orders."""
    return _OWN.fullmatch(lock) is not None


def apply_to_locks(registry: Registry, command: LockCommand, term: int) -> tuple[Registry, Reply]:
    """Apply a lock command. `term` is the term of its log entry."""
    match command:
        case TakeLock():
            if _has_part(registry.locks.get(command.lock), command.request):
                # This is a retry whose result was evicted from the idempotency cache, but the
                # request still holds or awaits the lock.
                return registry, take_again(registry, command, None)
            return _take(registry, command)
        case ReleaseLock():
            return _release(registry, command)
        case EndLocks():
            return _end(registry, command, term)


def _has_part(lock: Lock | None, request: str) -> bool:
    """Whether the request already holds the lock or is waiting for it."""
    return lock is not None and any(
        each.request == request for each in (lock.holder, *lock.waiting)
    )


def take_again(registry: Registry, command: TakeLock, refusal: Refusal | None) -> Reply:
    """Reply to a retried request with its current status instead of its original result."""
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
            f"this request no longer holds lock {command.lock} and is no longer waiting for it",
            "to acquire the lock again, send a new request with a new idempotency key",
        )
    return Reply(Outcome.REFUSED, registry.revision, refusal, locks=told, repeated=True)


def _take(registry: Registry, command: TakeLock) -> tuple[Registry, Reply]:
    name, lock = command.lock, registry.locks.get(command.lock)
    asker = Asker(command.owner, float(command.ttl), command.request, command.by)
    if refusal := _check_take(command):
        return _refuse(registry, refusal)
    if lock is None:
        if len(registry.locks) >= LOCKS_MAX:
            refusal = Refusal(
                Code.TOO_MANY, f"the limit of {LOCKS_MAX} held locks has been reached"
            )
            return _refuse(registry, refusal)
        lock = Lock(asker, registry.revision + 1, command.at)
        return _settle(registry, {name: lock}, Outcome.CREATED)
    if not command.wait:
        return _refuse(registry, held(name, lock), {name: lock})
    if len(lock.waiting) >= WAITING_MAX:
        refusal = Refusal(
            Code.TOO_MANY, f"the queue for lock {name} is full ({WAITING_MAX} waiting requests)"
        )
        return _refuse(registry, refusal, {name: lock})
    lock = replace(lock, waiting=(*lock.waiting, replace(asker, wait=float(command.wait))))
    return _settle(registry, {name: lock}, Outcome.QUEUED)


def _release(registry: Registry, command: ReleaseLock) -> tuple[Registry, Reply]:
    name, lock = command.lock, registry.locks.get(command.lock)
    if command.force and lock is None:
        return _refuse(registry, Refusal(Code.NOT_FOUND, f"lock {_shown(name)} is not held"))
    if not command.force and (lock is None or lock.token != command.token):
        return _refuse(registry, lost(name, command.token, lock), {name: lock})
    assert lock is not None
    return _settle(registry, {name: _next(registry, lock, command.at)}, Outcome.CHANGED)


def _end(registry: Registry, command: EndLocks, term: int) -> tuple[Registry, Reply]:
    touched: dict[str, Lock | None] = {}
    if command.term not in (0, term):
        # A former leader's timer triggered this. The current leader uses its own timers.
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
    """Pass the lock to the first waiter. Return None if the queue is empty."""
    if not lock.waiting:
        return None
    first, *others = lock.waiting
    return Lock(first, registry.revision + 1, at, tuple(others))


def _settle(
    registry: Registry, touched: Mapping[str, Lock | None], outcome: Outcome
) -> tuple[Registry, Reply]:
    """Store the changed locks. The revision increases only if a lock changes holder or is freed."""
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
    """Build the refusal for a lock that another owner holds."""
    return Refusal(
        Code.LOCK_HELD,
        f"lock {name} is held by {lock.holder.owner} with fencing token {lock.token}",
        "to wait for the lock, use `lb lock run --wait 30s`, or ?wait=30s in the admin API",
    )


def lost(name: str, token: int, lock: Lock | None) -> Refusal:
    """Build the refusal for a fencing token that does not hold the lock."""
    now = f"held by {lock.holder.owner} with fencing token {lock.token}" if lock else "free"
    return Refusal(
        Code.LOCK_LOST,
        f"fencing token {token} is not valid for lock {_shown(name)}, which is {now}",
        "stop the work that the lock protects, and acquire the lock again before you continue",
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
            "renew the lock at intervals of one third of the ttl",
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
