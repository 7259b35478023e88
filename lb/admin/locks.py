"""
Distributed lock endpoints: acquire, wait, renew and release.

A lock's TTL starts after the request was made, so a lock that is granted quickly cannot have
expired yet. After a longer wait, for the log or in the queue, the handler renews the lock with the
leader for its full TTL before it reports success.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any
from uuid import uuid4

from aiohttp import web

from lb.admin.connections import AdminConnection
from lb.admin.controller_api import Instance
from lb.admin.middleware import (
    flag,
    idempotency_key,
    only,
    read_object,
    respond,
    seconds_in,
    wall_time,
)
from lb.admin.operations import Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.reads import confirm
from lb.admin.writes import by_of, decide, refuse
from lb.cluster.proposals import PROPOSAL_ERRORS, NoQuorum, RefusedError, UnknownOutcome
from lb.config.value_types import as_whole
from lb.registry import (
    Asker,
    By,
    EndLocks,
    Lock,
    Outcome,
    Registry,
    ReleaseLock,
    Reply,
    TakeLock,
    whole_plain,
)
from lb.registry.locks import is_own

TTL_DEFAULT = 30.0
FRESH_SHARE = 1 / 3  # A lock granted within this fraction of its TTL needs no renewal.
WAITS_MAX = 512  # Maximum number of requests waiting for locks on this instance.
CLAIM_AGAIN = 0.1  # Seconds between renewal attempts while there is no leader.
AGAIN_MIN = 1.0  # Minimum remaining wait, in seconds, for rejoining the queue.

Plain = dict[str, Any]


class Locks:
    """Handlers for `/v1/locks`, and the requests that are waiting for a lock."""

    def __init__(self, instance: Instance, clock: Callable[[], float] | None = None) -> None:
        self._instance = instance
        self._clock = clock or since_boot
        # Lock name -> {future: request ID}. A retried request appears twice if the loss of its
        # first connection has not been noticed yet.
        self._waits: dict[str, dict[asyncio.Future[None], str]] = {}
        self._stopping = False
        instance.store.subscribe(self._look)

    def stop(self) -> None:
        """End all waits, so that the clients can retry on another instance."""
        self._stopping = True
        for waits in self._waits.values():
            for wait in waits:
                if not wait.done():
                    wait.set_result(None)

    @Operation("GET", "/v1/locks", Need.READ, "Locks", takes="consistent")
    async def list(self, request: web.Request) -> web.Response:
        """List the locks that are held."""
        registry = await self._registry(request)
        shown = [lock_as_plain(name, lock) for name, lock in sorted(registry.locks.items())]
        return respond({"revision": registry.revision, "locks": shown})

    @Operation("GET", "/v1/locks/{name}", Need.READ, "Lock", takes="consistent")
    async def get(self, request: web.Request) -> web.Response:
        """Get a lock's holder and waiters."""
        registry = await self._registry(request)
        name = request.match_info["name"]
        lock = registry.locks.get(name)
        if lock is None:
            raise ApiProblem("not-found", f"the lock {name[:80]} is not held")
        return respond(lock_as_plain(name, lock))

    @Operation(
        "PUT",
        "/v1/locks/{name}",
        Need.WRITE,
        "Lock",
        body="LockRequest",
        takes="wait_lock note key",
        statuses="200 201",
    )
    async def put(self, request: web.Request) -> web.Response:
        """Acquire a lock, or renew it by sending its fencing `token`."""
        name = _not_own(request.match_info["name"])
        body = only(await read_object(request), "owner", "ttl", "token")
        if "token" in body:
            return await self._renew(name, token_in(body["token"]))
        owner = body.get("owner")
        if not isinstance(owner, str):
            raise ApiProblem(
                "bad-request",
                '"owner" must be a string that identifies the lock\'s holder',
                'for example "backup on db1"',
            )
        command = TakeLock(
            lock=name,
            owner=owner,
            ttl=TTL_DEFAULT if (ttl := seconds_in(body.get("ttl"), "ttl")) is None else ttl,
            wait=seconds_in(request.query.get("wait"), "wait") or 0.0,
            by=by_of(request, self._instance),
            at=wall_time(),
            idempotency_key=idempotency_key(request),
        )
        until = self._clock() + command.wait
        lock = await self._take(request, command)
        while lock is None and self._clock() < until - AGAIN_MIN and not self._is_over(request):
            # The lock was granted while this machine was paused and has been lost since, so queue
            # again.
            left = max(until - self._clock(), 0.0)
            again = replace(command, wait=left, at=wall_time(), idempotency_key=uuid4().hex)
            lock = await self._take(request, again)
        if lock is None:
            raise self._in_vain(command)
        return respond(lock_as_plain(name, lock), 201)

    async def _take(self, request: web.Request, command: TakeLock) -> Lock | None:
        """Acquire a lock, queueing if necessary. Return None if the wait ends without it."""
        began = self._clock()
        reply = await self._decide(command)
        lock = reply.locks[command.lock]
        if reply.outcome is Outcome.QUEUED:
            return await self._wait(request, command)
        assert lock is not None, "internal error: a lock that was just acquired is missing"
        if reply.repeated or self._clock() > began + command.ttl * FRESH_SHARE:
            await self._instance.group.renew_lock(command.lock, lock.token)
        return lock

    @Operation("DELETE", "/v1/locks/{name}", Need.WRITE, takes="token note key")
    async def delete(self, request: web.Request) -> web.Response:
        """Release a lock."""
        _not_own(request.match_info["name"])
        if "token" not in request.query:
            raise ApiProblem(
                "bad-request",
                "releasing a lock requires its fencing token, the number that was "
                "returned when the lock was acquired",
                "add ?token=N, or force the release with `lb lock break`",
            )
        return await self._release(request, token=token_in(request.query["token"]))

    @Operation("POST", "/v1/locks/{name}/break", Need.ADMIN, takes="note key")
    async def break_(self, request: web.Request) -> web.Response:
        """Release a lock by force, regardless of its holder."""
        await read_object(request)
        return await self._release(request, force=True)

    async def _release(self, request: web.Request, **how: Any) -> web.Response:
        command = ReleaseLock(
            lock=request.match_info["name"],
            by=by_of(request, self._instance),
            at=wall_time(),
            idempotency_key=idempotency_key(request),
            **how,
        )
        reply = await self._decide(command)
        return respond({"revision": reply.revision})

    async def _renew(self, name: str, token: int) -> web.Response:
        await self._instance.group.renew_lock(name, token)
        lock = self._instance.store.registry.locks.get(name)
        if lock is None or lock.token != token:  # This instance lags behind the leader.
            return respond({"name": name, "token": token})
        return respond(lock_as_plain(name, lock))

    async def _decide(self, command: TakeLock | ReleaseLock) -> Reply:
        reply = await decide(self._instance, command)
        held = reply.locks.get(command.lock)
        refuse(reply, **({"holder": holder_as_plain(held)} if held else {}))
        return reply

    async def _registry(self, request: web.Request) -> Registry:
        if flag(request, "consistent"):
            await confirm(self._instance)
        return self._instance.store.registry

    # Waiting in the queue

    async def _wait(self, request: web.Request, command: TakeLock) -> Lock | None:
        """Wait for the lock and claim it. On any other outcome, leave the queue."""
        lock: Lock | None = None
        try:
            if await self._comes(request, command):
                lock = await self._claimed(command)
        finally:
            if lock is None and not self._waits_still(command):
                await asyncio.shield(self._leave(command))
        return lock

    def _is_over(self, request: web.Request) -> bool:
        """Return whether the client has disconnected or this instance is shutting down."""
        visit = request.protocol
        assert isinstance(visit, AdminConnection), (
            "internal error: the request has no admin connection"
        )
        return visit.lost.done() or self._stopping

    async def _comes(self, request: web.Request, command: TakeLock) -> bool:
        """
        Wait for the request to leave the queue. Return False on timeout, disconnect or shutdown.
        """
        if not command.wait:  # An earlier attempt queued this request, but this one does not wait.
            return False
        if sum(map(len, self._waits.values())) >= WAITS_MAX:
            raise ApiProblem(
                "busy",
                f"{WAITS_MAX} requests are already waiting for locks on this instance",
                "try again later",
            )
        visit = request.protocol
        assert isinstance(visit, AdminConnection), (
            "internal error: the request has no admin connection"
        )
        comes = asyncio.get_running_loop().create_future()
        waits = self._waits.setdefault(command.lock, {})
        waits[comes] = command.request
        self._look(self._instance.store.registry)
        try:
            await asyncio.wait(
                {comes, visit.lost}, timeout=command.wait, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            del waits[comes]
            if not waits:
                self._waits.pop(command.lock, None)
        return comes.done() and not visit.lost.done() and not self._stopping

    def _waits_still(self, command: TakeLock) -> bool:
        """Return whether another handler on this instance waits with the same request ID."""
        return command.request in self._waits.get(command.lock, {}).values()

    def _look(self, registry: Registry) -> None:
        """Wake the waiters whose requests are no longer queued in the registry."""
        for name, waits in self._waits.items():
            lock = registry.locks.get(name)
            in_line = {each.request for each in lock.waiting} if lock else set()
            for comes, request in waits.items():
                if request not in in_line and not comes.done():
                    comes.set_result(None)

    async def _claimed(self, command: TakeLock) -> Lock | None:
        """Renew the lock with the leader for its full TTL. Return None if that does not succeed."""
        until = self._clock() + command.ttl
        while self._clock() < until:
            lock = self._instance.store.registry.locks.get(command.lock)
            if lock is None or lock.holder.request != command.request:
                return None
            try:
                await self._instance.group.renew_lock(command.lock, lock.token)
            except RefusedError:
                return None
            except (NoQuorum, UnknownOutcome):
                await asyncio.sleep(CLAIM_AGAIN)
            else:
                return lock
        return None

    async def _leave(self, command: TakeLock) -> None:
        """Give up this request's lock or queue position. If that fails, it expires later."""
        ends = ((command.lock, command.request),)
        by = By(command.by.token, self._instance.name, "lock")
        with suppress(*PROPOSAL_ERRORS):
            await self._instance.store.propose(EndLocks(ends=ends, by=by, at=wall_time()))

    def _in_vain(self, command: TakeLock) -> ApiProblem:
        if self._stopping:
            return ApiProblem(
                "busy",
                "this instance is shutting down",
                "use another instance, or try again shortly",
            )
        lock = self._instance.store.registry.locks.get(command.lock)
        return ApiProblem(
            "lock-held",
            f"the lock {command.lock} was not released within {command.wait:g} s",
            "try again with a longer wait",
            holder=lock and holder_as_plain(lock),
        )


def _not_own(name: str) -> str:
    if is_own(name):
        raise ApiProblem(
            "insufficient-role",
            f"the lock {name} is reserved for coordinating ACME certificate requests",
            "choose another name",
        )
    return name


def since_boot() -> float:
    """Return monotonic time in seconds, including time that the machine was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def lock_as_plain(name: str, lock: Lock) -> Plain:
    """Return a lock in the admin API's JSON format."""
    return {
        "name": name,
        **holder_as_plain(lock),
        "waiting": [_asker(each) for each in lock.waiting],
    }


def holder_as_plain(lock: Lock) -> Plain:
    """Return a lock's holder in the admin API's JSON format."""
    return {**_asker(lock.holder), "token": lock.token, "since": lock.at}


def _asker(asker: Asker) -> Plain:
    return {"owner": asker.owner, "ttl": asker.ttl, "by": whole_plain(asker.by)}


def token_in(value: object) -> int:
    """Parse a fencing token from a JSON value or a query parameter."""
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) < 20:
        return int(value)
    value = as_whole(value)
    if type(value) is int and value >= 0:
        return value
    raise ApiProblem(
        "bad-request", "the token must be the integer that was returned when the lock was acquired"
    )
