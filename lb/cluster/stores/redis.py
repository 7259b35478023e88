"""
A `Journal` in a Redis stream, on a single server with durable writes.

Redis can lose acknowledged writes if a replica takes over or if it syncs to disk only periodically.
Fencing tokens could then be issued twice. The server's settings are therefore checked on connecting
and reconnecting, and an unsafe server is rejected with an explanation.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Awaitable, Iterable, Sequence
from typing import Any, Final

from redis.asyncio import Redis, SSLConnection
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
    CALL_TIMEOUT_S,
    PAGE_ENTRIES,
    EntriesCompacted,
    JournalEntry,
    StoredSnapshot,
    StoreError,
    StoreFull,
    StoreUnavailable,
)
from lb.config.sections.store import StoreLocation
from lb.support.host_port import split_host_port

ENTRY_BYTES_MAX: Final = 4 << 20
WAIT_MS: Final = 1_000  # How long one XREAD blocks for the next entry.
VERSION_MIN: Final = 7  # The first version that can number stream entries without its clock.

SAVE_SCRIPT: Final = """
if (redis.call('HGET', KEYS[1], 'version') or '0') ~= ARGV[1] then return 0 end
redis.call('HSET', KEYS[1], 'version', ARGV[1] + 1, 'position', ARGV[2], 'data', ARGV[3])
return 1
"""


class RedisJournal:
    """A cluster's stream and snapshot, in keys prefixed with the store URL's path."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, location: StoreLocation, password: str, tls: ssl.SSLContext | None) -> None:
        [self._server] = location.servers
        host, port = split_host_port(self._server)
        # Typed as Any because redis-py's annotations cover all of its client types together.
        self._redis: Any = Redis(
            host=host,
            port=int(port),
            username=location.user or None,
            password=password or None,
            socket_connect_timeout=CALL_TIMEOUT_S,
            protocol=2,
            # By default, redis-py resends an unacknowledged write up to ten times.
            retry=Retry(NoBackoff(), 0),
            ssl=tls is not None,
        )
        if tls is not None:
            self._redis.connection_pool.connection_class = _tls_connection_class(tls)
        self._log = f"{location.path}/log"
        self._snapshot = f"{location.path}/snapshot"
        self._settings_checked = False  # The settings were checked since the last connection failure.

    async def open(self) -> None:
        await self.last_position()

    async def close(self) -> None:
        await self._redis.aclose()

    async def append(self, name: str, data: bytes) -> None:
        await self._call(self._redis.execute_command("XADD", self._log, "0-*", "d", data))

    async def last_position(self) -> int:
        found = await self._call(self._redis.xrevrange(self._log, count=1))
        return _parse_position(found[0][0]) if found else 0

    async def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry]]:
        if start:
            first = await self._read_entries(start, 1)
            if not first or first[0].position != start:
                raise EntriesCompacted
            yield first
        while True:
            page = await self._read_entries(start + 1, PAGE_ENTRIES) or await self._wait_for_entries(start)
            if page and page[0].position != start + 1:
                raise EntriesCompacted
            if page:
                yield page
                start = page[-1].position

    async def _read_entries(self, start: int, count: int) -> list[JournalEntry]:
        found = await self._call(self._redis.xrange(self._log, f"0-{start}", count=count))
        return _parse_entries(found)

    async def _wait_for_entries(self, after: int) -> list[JournalEntry]:
        """Return the entries after position `after`, waiting up to `WAIT_MS` for one."""
        request = self._redis.xread({self._log: f"0-{after}"}, PAGE_ENTRIES, WAIT_MS)
        found = await self._call(request, WAIT_MS / 1000)
        return [entry for _, entries in found for entry in _parse_entries(entries)]

    async def trim(self, position: int) -> None:
        await self._call(self._redis.xtrim(self._log, minid=f"0-{position}", approximate=False))

    async def snapshot(self) -> StoredSnapshot | None:
        fields = await self._call(self._redis.hgetall(self._snapshot))
        if not fields:
            return None
        return StoredSnapshot(int(fields[b"position"]), fields[b"data"], int(fields[b"version"]))

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        return bool(
            await self._call(self._redis.eval(SAVE_SCRIPT, 1, self._snapshot, replaces, position, data))
        )

    # --- Calls --------------------------------------------------------------------------------

    async def _call(self, request: Awaitable[Any], extra_s: float = 0.0) -> Any:
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S + extra_s):
                if not self._settings_checked:
                    await self._require_durable_settings()
                return await request
        except (RedisError, OSError) as error:
            raise self._to_store_error(error) from None
        finally:
            if asyncio.iscoroutine(request):
                request.close()  # Avoids a warning if it was never awaited.

    def _to_store_error(self, error: Exception) -> StoreError:
        message = f"{self._server}: {str(error) or type(error).__name__}"
        match error:
            case OutOfMemoryError():
                return StoreFull(f"Redis is full: {error}", "raise maxmemory in the Redis config")
            case AuthenticationError() | NoPermissionError():
                return StoreError(message, "check cluster.store and cluster.store_password")
            case BusyLoadingError():
                return StoreUnavailable(message, maybe_applied=False)
            case ConnectionError() | TimeoutError() | OSError():
                self._settings_checked = False  # The server may return with different settings.
                return StoreUnavailable(message, "check that Redis is running and reachable")
            case ResponseError() if "MISCONF" in str(error):
                return StoreFull(f"Redis cannot write to its disk: {error}", "check the store's log")
            case _:
                return StoreError(message, "see docs/reference/cluster.md#redis-and-valkey")

    async def _require_durable_settings(self) -> None:
        """Raise StoreError if the server could lose acknowledged writes."""
        info = await self._redis.info()
        if info["loading"]:  # Redis reports `aof_enabled:0` until it has replayed its append-only file.
            raise BusyLoadingError("Redis is loading its data")
        syncs = await self._redis.config_get("*appendfsync*")
        problems = [
            problem
            for problem, applies in (
                (f"it is version {info['redis_version']}", _major_version(info) < VERSION_MIN),
                ("it is a replica", info["role"] != "master"),
                ("it has replicas, which may take over", info["connected_slaves"] > 0),
                ("Redis Cluster mode is enabled", info.get("cluster_enabled", 0) > 0),
                ("appendonly is not yes", not info["aof_enabled"]),
                ("appendfsync is not always", syncs.get("appendfsync") != "always"),
                ("no-appendfsync-on-rewrite is yes", syncs.get("no-appendfsync-on-rewrite") == "yes"),
                ("maxmemory-policy is not noeviction", info["maxmemory_policy"] != "noeviction"),
            )
            if applies
        ]
        if problems:
            raise StoreError(
                f"{self._server} could lose acknowledged writes: {', '.join(problems)}",
                f"use a single server of Redis {VERSION_MIN} or newer, with appendonly yes, "
                "appendfsync always, no-appendfsync-on-rewrite no and maxmemory-policy noeviction",
            )
        self._settings_checked = True


def _tls_connection_class(context: ssl.SSLContext) -> type[SSLConnection]:
    """Return a class of connections that use `context`, for which redis-py has no option."""

    class TlsConnection(SSLConnection):
        def _connection_arguments(self) -> dict[str, Any]:
            return {"host": self.host, "port": self.port, "ssl": context}

    return TlsConnection


def _parse_entries(found: Iterable[tuple[bytes, dict[bytes, bytes]]]) -> list[JournalEntry]:
    return [JournalEntry(_parse_position(id_), fields[b"d"]) for id_, fields in found]


def _parse_position(id_: bytes) -> int:
    return int(id_.partition(b"-")[2])


def _major_version(info: dict[str, Any]) -> int:
    return int(str(info["redis_version"]).partition(".")[0])
