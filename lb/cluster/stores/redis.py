"""
A `Journal` in a Redis stream, on a single server with durable writes.

Redis can lose acknowledged writes if a replica takes over or if it syncs to disk only periodically.
Fencing tokens could then be issued twice. The server's settings are therefore checked on connecting
and reconnecting, and an unsafe server is rejected with an explanation.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Sequence
from typing import Any, Final

from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    ConnectionError,  # noqa: A004  # The redis-py exception.
    NoPermissionError,
    OutOfMemoryError,
    RedisError,
    ResponseError,
    TimeoutError,  # noqa: A004  # The redis-py exception.
)

from lb.cluster.stores.journal import (
    CALL_SECONDS_MAX,
    PAGE_ENTRIES,
    EntriesGone,
    JournalEntry,
    Saved,
    StoreAway,
    StoreError,
    StoreFull,
)
from lb.config.store import StorePlace, StoreTls

ENTRY_BYTES_MAX: Final = 4 << 20
WAIT_MS: Final = 1_000  # How long one XREAD blocks for the next entry.
VERSION_LEAST: Final = 7  # The first version that can number stream entries without its clock.

SAVE: Final = """
if (redis.call('HGET', KEYS[1], 'version') or '0') ~= ARGV[1] then return 0 end
redis.call('HSET', KEYS[1], 'version', ARGV[1] + 1, 'position', ARGV[2], 'data', ARGV[3])
return 1
"""


class RedisJournal:
    """A cluster's stream and snapshot, in keys prefixed with the store URL's path."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, place: StorePlace, password: str, tls: StoreTls | None) -> None:
        [self._server] = place.servers
        host, port = self._server.rsplit(":", 1)
        secure: dict[str, Any] = {}
        if tls is not None:
            files = {"ssl_ca_certs": tls.ca, "ssl_certfile": tls.cert, "ssl_keyfile": tls.key}
            secure = {"ssl": True, **{key: name or None for key, name in files.items()}}
        # Typed as Any because redis-py's annotations cover all of its client types together.
        self._redis: Any = Redis(
            host=host.strip("[]"),
            port=int(port),
            username=place.user or None,
            password=password or None,
            socket_connect_timeout=CALL_SECONDS_MAX,
            protocol=2,
            # By default, redis-py resends an unacknowledged write up to ten times.
            retry=Retry(NoBackoff(), 0),
            **secure,
        )
        self._log = f"{place.path}/log"
        self._snapshot = f"{place.path}/snapshot"
        self._is_sound = False  # The settings were checked since the last connection failure.

    async def open(self) -> None:
        await self.newest()

    async def close(self) -> None:
        await self._redis.aclose()

    async def append(self, name: str, data: bytes) -> None:
        await self._call(self._redis.execute_command("XADD", self._log, "0-*", "d", data))

    async def newest(self) -> int:
        found = await self._call(self._redis.xrevrange(self._log, count=1))
        return _number(found[0][0]) if found else 0

    async def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry], None]:
        if start:
            first = await self._read(start, 1)
            if not first or first[0].position != start:
                raise EntriesGone
            yield first
        while True:
            page = await self._read(start + 1, PAGE_ENTRIES) or await self._wait(start)
            if page and page[0].position != start + 1:
                raise EntriesGone
            if page:
                yield page
                start = page[-1].position

    async def _read(self, start: int, many: int) -> list[JournalEntry]:
        found = await self._call(self._redis.xrange(self._log, f"0-{start}", count=many))
        return [JournalEntry(_number(id_), fields[b"d"]) for id_, fields in found]

    async def _wait(self, after: int) -> list[JournalEntry]:
        """Return the entries after position `after`, waiting up to `WAIT_MS` for one."""
        wanted = self._redis.xread({self._log: f"0-{after}"}, PAGE_ENTRIES, WAIT_MS)
        found = await self._call(wanted, WAIT_MS / 1000)
        return [
            JournalEntry(_number(id_), fields[b"d"]) for _, some in found for id_, fields in some
        ]

    async def trim(self, position: int) -> None:
        await self._call(self._redis.xtrim(self._log, minid=f"0-{position}", approximate=False))

    async def snapshot(self) -> Saved | None:
        said = await self._call(self._redis.hgetall(self._snapshot))
        if not said:
            return None
        return Saved(int(said[b"position"]), said[b"data"], int(said[b"version"]))

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        return bool(
            await self._call(self._redis.eval(SAVE, 1, self._snapshot, replaces, position, data))
        )

    # --- Calls --------------------------------------------------------------------------------

    async def _call(self, asked: Awaitable[Any], longer: float = 0.0) -> Any:
        try:
            async with asyncio.timeout(CALL_SECONDS_MAX + longer):
                if not self._is_sound:
                    await self._require_sound()
                return await asked
        except (RedisError, OSError) as error:
            raise self._error(error) from None
        finally:
            if asyncio.iscoroutine(asked):
                asked.close()  # Avoids a warning if it was never awaited.

    def _error(self, error: Exception) -> StoreError:
        said = f"{self._server}: {str(error) or type(error).__name__}"
        match error:
            case OutOfMemoryError():
                return StoreFull(f"Redis is full: {error}", "raise maxmemory in the Redis config")
            case AuthenticationError() | NoPermissionError():
                return StoreError(said, "check cluster.store and cluster.store_password")
            case BusyLoadingError():
                return StoreAway(said, perhaps=False)
            case ConnectionError() | TimeoutError() | OSError():
                self._is_sound = False  # The server may return with different settings.
                return StoreAway(said, "check that Redis is running and reachable")
            case ResponseError() if "MISCONF" in str(error):
                return StoreFull(
                    f"Redis cannot write to its disk: {error}", "check the store's log"
                )
            case _:
                return StoreError(said, "see docs/how-to/external-stores.md")

    async def _require_sound(self) -> None:
        """Raise StoreError if the server could lose acknowledged writes."""
        info = await self._redis.info()
        always = await self._redis.config_get("appendfsync")
        wrong = [
            what
            for what, is_so in (
                (f"it is version {info['redis_version']}", _major(info) < VERSION_LEAST),
                ("it is a replica", info["role"] != "master"),
                ("it has replicas, which may take over", info["connected_slaves"] > 0),
                ("Redis Cluster mode is enabled", info.get("cluster_enabled", 0) > 0),
                ("appendonly is not yes", not info["aof_enabled"]),
                ("appendfsync is not always", always.get("appendfsync") != "always"),
                ("maxmemory-policy is not noeviction", info["maxmemory_policy"] != "noeviction"),
            )
            if is_so
        ]
        if wrong:
            raise StoreError(
                f"{self._server} could lose acknowledged writes: {', '.join(wrong)}",
                f"use a single server of Redis {VERSION_LEAST} or newer, with appendonly yes, "
                "appendfsync always and maxmemory-policy noeviction",
            )
        self._is_sound = True


def _number(id_: bytes) -> int:
    return int(id_.partition(b"-")[2])


def _major(info: dict[str, Any]) -> int:
    return int(str(info["redis_version"]).partition(".")[0])
