"""
Distributed locks with wait queues and fencing tokens.

A lock has one holder, and is freed when the holder releases it or fails to renew it within its TTL.
The wait queue is replicated, so waiters are served in order across leader changes. The fencing
token is the revision at which the lock was acquired. A resource that rejects tokens lower than the
highest it has seen is safe from a holder that does not know its lock has expired.

The leader's expiry timers are in `lb.registry.expiry_timers`.
"""

import re
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

from lb.registry.commands import (
    LEASE_ACTOR,
    Command,
    InvalidCommandError,
    Outcome,
    Refusal,
    RefusalCode,
    RefusalError,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.describe import summarize_changes
from lb.registry.state import Registry
from lb.registry.validate import TTL_MAX, TTL_MIN, is_valid_name, is_valid_text
from lb.registry.values import Actor, Lock, LockRequest
from lb.support.error_text import truncate_for_error
from lb.support.fast_dataclass import dataclass, replace

LOCKS_MAX = 20_000
WAITING_MAX = 256  # Maximum waiters per lock.
LOCK_WAIT_MAX_S = 3_600
OWNER_LENGTH_MAX = 255

_RESERVED_NAME: Final = re.compile(r"acme-[0-9a-f]{32}")

LockEnd = tuple[str, str]  # (lock name, request that stops holding or waiting)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ChangesLocks(Command):
    """Base class of the lock commands."""

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return summarize_changes(
            [
                f"lock {name} is held by {_describe_holder(lock)}" if lock else f"lock {name} was released"
                for name, lock in reply.locks.items()
            ]
        )


@command_type("acquire-lock")
class AcquireLock(_ChangesLocks):
    """Acquire a lock, waiting up to `wait` seconds. An idempotency key is required."""

    lock: str
    owner: str
    ttl: float
    wait: float = 0.0

    @property
    def request(self) -> str:
        """The identifier of this request, which is the same for its retries."""
        return self.idempotency_cache_key


@command_type("release-lock")
class ReleaseLock(_ChangesLocks):
    """Release a lock if `token` is its fencing token, or unconditionally with `force`."""

    lock: str
    token: int = 0


@command_type("end-locks")
class EndLocks(_ChangesLocks):
    """
    Remove abandoned requests, whether they hold a lock or are waiting for it.

    If `term` is set, the timer of that term's leader triggered the command, and it is never
    forwarded.
    """

    by: Actor = LEASE_ACTOR
    requests: tuple[LockEnd, ...]
    term: int = 0


LockCommand = AcquireLock | ReleaseLock | EndLocks


def acme_lock_name(name: str) -> str:
    """Return the name of the lock that selects which member obtains a certificate for `name`."""
    return f"acme-{blake2b(name.encode(), digest_size=16).hexdigest()}"


def is_reserved_lock(lock: str) -> bool:
    """Whether the lock is reserved for members. Another holder could block certificate orders."""
    return _RESERVED_NAME.fullmatch(lock) is not None


def apply_lock_command(registry: Registry, command: LockCommand, term: int) -> tuple[Registry, Reply]:
    """Apply a lock command. `term` is the term of its log entry."""
    match command:
        case AcquireLock():
            if _holds_or_waits(registry.locks.get(command.lock), command.request):
                # This is a retry whose result was evicted from the idempotency cache, but the
                # request still holds or awaits the lock.
                return registry, reply_to_acquire_retry(registry, command, None)
            return _acquire(registry, command)
        case ReleaseLock():
            return _release(registry, command)
        case EndLocks():
            return _end_requests(registry, command, term)


def _holds_or_waits(lock: Lock | None, request: str) -> bool:
    """Whether the request already holds the lock or is waiting for it."""
    return lock is not None and any(each.request == request for each in (lock.holder, *lock.waiting))


def reply_to_acquire_retry(registry: Registry, command: AcquireLock, refusal: Refusal | None) -> Reply:
    """Reply to a retried request with its current status instead of its original result."""
    lock = registry.locks.get(command.lock)
    locks = {command.lock: lock}
    if lock is not None:
        if lock.holder.request == command.request:
            return Reply(Outcome.CREATED, registry.revision, locks=locks, repeated=True)
        if any(each.request == command.request for each in lock.waiting):
            return Reply(Outcome.QUEUED, registry.revision, locks=locks, repeated=True)
    if refusal is None:
        refusal = Refusal(
            RefusalCode.LOCK_LOST,
            f"this request no longer holds lock {command.lock} and is no longer waiting for it",
            "to acquire the lock again, send a new request with a new idempotency key",
        )
    return Reply(Outcome.REFUSED, registry.revision, refusal, locks=locks, repeated=True)


def _acquire(registry: Registry, command: AcquireLock) -> tuple[Registry, Reply]:
    name, lock = command.lock, registry.locks.get(command.lock)
    requester = LockRequest(command.owner, float(command.ttl), command.request, command.by)
    _check_acquire(command)
    if lock is None:
        if len(registry.locks) >= LOCKS_MAX:
            raise RefusalError(RefusalCode.TOO_MANY, f"the limit of {LOCKS_MAX} held locks has been reached")
        lock = Lock(requester, registry.revision + 1, command.at)
        return _store_changed_locks(registry, {name: lock}, Outcome.CREATED)
    if not command.wait:
        return _refuse(registry, lock_held_refusal(name, lock), {name: lock})
    if len(lock.waiting) >= WAITING_MAX:
        refusal = Refusal(
            RefusalCode.TOO_MANY, f"the queue for lock {name} is full ({WAITING_MAX} waiting requests)"
        )
        return _refuse(registry, refusal, {name: lock})
    lock = replace(lock, waiting=(*lock.waiting, replace(requester, wait=float(command.wait))))
    return _store_changed_locks(registry, {name: lock}, Outcome.QUEUED)


def _release(registry: Registry, command: ReleaseLock) -> tuple[Registry, Reply]:
    name, lock = command.lock, registry.locks.get(command.lock)
    if command.force and lock is None:
        raise RefusalError(RefusalCode.NOT_FOUND, f"lock {truncate_for_error(name)} is not held")
    if not command.force and (lock is None or lock.token != command.token):
        return _refuse(registry, lock_lost_refusal(name, command.token, lock), {name: lock})
    assert lock is not None
    return _store_changed_locks(registry, {name: _grant_to_next(registry, lock, command.at)}, Outcome.CHANGED)


def _end_requests(registry: Registry, command: EndLocks, term: int) -> tuple[Registry, Reply]:
    touched: dict[str, Lock | None] = {}
    if command.term not in (0, term):
        # A former leader's timer triggered this. The current leader uses its own timers.
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    for name, request in command.requests:
        lock = touched[name] if name in touched else registry.locks.get(name)
        if lock is None:
            continue
        if lock.holder.request == request:
            touched[name] = _grant_to_next(registry, lock, command.at)
            continue
        remaining = tuple(each for each in lock.waiting if each.request != request)
        if len(remaining) < len(lock.waiting):
            touched[name] = replace(lock, waiting=remaining)
    return _store_changed_locks(registry, touched, Outcome.CHANGED if touched else Outcome.UNCHANGED)


def _grant_to_next(registry: Registry, lock: Lock, at: float) -> Lock | None:
    """Pass the lock to the first waiter. Return None if the queue is empty."""
    if not lock.waiting:
        return None
    first, *others = lock.waiting
    return Lock(first, registry.revision + 1, at, tuple(others))


def _store_changed_locks(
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


def _refuse(registry: Registry, refusal: Refusal, locks: Mapping[str, Lock | None]) -> tuple[Registry, Reply]:
    return registry, Reply(Outcome.REFUSED, registry.revision, refusal, locks=locks)


def _describe_holder(lock: Lock) -> str:
    return f"{lock.holder.owner} with fencing token {lock.token}"


def lock_held_refusal(name: str, lock: Lock) -> Refusal:
    """Build the refusal for a lock that another owner holds."""
    return Refusal(
        RefusalCode.LOCK_HELD,
        f"lock {name} is held by {_describe_holder(lock)}",
        "to wait for the lock, use `lb lock run --wait 30s`, or ?wait=30s in the admin API",
    )


def lock_lost_refusal(name: str, token: int, lock: Lock | None) -> Refusal:
    """Build the refusal for a fencing token that does not hold the lock."""
    now = f"held by {_describe_holder(lock)}" if lock else "free"
    return Refusal(
        RefusalCode.LOCK_LOST,
        f"fencing token {token} is not valid for lock {truncate_for_error(name)}, which is {now}",
        "stop the work that the lock protects, and acquire the lock again before you continue",
    )


def _check_acquire(command: AcquireLock) -> None:
    if not is_valid_name(command.lock):
        raise InvalidCommandError(
            f'"{truncate_for_error(command.lock)}" is not a valid lock name',
            "a name must have at most 63 characters: letters, digits, _ - and .",
        )
    if not command.owner or not is_valid_text(command.owner, OWNER_LENGTH_MAX):
        raise InvalidCommandError(f"the owner must be a string of 1 to {OWNER_LENGTH_MAX} characters")
    if type(command.ttl) not in (int, float) or not TTL_MIN <= command.ttl <= TTL_MAX:
        raise InvalidCommandError(
            f"the ttl of a lock must be from {TTL_MIN} s to {TTL_MAX // 3600} h",
            "renew the lock at intervals of one third of the ttl",
        )
    if type(command.wait) not in (int, float) or not 0 <= command.wait <= LOCK_WAIT_MAX_S:
        raise InvalidCommandError(f"the wait for a lock must not exceed {LOCK_WAIT_MAX_S // 60} minutes")
    if command.idempotency_key is None:
        raise InvalidCommandError("acquiring a lock requires an idempotency key")
