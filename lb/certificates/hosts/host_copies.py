"""
Keeps a copy of each runtime host name's certificate on every member.

The member that obtains a certificate sends it to the others before it records it in the registry, so
that the certificate survives that member. A member whose file is missing, outdated or damaged fetches it.
Certificates travel encrypted with a key from the ACME secret, like those of the config file's names.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import field
from itertools import islice
from typing import Annotated, Final

from pydantic import Field

from lb.certificates.account import AcmeAccount
from lb.certificates.holds import Hold
from lb.certificates.hosts.host_files import CertificateFile, parse_file
from lb.certificates.hosts.host_policy import HostDeps
from lb.certificates.peer_copies import PEER_TIMEOUT_S
from lb.certificates.renewal import LOCK_WAIT_S, WRITE_ERRORS
from lb.cluster.transport.rpc import Call, Done, RpcHandler
from lb.errors import error_reason
from lb.registry.commands import RefusalError
from lb.registry.host_commands import check_host_name
from lb.registry.hosts import HostTable
from lb.support.fast_dataclass import dataclass
from lb.support.host_shards import SHARDS, shard_of
from lb.support.log_throttle import LogThrottle

log = logging.getLogger(__name__)

FETCH_BATCH_MAX: Final = 100  # Certificates per call.
FETCH_RETRY_S: Final = 5.0
FETCH_RETRY_PER_NAME_S: Final = 0.001  # Many missing files must not keep the controller busy.
FETCH_TIMEOUT_S: Final = 10.0
ROUTED_TIMEOUT_S: Final = PEER_TIMEOUT_S / 2
SWEEP_STEP_S: Final = 15.0  # One shard is checked per step, so all files are checked in about an hour.
LOG_INTERVAL_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class HostCertificates:
    """
    The certificates that a member has for a request, and what it knows about the CA.

    Attributes:
        encrypted: The files, by name.
        issuer: Before an order, the `HostCertificate.issuer` that the member's config selects. It is empty
            if the member's workers cannot serve the challenge.
        holds: Before an order, the rate limits that may delay it.
    """

    encrypted: dict[str, str] = field(default_factory=dict)
    issuer: str = ""
    holds: tuple[Hold, ...] = ()


class GetHostCertificates(Call[HostCertificates], method="host_certificates"):
    """
    Get the certificates of runtime host names that were obtained after the given Unix times.

    Before an order, the request has one name, and `order_revision` is a revision that contains it.
    """

    newer_than: Annotated[dict[str, int], Field(max_length=FETCH_BATCH_MAX)]
    order_revision: int | None = None


class PutHostCertificate(Call[Done], method="put_host_certificate"):
    """Store the new certificate of a runtime host name."""

    hostname: str
    encrypted: str


class HostCopies:
    """
    Makes this member's files match the registry, and shares them with the other members.

    `on_lost` receives each name whose recorded certificate no member has.
    """

    def __init__(self, deps: HostDeps, on_lost: Callable[[str], None]) -> None:
        self._on_lost = on_lost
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
                is_due = len(self._missing) > known or self._clock() >= fetch_at
                if self._missing and is_due and self._deps.account():
                    fetch_at = self._clock() + FETCH_RETRY_S + len(self._missing) * FETCH_RETRY_PER_NAME_S
                    await self._fetch_missing()
            except WRITE_ERRORS as error:
                self._log_disk_error(error)
            pause_s = FETCH_RETRY_S if self._missing else SWEEP_STEP_S if has_files else None
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._wake.wait()

    async def prepare_order(self, name: str) -> tuple[CertificateFile | None, dict[str, str]]:
        """
        Copy any newer certificate and any rate limit from the other members.

        Return this member's file, and the `HostCertificates.issuer` of each reachable member by name.
        """
        file, revision = await asyncio.to_thread(self._files.read, name), self._cluster.registry.revision
        request = GetHostCertificates({name: file.certificate.obtained_at if file else 0}, revision)
        replies = (await self._cluster.ask_others(request, PEER_TIMEOUT_S)).received
        for reply in replies.values():
            self._deps.holds.add(reply.holds, self._deps.wall())
            if name in reply.encrypted:
                await self._store(name, reply.encrypted[name])
                file = await asyncio.to_thread(self._files.read, name)
        issuers = {member: reply.issuer for member, reply in replies.items()}
        return file, issuers | {self._cluster.name: await self._issuer_once_routed(name, revision)}

    async def _issuer_once_routed(self, name: str, revision: int) -> str:
        """Wait until the workers can serve the name's challenge, and return `HostCertificates.issuer`."""
        if not await self._deps.wait_routed(revision, ROUTED_TIMEOUT_S):
            return ""
        host, policy = self._cluster.registry.hosts.get(name), self._deps.policy()
        return policy.issuer if host and policy.needs_certificate(name, host.site) else ""

    async def distribute(self, name: str, file: CertificateFile, account: AcmeAccount) -> None:
        """Store a new certificate on all reachable members. Raise `WRITE_ERRORS` if this one cannot."""
        request = PutHostCertificate(name, account.encrypt(file.content, name))
        try:
            await asyncio.to_thread(self._files.write, name, file)
        finally:
            await self._cluster.ask_others(request, PEER_TIMEOUT_S)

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
        """Ask one member after another for the missing files, and report those that none has."""
        hosts, is_certain, cluster = self._cluster.registry.hosts, True, self._cluster
        needed = await self._check_files(hosts, list(self._missing), self._missing)
        others = [each for each in cluster.registry.members.values() if each.id != cluster.own_id]
        for member in sorted(others, key=lambda each: each.id != cluster.leader):
            is_certain &= await self._fetch_from(member.name, needed)
            needed = await self._check_files(hosts, needed, needed)
        for name in needed:
            is_overdue = self._clock() - self._missing[name] > LOCK_WAIT_S
            if (is_certain or is_overdue) and cluster.registry.hosts.get(name) == hosts[name]:
                self._on_lost(name)

    async def _fetch_from(self, member: str, needed: dict[str, int]) -> bool:
        """Fetch files in batches. Return False if the member may have some that could not be copied."""
        items, is_complete = iter(needed.items()), True
        while batch := dict(islice(items, FETCH_BATCH_MAX)):
            replies = await self._cluster.ask_others(GetHostCertificates(batch), FETCH_TIMEOUT_S, member)
            if member not in replies.received:
                return False
            files = replies.received[member].encrypted
            for name in batch.keys() & files.keys():
                is_complete &= await self._store(name, files[name])
        return is_complete

    async def _share(self, request: GetHostCertificates) -> HostCertificates:
        account, wanted = self._deps.account(), request.newer_than
        if account is None:
            return HostCertificates()
        names = list(filter(_is_valid_name, wanted))
        files = await asyncio.to_thread(lambda: {name: self._files.read(name) for name in names})
        encrypted = {}
        for name, file in files.items():
            if file is None:
                self.on_unusable_file(name)  # Otherwise a leader might never notice that it is lost.
            elif file.certificate.obtained_at > wanted[name]:
                encrypted[name] = account.encrypt(file.content, name)
        if request.order_revision is None or len(names) != 1:
            return HostCertificates(encrypted)
        issuer = await self._issuer_once_routed(names[0], request.order_revision)
        return HostCertificates(encrypted, issuer, self._deps.holds.for_peer(names[0]))

    async def _receive(self, request: PutHostCertificate) -> Done:
        if _is_valid_name(request.hostname):  # The registry here may not have the name yet.
            try:
                await self._store(request.hostname, request.encrypted)
            except WRITE_ERRORS as error:
                self._log_disk_error(error)
        return Done()

    async def _store(self, name: str, encrypted: str) -> bool:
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
                "%s: cannot decrypt the certificate from another cluster member: its ACME secret differs"
                " from this instance's",
                name,
            )
        return file is not None

    def _log_disk_error(self, error: Exception) -> None:
        if self._log_throttle.allow(self._clock(), "disk"):
            log.error(
                "cannot update the certificates in %s/hosts, so this instance may lack some: %s",
                self._files.directory,
                error_reason(error),
            )


def _is_valid_name(name: str) -> bool:
    """Return whether a name from another member is safe to use in a path."""
    try:
        check_host_name(name)
    except RefusalError:
        return False
    return True
