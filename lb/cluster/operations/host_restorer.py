"""
Completes a restore that has too many host names for one log entry.

The instance that receives the backup stores the batches of names before it proposes anything. It
proposes them until all are applied, also after a loss of quorum or its own restart.
"""

import asyncio
import logging
from pathlib import Path
from typing import Final

from lb.cluster.log.registry_store import (
    PROPOSAL_ERRORS,
    NoQuorum,
    RefusedError,
    RegistryStore,
    UnknownOutcome,
    WriteNotStored,
)
from lb.errors import error_reason
from lb.registry.commands import RefusalCode, Reply, Restore
from lb.registry.host_backends import ExpireHosts
from lb.registry.host_commands import RestoreHosts
from lb.registry.hosts import HostTable
from lb.registry.pending_restore import PendingRestore
from lb.registry.serialize import from_dict, to_dict
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_format import DATA_FORMAT

log = logging.getLogger(__name__)

PENDING_RESTORE_FILE: Final = "pending-restore.json"
RETRY_DELAY_S = 0.5
REPEAT_HINT: Final = "check with `lb restore FILE --dry-run`, and repeat the restore if necessary"


class HostRestorer:
    """Proposes the commands of a restore. `run` must be running, to resume an interrupted one."""

    def __init__(self, store: RegistryStore, data_dir: str | Path) -> None:
        self._store = store
        self._path = Path(data_dir) / PENDING_RESTORE_FILE
        self._disk = AtomicFileIo()
        self._pending: PendingRestore | None = None
        self._is_loaded = False
        self._lock = asyncio.Lock()
        self._wakeup = asyncio.Event()

    async def restore(self, first: Restore, batches: list[RestoreHosts]) -> Reply:
        """
        Apply the result of `split_restore`, and return the reply to its last command or a refusal.

        Raises:
            NoQuorum, WriteNotStored, RefusedError: Nothing was restored.
            UnknownOutcome: If the restore has begun, it is completed in the background.
        """
        async with self._lock:
            try:
                await self._resume()  # This restore may be refused, so it cannot replace an earlier one.
                # A write without effect brings this member's copy of the host names up to date.
                await self._store.propose(ExpireHosts(names=(), by=first.by, at=first.at))
                before = self._store.registry.hosts
                self._pending = pending = await asyncio.to_thread(self._save, first, batches, before)
                try:
                    reply = await self._store.propose(first)
                except NoQuorum, WriteNotStored, RefusedError:
                    await self._forget()
                    raise
                if reply.refusal is not None:
                    await self._forget()
                    return reply
                try:
                    return await self._propose_batches(pending, reply.revision) or reply
                except PROPOSAL_ERRORS as error:
                    raise UnknownOutcome(
                        f"the backup is restored, except for some of its host names: {error.message}",
                        "this instance restores the remaining names as soon as the cluster accepts writes",
                    ) from None
            finally:
                self._wakeup.set()

    async def run(self) -> None:
        """Resume the restore that was interrupted before this start, and any that is interrupted later."""
        while True:
            self._wakeup.clear()
            try:
                async with self._lock:
                    await self._resume()
            except PROPOSAL_ERRORS as error:
                log.debug("the restore of host names is postponed: %s", error.message)
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                await self._wakeup.wait()

    async def _resume(self) -> None:
        if not self._is_loaded:
            self._pending, self._is_loaded = await asyncio.to_thread(self._load), True
        if (pending := self._pending) is None:
            return
        # A write without effect follows the earlier attempts in the log, so their outcomes are then known.
        await self._propose(ExpireHosts(names=(), by=pending.batches[0].by, at=pending.batches[0].at))
        revision = pending.begun_at(self._store.registry)
        if revision is None:
            log.warning("an interrupted restore had not begun, or is too old to resume; %s", REPEAT_HINT)
            await self._forget()
            return
        log.info("resuming the restore of host names")
        await self._propose_batches(pending, revision)

    async def _propose_batches(self, pending: PendingRestore, revision: int) -> Reply | None:
        """Propose the remaining batches of a restore that began at `revision`. Return the last reply."""
        reply = None
        for command in pending.remaining_commands(lambda: self._store.registry):
            if pending.is_superseded(self._store.registry, revision):
                reply = pending.superseded_reply(self._store.registry)
            else:
                reply = await self._propose(command)
            if reply.refusal is not None:
                log.warning("some host names were not restored: %s; %s", reply.refusal.detail, REPEAT_HINT)
                break
        await self._forget()
        return reply

    async def _propose(self, command: RestoreHosts | ExpireHosts) -> Reply:
        reply = await self._store.propose(command)
        if reply.refusal is not None and reply.refusal.code is RefusalCode.MOVED:
            raise WriteNotStored(reply.refusal.detail, reply.refusal.hint)  # The migration may be undone.
        return reply

    def _save(self, first: Restore, batches: list[RestoreHosts], before: HostTable) -> PendingRestore:
        pending = PendingRestore.of(first, batches, before)
        try:
            self._disk.replace(self._path, encode_checksummed(DATA_FORMAT, to_dict(pending)))
        except (OSError, NotDurableError) as error:
            raise WriteNotStored(
                f"cannot write {self._path}, so nothing was restored: {error_reason(error)}",
                "check the disk that holds instance.data_dir",
            ) from error
        return pending

    def _load(self) -> PendingRestore | None:
        try:
            body = self._disk.read_checksummed(self._path, DATA_FORMAT)
            return None if body is None else from_dict(PendingRestore, body)
        except (OSError, CorruptFileError, KeyError, TypeError, ValueError, AttributeError) as error:
            log.error("cannot resume a restore from %s: %s; %s", self._path, error_reason(error), REPEAT_HINT)
            return None

    async def _forget(self) -> None:
        self._pending = None
        try:
            await asyncio.to_thread(self._disk.remove, self._path)
        except OSError as error:
            log.warning("cannot remove %s: %s", self._path, error_reason(error))
