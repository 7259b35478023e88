"""
Lets only one drain at a time rely on another tier of a `failover` chain, in the whole cluster.

The registry guards each upstream by itself, and knows no chains. Without this lock, two members could drain
a pool and its standby concurrently, each in the belief that the other one serves.
"""

import logging
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.controller_api import ControllerApi
from lb.cluster.log.registry_store import UnknownOutcome
from lb.errors import AccordError
from lb.registry.locks import AcquireLock, EndLocks
from lb.registry.values import Actor
from lb.support.wall_clock import wall_time

log = logging.getLogger("lb.admin")

TIER_LOCK: Final = "accord-drain-of-a-tier"
TTL_S: Final = 30.0  # Longer than a write can take.
WAIT_S: Final = 5.0


@asynccontextmanager
async def holding_tier_lock(instance: ControllerApi, by: Actor) -> AsyncIterator[None]:
    """
    Hold the lock. The local registry then has the changes of all earlier holders.

    Raises:
        ApiProblem: The lock was not acquired within `WAIT_S`.
    """
    acquire = AcquireLock(
        lock=TIER_LOCK,
        owner=instance.name,
        ttl=TTL_S,
        wait=WAIT_S,
        by=by,
        at=wall_time(),
        idempotency_key=secrets.token_hex(16),
    )

    def is_held() -> bool:
        lock = instance.store.registry.locks.get(TIER_LOCK)
        return lock is not None and lock.holder.request == acquire.request

    try:
        await instance.store.propose(acquire)
    except UnknownOutcome as error:  # Only the lock is in doubt, and the wait shows whether it is held.
        log.info("lock %s may not have been acquired: %s", TIER_LOCK, error.message)
    try:
        if not await instance.cluster.member.wait_until(is_held, WAIT_S):
            raise ApiProblem(
                "conflict",
                f"nothing was changed, because this drain relies on another tier, and the lock {TIER_LOCK}"
                " was not available",
                "repeat the command; `lb lock list` shows the holder",
            )
        yield
    finally:
        await _release(instance, acquire)


async def _release(instance: ControllerApi, acquire: AcquireLock) -> None:
    """Release the lock, or leave its queue. A failure must not hide the result of the drain."""
    end = EndLocks(requests=((TIER_LOCK, acquire.request),), by=acquire.by, at=wall_time())
    try:
        await instance.store.propose(end)
    except AccordError as error:
        log.warning("cannot release lock %s, so it expires in %g s: %s", TIER_LOCK, TTL_S, error.message)
