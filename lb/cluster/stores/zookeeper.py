"""
A `Journal` in ZooKeeper: each entry is a sequential znode whose number gives its position.

Sequence numbers have 32 bits, so entries occasionally continue under a new parent znode. The
version of the `epoch` znode selects the parent, and every append checks it. Numbers under one
parent have no gaps, and ZooKeeper counts all children ever created, so the next and last entries
are known without listing them.

kazoo runs its own threads, and the event loop never blocks on them. No request is submitted while
kazoo is disconnected, because it would queue each one and block at the 279th.
"""

import asyncio
import json
import logging
import secrets
import socket
import ssl
import threading
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from kazoo import exceptions as zk
from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError, SequentialThreadingHandler
from kazoo.interfaces import IAsyncResult
from kazoo.retry import KazooRetry
from kazoo.security import make_digest_acl

from lb.cluster.stores.journal import (
    CALL_TIMEOUT_S,
    EntriesCompacted,
    JournalEntry,
    StoredSnapshot,
    StoreError,
    StoreUnavailable,
)
from lb.config.sections.store import StoreLocation

ENTRY_BYTES_MAX: Final = 1_000_000  # ZooKeeper closes the connection on requests over 1 MiB.
CHUNK_BYTES: Final = 512 << 10
SESSION_TIMEOUT_S: Final = 10.0
READ_BATCH: Final = 64
TRIM_BATCH: Final = 500
WATCH_TIMEOUT_S: Final = 1.0  # How long to wait for a watch event before checking again.
RECONNECT_POLL_S: Final = 0.05  # Polling interval while waiting for a reconnect.
EPOCH_SIZE: Final = 1 << 32
EPOCH_ENTRIES: Final = 1 << 30  # A snapshot beyond this many entries starts a new epoch.

UNAVAILABLE_ERRORS = (
    zk.ConnectionClosedError,
    zk.ConnectionLoss,
    zk.OperationTimeoutError,
    zk.SessionExpiredError,
    zk.SessionMovedError,
    KazooTimeoutError,
)


class _TlsHandler(SequentialThreadingHandler):  # type: ignore[misc]  # kazoo has no annotations.
    """
    Opens kazoo's connections with Accord's TLS context, for which kazoo has no option.

    Each connection gets a new context, so that a renewed client certificate needs no reload.

    Attributes:
        failure: Why the latest handshake failed, or "". kazoo itself reports no reason.
    """

    def __init__(self, new_context: Callable[[], ssl.SSLContext]) -> None:
        super().__init__()
        self._new_context = new_context
        self.failure = ""

    def create_connection(
        self, address: tuple[str, int], hostname: str, timeout: float, **_: object
    ) -> ssl.SSLSocket:
        """Connect to `address`, whose certificate must be valid for `hostname`. This call blocks."""
        with socket.create_connection(address, timeout) as plain:  # `wrap_socket` detaches it.
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                secure = self._new_context().wrap_socket(plain, server_hostname=hostname)
            except (ssl.SSLError, StoreError) as error:
                self.failure = error.message if isinstance(error, StoreError) else str(error)
                raise ConnectionError(self.failure) from None  # kazoo then tries the next server.
        self.failure = ""
        return secure


