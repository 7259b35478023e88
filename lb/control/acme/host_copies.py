"""
Keeps a copy of each runtime host name's certificate on every member.

The member that obtains a certificate sends it to the others before it records it in the registry, so
that the certificate survives that member. A member whose file is missing, outdated or damaged fetches it.
Certificates travel encrypted with a key from the ACME secret, like those of the config file's names.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Annotated, Final

from pydantic import Field

from lb.cluster.member import ClusterMember
from lb.cluster.transport.rpc import Call, Done, RpcHandler
from lb.control.acme.account import AcmeAccount
from lb.control.acme.holds import Hold, Holds
from lb.control.acme.host_files import CertificateFile, HostFiles, parse_file
from lb.control.acme.renewal import LOCK_WAIT_S, PEER_TIMEOUT_S, WRITE_ERRORS
from lb.errors import error_reason
from lb.registry import HostTable, RefusalError
from lb.registry.host_commands import check_host_name
from lb.support.host_shards import SHARDS, shard_of
from lb.support.log_throttle import LogThrottle

log = logging.getLogger(__name__)

FETCH_BATCH_MAX: Final = 100  # Certificates per call.
FETCH_RETRY_S: Final = 5.0
FETCH_TIMEOUT_S: Final = 10.0
SWEEP_STEP_S: Final = 15.0  # One shard is checked per step, so all files are checked in about an hour.
LOG_INTERVAL_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class HostCertificates:
    """
    The certificates that a member has for a request, and what it knows about the CA.

    Attributes:
        encrypted: The files, by name.
        issuers: The `HostCertificate.issuer` of each site whose challenges the member can serve.
        holds: For a request with one name, the rate limits that may delay its order.
    """

    encrypted: dict[str, str] = field(default_factory=dict)
    issuers: dict[str, str] = field(default_factory=dict)
    holds: tuple[Hold, ...] = ()


class GetHostCertificates(Call[HostCertificates], method="host_certificates"):
    """Get the certificates of runtime host names that were obtained after the given Unix times."""

    newer_than: Annotated[dict[str, int], Field(max_length=FETCH_BATCH_MAX)]


class PutHostCertificate(Call[Done], method="put_host_certificate"):
    """Store the new certificate of a runtime host name."""

    hostname: str
    encrypted: str


@dataclass(frozen=True, slots=True)
class CopyDeps:
    """
    What `HostCopies` needs from the rest of the controller.

    Attributes:
        account: Returns the ACME account, or None if the config uses no ACME.
        issuers: Returns `HostCertificates.issuers`.
        on_lost: Receives a name whose recorded certificate no member has.
        wall: Returns Unix time.
    """

    cluster: ClusterMember
    files: HostFiles
    holds: Holds
    account: Callable[[], AcmeAccount | None]
    issuers: Callable[[], dict[str, str]]
    on_lost: Callable[[str], None]
    wall: Callable[[], float]


class HostCopies:
    """Makes this member's files match the registry, and shares them with the other members."""

    def __init__(self, deps: CopyDeps) -> None:
        self._deps = deps
        self._cluster, self._files = deps.cluster, deps.files
        self._clock = asyncio.get_running_loop().time
        self._wake = asyncio.Event()
        self._checked: HostTable | None = None  # The table that the files were last compared with.
        self._suspects: set[str] = set()  # Names whose file a worker could not load.
        self._missing: dict[str, float] = {}  # Since when each name's file is needed (loop clock).
        self._log_throttle = LogThrottle(LOG_INTERVAL_S)

    def rpc_handlers(self) -> list[RpcHandler]:
        """Return the handlers of the other members' calls."""
        return [GetHostCertificates.handled_by(self._share), PutHostCertificate.handled_by(self._receive)]

    def on_change(self) -> None:
        """Compare the files with the registry soon, if its names have changed."""
        if self._cluster.registry.hosts is not self._checked:
            self._wake.set()

    def on_unusable_file(self, name: str) -> None:
        """Check a file that a worker could not load."""
        host = self._cluster.registry.hosts.get(name)
        if host is not None and host.certificate is not None and name not in self._missing:
            self._suspects.add(name)
            self._wake.set()

    async def run(self) -> None:
        """Check and fetch files until cancelled."""
        self._checked, swept_at, fetch_at, shard = None, self._clock(), 0.0, 0
        # Without names or files, there is nothing to check until the registry changes.
        has_files = await asyncio.to_thread(os.path.isdir, f"{self._files.directory}/hosts")
        while True:
            self._wake.clear()
            known = len(self._missing)
            has_files = has_files or bool(self._cluster.registry.hosts)
            try:
                await self._check_changes(has_files=has_files)
                if has_files and self._clock() - swept_at >= SWEEP_STEP_S:
                    swept_at, shard = self._clock(), (shard + 1) % SHARDS
                    await self._check_shard(shard)
                if self._missing and (len(self._missing) > known or self._clock() >= fetch_at):
                    fetch_at = self._clock() + FETCH_RETRY_S
                    await self._fetch_missing()
            except WRITE_ERRORS as error:
                self._log_disk_error(error)
            pause_s = FETCH_RETRY_S if self._missing else SWEEP_STEP_S if has_files else None
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._wake.wait()

    async def newest(self, name: str) -> tuple[CertificateFile | None, Mapping[str, HostCertificates]]:
        """Copy any newer certificate from the other members. Return this member's file and their replies."""
        file = await asyncio.to_thread(self._files.read, name)
        request = GetHostCertificates({name: file.certificate.obtained_at if file else 0})
        replies = (await self._cluster.call_all_members(request, PEER_TIMEOUT_S)).received
        for member, reply in replies.items():
            self._deps.holds.add(reply.holds, self._deps.wall())
            if name in reply.encrypted:
                await self._store(name, reply.encrypted[name], member)
                file = await asyncio.to_thread(self._files.read, name)
        return file, replies

    async def distribute(self, name: str, file: CertificateFile, account: AcmeAccount) -> None:
        """Store a new certificate on all reachable members. Raise `WRITE_ERRORS` if this one cannot."""
        request = PutHostCertificate(name, account.encrypt(file.content, name))
        try:
            await asyncio.to_thread(self._files.write, name, file)
        finally:
            await self._cluster.call_all_members(request, PEER_TIMEOUT_S)

    async def _check_changes(self, *, has_files: bool) -> None:
        before, hosts = self._checked, self._cluster.registry.hosts
        if before is None:
            for shard in range(SHARDS if has_files else 0):
                await self._check_shard(shard)
        else:
            changed = list(hosts.names_changed_since(before))
            suspects, self._suspects = self._suspects, set()
            await self._check_files(hosts, [*changed, *suspects], suspects)
            for shard in {shard_of(name) for name in changed if name not in hosts}:
                await self._check_shard(shard)
        self._checked = hosts

    async def _check_shard(self, shard: int) -> None:
        hosts = self._cluster.registry.hosts
        await self._check_files(hosts, hosts.shards[shard])
        try:
            await asyncio.to_thread(self._files.remove_others, shard, hosts.shards[shard], self._deps.wall())
        except OSError as error:
            self._log_disk_error(error)

    async def _check_files(
        self, hosts: HostTable, names: Collection[str], suspects: Collection[str] = ()
    ) -> dict[str, int]:
        """Update `_missing` for some names, and return their part of it as `HostFiles.outdated` does."""
        now = self._deps.wall()

        def outdated() -> dict[str, int]:
            issued = ((name, host.certificate) for name in names if (host := hosts.get(name)))
            wanted = {name: each.obtained_at for name, each in issued if each and now < each.not_after}
            return self._files.outdated(wanted, suspects)

        found = await asyncio.to_thread(outdated) if names else {}
        for name in names:
            if name in found:
                self._missing.setdefault(name, self._clock())
            else:
                self._missing.pop(name, None)
        return found

    async def _fetch_missing(self) -> None:
        if self._deps.account() is None:
            return
        names = iter(list(self._missing))
        while batch := list(islice(names, FETCH_BATCH_MAX)):
            await self._fetch(batch)

    async def _fetch(self, names: list[str]) -> None:
        """Ask one member after another for a batch of files, and report those that none has."""
        hosts, is_certain = self._cluster.registry.hosts, True
        needed = await self._check_files(hosts, names, names)
        for member in self._other_members():
            if not needed:
                break
            request = GetHostCertificates(needed)
            replies = await self._cluster.call_all_members(request, FETCH_TIMEOUT_S, only=member)
            reply = replies.received.get(member, HostCertificates())
            is_certain &= member in replies.received
            for name in needed.keys() & reply.encrypted.keys():
                is_certain &= await self._store(name, reply.encrypted[name], member)
            needed = await self._check_files(hosts, needed, needed)
        for name in needed:
            is_overdue = self._clock() - self._missing[name] > LOCK_WAIT_S
            if (is_certain or is_overdue) and self._cluster.registry.hosts.get(name) == hosts[name]:
                self._deps.on_lost(name)

    def _other_members(self) -> Iterable[str]:
        """Return the names of the other members. The leader is first, because it places the orders."""
        cluster = self._cluster
        others = (each for each in cluster.registry.members.values() if each.id != cluster.own_id)
        return [each.name for each in sorted(others, key=lambda each: each.id != cluster.leader)]

    async def _share(self, request: GetHostCertificates) -> HostCertificates:
        account, wanted = self._deps.account(), request.newer_than
        if account is None:
            return HostCertificates()

        def read_files() -> dict[str, str]:
            files = ((name, self._files.read(name)) for name in filter(_is_valid_name, wanted))
            return {
                name: account.encrypt(file.content, name)
                for name, file in files
                if file and file.certificate.obtained_at > wanted[name]
            }

        holds = self._deps.holds.for_peer(*wanted) if len(wanted) == 1 else ()
        return HostCertificates(await asyncio.to_thread(read_files), self._deps.issuers(), holds)

    async def _receive(self, request: PutHostCertificate) -> Done:
        if _is_valid_name(request.hostname):  # The registry here may not have the name yet.
            try:
                await self._store(request.hostname, request.encrypted, "that obtained it")
            except WRITE_ERRORS as error:
                self._log_disk_error(error)
        return Done()

    async def _store(self, name: str, encrypted: str, member: str) -> bool:
        """Store a member's file. Return False if it is unusable here."""
        account = self._deps.account()
        if account is None:
            return False
        content = account.decrypt(encrypted, name)
        file = parse_file(name, content) if content else None
        if file is not None:
            await asyncio.to_thread(self._files.write, name, file)
        elif self._log_throttle.allow(self._clock(), "decrypt"):
            log.warning(
                "%s: cannot decrypt the certificate from the cluster member %s: its ACME secret differs"
                " from this instance's",
                *(name, member),
            )
        return file is not None

    def _log_disk_error(self, error: Exception) -> None:
        if self._log_throttle.allow(self._clock(), "disk"):
            log.error(
                "cannot update the certificates in %s/hosts, so this instance may lack some: %s",
                *(self._files.directory, error_reason(error)),
            )


def _is_valid_name(name: str) -> bool:
    """Return whether a name from another member is safe to use in a path."""
    try:
        check_host_name(name)
    except RefusalError:
        return False
    return True
