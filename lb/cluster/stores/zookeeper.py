"""
A `Journal` in ZooKeeper: each entry is a sequential znode whose number gives its position.

Sequence numbers have 32 bits, so entries occasionally continue under a new parent znode. The
version of the `epoch` znode selects the parent, and every append checks it. Numbers under one
parent have no gaps, and ZooKeeper counts all children ever created, so the next and last entries
are known without listing them.

kazoo runs its own threads, and the event loop never blocks on them. No request is submitted while
kazoo is disconnected, because it would queue each one and block at the 279th.
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import threading
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Any, Final

from kazoo import exceptions as zk
from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.interfaces import IAsyncResult
from kazoo.retry import KazooRetry
from kazoo.security import make_digest_acl

from lb.cluster.stores.journal import (
    CALL_SECONDS_MAX,
    EntriesGone,
    JournalEntry,
    Saved,
    StoreAway,
    StoreError,
)
from lb.config.store import StorePlace, StoreTls

ENTRY_BYTES_MAX: Final = 1_000_000  # ZooKeeper closes the connection on requests over 1 MiB.
CHUNK_BYTES: Final = 512 << 10
SESSION_SECONDS: Final = 10.0
READ_AT_ONCE: Final = 64
TRIMMED_AT_ONCE: Final = 500
WAIT_SECONDS: Final = 1.0  # How long to wait for a watch event before checking again.
LOOK_SECONDS: Final = 0.05  # Polling interval while waiting for a reconnect.
NUMBERS: Final = 1 << 32
EPOCH_ENTRIES: Final = 1 << 30  # A snapshot beyond this many entries starts a new epoch.

AWAY = (
    zk.ConnectionClosedError,
    zk.ConnectionLoss,
    zk.OperationTimeoutError,
    zk.SessionExpiredError,
    zk.SessionMovedError,
    KazooTimeoutError,
)


class ZooKeeperJournal:
    """A cluster's znodes under the store URL's path."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(self, place: StorePlace, password: str, tls: StoreTls | None) -> None:
        files = {"ca": tls.ca, "certfile": tls.cert, "keyfile": tls.key} if tls else {}
        self._client = KazooClient(
            ",".join(place.servers),
            timeout=SESSION_SECONDS,
            connection_retry=_patience(),
            auth_data=[("digest", f"{place.user}:{password}")] if place.user else None,
            default_acl=[make_digest_acl(place.user, password, all=True)] if place.user else None,
            use_ssl=tls is not None,
            logger=_quiet(),
            **{key: name or None for key, name in files.items()},
        )
        self._servers = ", ".join(place.servers)
        self._root = f"/{place.path}"
        self._epoch = 0
        self._there = asyncio.Event()  # Set when the watch from `_wait_for` fires.

    async def open(self) -> None:
        self._loop = asyncio.get_running_loop()
        there = self._client.start_async()
        if not await asyncio.to_thread(there.wait, CALL_SECONDS_MAX):
            raise self._unreachable()
        for name in ("log-0", "snapshots"):
            with suppress(zk.NodeExistsError):
                await self._call("create", f"{self._root}/{name}", makepath=True)
        with suppress(zk.NodeExistsError):
            await self._call("create", f"{self._root}/epoch")
        self._epoch = await self._newest_epoch()

    async def close(self) -> None:
        """Close the session in a daemon thread, so an unresponsive server cannot block exit."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def end() -> None:
            with suppress(zk.WriterNotClosedException):  # kazoo is still trying to connect.
                self._client.stop()
                self._client.close()
            with suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(ended.set)

        threading.Thread(target=end, name="zookeeper-goodbye", daemon=True).start()
        with suppress(TimeoutError):
            async with asyncio.timeout(CALL_SECONDS_MAX):
                await ended.wait()

    # --- Entries ------------------------------------------------------------------------------

    async def append(self, name: str, data: bytes) -> None:
        while True:
            epoch = self._epoch
            transaction = (await self._connected()).transaction()
            transaction.check(f"{self._root}/epoch", epoch)
            transaction.create(f"{self._log(epoch)}/e-", data, sequence=True)
            results = await self._wait(transaction.commit_async())
            if not isinstance(results[0], Exception):
                return
            if not isinstance(results[0], zk.BadVersionError):
                raise self._error(_cause(results))
            self._epoch = await self._newest_epoch()

    async def newest(self) -> int:
        await self._call("sync", self._root)
        epoch = await self._newest_epoch()
        count = await self._count(epoch)
        if not count and epoch:
            epoch -= 1
            count = await self._count(epoch)
        return epoch * NUMBERS + count if count else 0

    async def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry], None]:
        # Positions start at 1, so `number` is the next entry's.
        epoch, number = divmod(start, NUMBERS)
        if start:
            yield await self._read(epoch, number - 1, 1)
        while True:
            newest = await self._newest_epoch()
            count = await self._count(epoch)
            if number < count:
                page = await self._read(epoch, number, min(count - number, READ_AT_ONCE))
                yield page
                number += len(page)
            elif epoch < newest:
                epoch, number = epoch + 1, 0
            else:
                await self._wait_for(self._node(epoch, number))

    async def _read(self, epoch: int, first: int, many: int) -> list[JournalEntry]:
        numbers = range(first, first + many)
        client = await self._connected()
        asked = [client.get_async(self._node(epoch, number)) for number in numbers]
        try:
            found = [await self._wait(each) for each in asked]
        except zk.NoNodeError:
            raise EntriesGone from None
        places = (epoch * NUMBERS + number + 1 for number in numbers)
        return [JournalEntry(place, data) for place, (data, _) in zip(places, found, strict=True)]

    async def _wait_for(self, node: str) -> None:
        """Wait until the znode exists, for at most `WAIT_SECONDS`."""
        self._there.clear()
        # Always pass the same callback, or kazoo would accumulate one per call.
        if await self._call("exists", node, self._tell) is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_SECONDS):
                    await self._there.wait()

    def _tell(self, _: object) -> None:
        with suppress(RuntimeError):  # The event loop has closed.
            self._loop.call_soon_threadsafe(self._there.set)

    async def trim(self, position: int) -> None:
        epoch, number = divmod(position, NUMBERS)
        for old in range(max(0, epoch - 1), epoch + 1):
            names = sorted(await self._call("get_children", self._log(old)))
            gone = [name for name in names if old < epoch or int(name[2:]) < number - 1]
            for at in range(0, len(gone), TRIMMED_AT_ONCE):
                transaction = (await self._connected()).transaction()
                for name in gone[at : at + TRIMMED_AT_ONCE]:
                    transaction.delete(f"{self._log(old)}/{name}")
                await self._wait(transaction.commit_async())

    def _log(self, epoch: int) -> str:
        return f"{self._root}/log-{epoch}"

    def _node(self, epoch: int, number: int) -> str:
        return f"{self._log(epoch)}/e-{number:010}"

    async def _newest_epoch(self) -> int:
        stat = await self._call("exists", f"{self._root}/epoch")
        return int(stat.version) if stat else 0

    async def _count(self, epoch: int) -> int:
        """Return the number of entries ever created in an epoch, including deleted ones."""
        stat = await self._call("exists", self._log(epoch))
        return (stat.cversion + stat.numChildren) // 2 if stat else 0

    # --- Snapshots ----------------------------------------------------------------------------

    async def snapshot(self) -> Saved | None:
        while True:
            await self._call("sync", self._root)
            try:
                text, stat = await self._call("get", f"{self._root}/snapshot")
                said = json.loads(text)
                names = [self._chunk(said["name"], number) for number in range(said["chunks"])]
                chunks = [(await self._call("get", name))[0] for name in names]
            except zk.NoNodeError:
                if await self._call("exists", f"{self._root}/snapshot") is None:
                    return None
                continue  # The snapshot was replaced during the read.
            return Saved(said["position"], b"".join(chunks), stat.version + 1)

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        name = secrets.token_hex(8)
        before = await self._call("get_children", f"{self._root}/snapshots")
        chunks = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]
        for number, chunk in enumerate(chunks):
            await self._call("create", self._chunk(name, number), chunk)
        said = json.dumps({"position": position, "name": name, "chunks": len(chunks)}).encode()
        try:
            if replaces:
                await self._call("set", f"{self._root}/snapshot", said, replaces - 1)
            else:
                await self._call("create", f"{self._root}/snapshot", said)
        except (zk.BadVersionError, zk.NodeExistsError):
            await self._forget([self._chunk(name, number) for number in range(len(chunks))])
            return False
        await self._forget([f"{self._root}/snapshots/{each}" for each in before])
        if position % NUMBERS >= EPOCH_ENTRIES:
            await self._begin_epoch(position // NUMBERS)
        return True

    async def _begin_epoch(self, epoch: int) -> None:
        with suppress(zk.NodeExistsError):
            await self._call("create", self._log(epoch + 1))
        with suppress(zk.BadVersionError):
            await self._call("set", f"{self._root}/epoch", b"", epoch)

    async def _forget(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            with suppress(zk.NoNodeError):
                await self._call("delete", node)

    def _chunk(self, name: str, number: int) -> str:
        return f"{self._root}/snapshots/{name}-{number:08}"

    # --- Calls --------------------------------------------------------------------------------

    async def _call(self, what: str, *words: Any, **more: Any) -> Any:
        client = await self._connected()
        return await self._wait(getattr(client, f"{what}_async")(*words, **more))

    async def _connected(self) -> KazooClient:
        """Return the client once it is connected. Raise StoreAway after `CALL_SECONDS_MAX`."""
        until = self._loop.time() + CALL_SECONDS_MAX
        while not self._client.connected:
            if self._loop.time() > until:
                raise self._unreachable()
            await asyncio.sleep(LOOK_SECONDS)
        return self._client

    async def _wait(self, result: IAsyncResult) -> Any:
        """Await a kazoo result. Errors about a znode pass through; others become StoreError."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()

        def finish() -> None:
            if not done.done():
                done.set_result(None)

        def tell(_: object) -> None:
            with suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(finish)

        result.rawlink(tell)
        try:
            async with asyncio.timeout(CALL_SECONDS_MAX):
                await done
            return result.get(block=False)
        except TimeoutError:
            raise StoreAway(
                f"{self._servers}: no response from ZooKeeper", "check that ZooKeeper is running"
            ) from None
        except (zk.NoNodeError, zk.NodeExistsError, zk.BadVersionError):
            raise
        except (*AWAY, zk.KazooException) as error:
            raise self._error(error) from None

    def _unreachable(self) -> StoreAway:
        hint = "check that ZooKeeper is running and has a quorum"
        hint += ", and check the certificates in cluster.store_tls" * self._client.use_ssl
        return StoreAway(f"cannot reach {self._servers}", hint, perhaps=False)

    def _error(self, error: Exception) -> StoreError:
        said = f"{self._servers}: {str(error) or type(error).__name__}"
        if isinstance(error, AWAY):
            return StoreAway(said, "check that ZooKeeper is running and has a quorum")
        return StoreError(
            said,
            "check cluster.store and cluster.store_password, and see "
            "docs/how-to/external-stores.md",
        )


def _cause(results: Sequence[Any]) -> Exception:
    """Return the error that aborted a transaction, ignoring the resulting rollback errors."""
    failures = [each for each in results if isinstance(each, Exception)]
    followed = (zk.RolledBackError, zk.RuntimeInconsistency)
    return next((each for each in failures if not isinstance(each, followed)), failures[0])


def _patience() -> KazooRetry:
    """
    Return a retry policy that makes kazoo reconnect indefinitely after any exception.

    By default, kazoo's connection thread exits permanently on some errors, such as running out of
    file descriptors during a DNS lookup.
    """
    retry = KazooRetry(max_tries=-1, max_delay=1)
    retry.retry_exceptions = (Exception,)
    return retry


def _quiet() -> logging.Logger:
    """Return a logger that silences kazoo. Accord logs the relevant errors itself."""
    quiet = logging.getLogger("kazoo.quiet")
    quiet.setLevel(logging.CRITICAL)
    return quiet