class ZooKeeperJournal:
    """A cluster's znodes under the store URL's path. If `new_tls_context` is None, TLS is not used."""

    entry_bytes_max = ENTRY_BYTES_MAX

    def __init__(
        self, location: StoreLocation, password: str, new_tls_context: Callable[[], ssl.SSLContext] | None
    ) -> None:
        self._tls = None if new_tls_context is None else _TlsHandler(new_tls_context)
        self._client = KazooClient(
            ",".join(location.servers),
            timeout=SESSION_TIMEOUT_S,
            connection_retry=_retry_forever_policy(),
            auth_data=[("digest", f"{location.user}:{password}")] if location.user else None,
            default_acl=[make_digest_acl(location.user, password, all=True)] if location.user else None,
            use_ssl=self._tls is not None,
            handler=self._tls,
            logger=_silent_logger(),
        )
        self._servers = ", ".join(location.servers)
        self._root = f"/{location.path}"
        self._epoch = 0
        self._watch_fired = asyncio.Event()  # Set when the watch from `_wait_for_znode` fires.

    async def open(self) -> None:
        self._loop = asyncio.get_running_loop()
        connected = self._client.start_async()
        if not await asyncio.to_thread(connected.wait, CALL_TIMEOUT_S):
            raise self._unreachable_error()
        for name in ("log-0", "snapshots"):
            with suppress(zk.NodeExistsError):
                await self._call("create", f"{self._root}/{name}", makepath=True)
        with suppress(zk.NodeExistsError):
            await self._call("create", f"{self._root}/epoch")
        self._epoch = await self._latest_epoch()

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
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await ended.wait()

    # --- Entries ------------------------------------------------------------------------------

    async def append(self, name: str, data: bytes) -> None:
        while True:
            epoch = self._epoch
            transaction = (await self._wait_connected()).transaction()
            transaction.check(f"{self._root}/epoch", epoch)
            transaction.create(f"{self._epoch_path(epoch)}/e-", data, sequence=True)
            results = await self._await_result(transaction.commit_async())
            if not isinstance(results[0], Exception):
                return
            if not isinstance(results[0], zk.BadVersionError):
                raise self._to_store_error(_transaction_error(results))
            self._epoch = await self._latest_epoch()

    async def last_position(self) -> int:
        await self._call("sync", self._root)
        epoch = await self._latest_epoch()
        count = await self._count_entries_ever_created(epoch)
        if not count and epoch:
            epoch -= 1
            count = await self._count_entries_ever_created(epoch)
        return epoch * EPOCH_SIZE + count if count else 0

    async def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry]]:
        # Positions start at 1, so `number` is the next entry's.
        epoch, number = divmod(start, EPOCH_SIZE)
        if start:
            yield await self._read_entries(epoch, number - 1, 1)
        while True:
            newest = await self._latest_epoch()
            count = await self._count_entries_ever_created(epoch)
            if number < count:
                page = await self._read_entries(epoch, number, min(count - number, READ_BATCH))
                yield page
                number += len(page)
            elif epoch < newest:
                epoch, number = epoch + 1, 0
            else:
                await self._wait_for_znode(self._entry_path(epoch, number))

    async def _read_entries(self, epoch: int, first: int, count: int) -> list[JournalEntry]:
        numbers = range(first, first + count)
        client = await self._wait_connected()
        requests = [client.get_async(self._entry_path(epoch, number)) for number in numbers]
        try:
            found = [await self._await_result(each) for each in requests]
        except zk.NoNodeError:
            raise EntriesCompacted from None
        positions = (epoch * EPOCH_SIZE + number + 1 for number in numbers)
        return [JournalEntry(position, data) for position, (data, _) in zip(positions, found, strict=True)]

    async def _wait_for_znode(self, node: str) -> None:
        """Wait until the znode exists, for at most `WATCH_TIMEOUT_S`."""
        self._watch_fired.clear()
        # Always pass the same callback, or kazoo would accumulate one per call.
        if await self._call("exists", node, self._on_watch_event) is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(WATCH_TIMEOUT_S):
                    await self._watch_fired.wait()

    def _on_watch_event(self, _: object) -> None:
        with suppress(RuntimeError):  # The event loop has closed.
            self._loop.call_soon_threadsafe(self._watch_fired.set)

    async def trim(self, position: int) -> None:
        epoch, number = divmod(position, EPOCH_SIZE)
        for old in range(max(0, epoch - 1), epoch + 1):
            names = sorted(await self._call("get_children", self._epoch_path(old)))
            obsolete = [name for name in names if old < epoch or int(name[2:]) < number - 1]
            for at in range(0, len(obsolete), TRIM_BATCH):
                transaction = (await self._wait_connected()).transaction()
                for name in obsolete[at : at + TRIM_BATCH]:
                    transaction.delete(f"{self._epoch_path(old)}/{name}")
                await self._await_result(transaction.commit_async())

    def _epoch_path(self, epoch: int) -> str:
        return f"{self._root}/log-{epoch}"

    def _entry_path(self, epoch: int, number: int) -> str:
        return f"{self._epoch_path(epoch)}/e-{number:010}"

    async def _latest_epoch(self) -> int:
        stat = await self._call("exists", f"{self._root}/epoch")
        return int(stat.version) if stat else 0

    async def _count_entries_ever_created(self, epoch: int) -> int:
        """Return the number of entries ever created in an epoch, including deleted ones."""
        stat = await self._call("exists", self._epoch_path(epoch))
        return (stat.cversion + stat.numChildren) // 2 if stat else 0

    # --- Snapshots ----------------------------------------------------------------------------

    async def snapshot(self) -> StoredSnapshot | None:
        incomplete = ""
        while True:
            await self._call("sync", self._root)
            try:
                text, stat = await self._call("get", f"{self._root}/snapshot")
            except zk.NoNodeError:
                return None
            manifest = json.loads(text)
            if manifest["name"] == incomplete:  # A different name means that the snapshot was replaced.
                raise StoreError(
                    "parts of the registry snapshot in ZooKeeper are missing",
                    "restore ZooKeeper from a backup",
                )
            names = [self._chunk_path(manifest["name"], number) for number in range(manifest["chunks"])]
            with suppress(zk.NoNodeError):
                chunks = [(await self._call("get", name))[0] for name in names]
                return StoredSnapshot(manifest["position"], b"".join(chunks), stat.version + 1)
            incomplete = manifest["name"]

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        name = secrets.token_hex(8)
        before = await self._call("get_children", f"{self._root}/snapshots")
        chunks = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]
        for number, chunk in enumerate(chunks):
            await self._call("create", self._chunk_path(name, number), chunk)
        manifest = json.dumps({"position": position, "name": name, "chunks": len(chunks)}).encode()
        try:
            if replaces:
                await self._call("set", f"{self._root}/snapshot", manifest, replaces - 1)
            else:
                await self._call("create", f"{self._root}/snapshot", manifest)
        except zk.BadVersionError, zk.NodeExistsError:
            await self._delete_znodes([self._chunk_path(name, number) for number in range(len(chunks))])
            return False
        await self._delete_znodes([f"{self._root}/snapshots/{each}" for each in before])
        if position % EPOCH_SIZE >= EPOCH_ENTRIES:
            await self._start_next_log_parent(position // EPOCH_SIZE)
        return True

    async def _start_next_log_parent(self, epoch: int) -> None:
        with suppress(zk.NodeExistsError):
            await self._call("create", self._epoch_path(epoch + 1))
        with suppress(zk.BadVersionError):
            await self._call("set", f"{self._root}/epoch", b"", epoch)

    async def _delete_znodes(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            with suppress(zk.NoNodeError):
                await self._call("delete", node)

    def _chunk_path(self, name: str, number: int) -> str:
        return f"{self._root}/snapshots/{name}-{number:08}"

    # --- Calls --------------------------------------------------------------------------------

    async def _call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        client = await self._wait_connected()
        return await self._await_result(getattr(client, f"{method}_async")(*args, **kwargs))

    async def _wait_connected(self) -> KazooClient:
        """Return the client once it is connected. Raise StoreUnavailable after `CALL_TIMEOUT_S`."""
        deadline = self._loop.time() + CALL_TIMEOUT_S
        while not self._client.connected:
            if self._loop.time() > deadline:
                raise self._unreachable_error()
            await asyncio.sleep(RECONNECT_POLL_S)
        return self._client

    async def _await_result(self, result: IAsyncResult) -> Any:
        """Await a kazoo result. Errors about a znode pass through; others become StoreError."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()

        def finish() -> None:
            if not done.done():
                done.set_result(None)

        def on_result(_: object) -> None:
            with suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(finish)

        result.rawlink(on_result)
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                await done
            return result.get(block=False)
        except TimeoutError:
            raise StoreUnavailable(
                f"{self._servers}: no response from ZooKeeper", "check that ZooKeeper is running"
            ) from None
        except zk.NoNodeError, zk.NodeExistsError, zk.BadVersionError:
            raise
        except (*UNAVAILABLE_ERRORS, zk.KazooException) as error:
            raise self._to_store_error(error) from None

    def _unreachable_error(self) -> StoreUnavailable:
        if self._tls is not None and (failure := self._tls.failure):
            return StoreUnavailable(
                f"cannot connect to {self._servers} with TLS: {failure}",
                "check cluster.store_tls, and that each server's certificate has its name in cluster.store",
                maybe_applied=False,
            )
        hint = "check that ZooKeeper is running and has a quorum"
        hint += ", and check the certificates in cluster.store_tls" * self._client.use_ssl
        return StoreUnavailable(f"cannot reach {self._servers}", hint, maybe_applied=False)

    def _to_store_error(self, error: Exception) -> StoreError:
        message = f"{self._servers}: {str(error) or type(error).__name__}"
        if isinstance(error, UNAVAILABLE_ERRORS):
            return StoreUnavailable(message, "check that ZooKeeper is running and has a quorum")
        return StoreError(
            message,
            "check cluster.store and cluster.store_password, and see docs/reference/cluster.md#zookeeper",
        )


def _transaction_error(results: Sequence[Any]) -> Exception:
    """Return the error that aborted a transaction, ignoring the resulting rollback errors."""
    failures = [each for each in results if isinstance(each, Exception)]
    secondary = (zk.RolledBackError, zk.RuntimeInconsistency)
    return next((each for each in failures if not isinstance(each, secondary)), failures[0])


def _retry_forever_policy() -> KazooRetry:
    """
    Return a retry policy that makes kazoo reconnect indefinitely after any exception.

    By default, kazoo's connection thread exits permanently on some errors, such as running out of
    file descriptors during a DNS lookup.
    """
    retry = KazooRetry(max_tries=-1, max_delay=1)
    retry.retry_exceptions = (Exception,)
    return retry


def _silent_logger() -> logging.Logger:
    """Return a logger that silences kazoo. Accord logs the relevant errors itself."""
    quiet = logging.getLogger("kazoo.quiet")
    quiet.setLevel(logging.CRITICAL)
    return quiet
