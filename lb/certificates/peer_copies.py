"""Shares the config file's ACME certificates, and the CA's refusals, between the members of a cluster."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from lb.certificates.account import AcmeAccount
from lb.certificates.ca_requests import order_request
from lb.certificates.holds import Hold
from lb.certificates.managed import ManagedCertificates, OrderFailure
from lb.certificates.order.order_process import OrderProcess
from lb.cluster.member import ClusterMember
from lb.cluster.transport.rpc import Call
from lb.config.files.certificates import CertKeyPair
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

PEER_TIMEOUT_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class SharedCertificate:
    """
    A member's certificate for a hostname, and the CA's last refusal with the order's settings.

    The reply is empty if the member's config lacks the hostname. The times are Unix times, or 0 if
    there is no certificate. `encrypted_pem` contains the certificate and its key. `holds` are the
    rate limits and cached challenge records that may delay an order for the hostname.
    `encrypted_stand_in` is what the member serves until the first certificate arrives. `awaited_ca` is the
    CA that is still working on the member's order.
    """

    challenge: str = ""
    profile: str | None = None
    refusal: OrderFailure | None = None
    not_before: float = 0.0
    not_after: float = 0.0
    encrypted_pem: str = ""
    holds: tuple[Hold, ...] = ()
    encrypted_stand_in: str = ""
    awaited_ca: str = ""


class GetCertificate(Call[SharedCertificate], method="certificate"):
    """Get a member's ACME certificate for a hostname."""

    hostname: str


def is_newer_certificate(response: SharedCertificate, ours: CertKeyPair | None, now: float) -> bool:
    """
    Return whether a member's response has a certificate that should replace `ours`.

    The latest certificate wins even if it expires sooner, because the other one may have been
    revoked or have another profile.
    """
    if ours is None or response.not_after <= now:
        return response.not_after > (ours.not_after if ours else 0.0)
    return (response.not_before, response.not_after) > (ours.not_before, ours.not_after)


@dataclass(frozen=True, slots=True)
class CopyResult:
    """
    Whether a certificate was copied, and if not, the members whose config lacks the hostname.

    `is_ordered_elsewhere` means that only another member has an unfinished order for it.
    """

    copied: bool
    without_hostname: Sequence[str] = ()
    is_ordered_elsewhere: bool = False


class PeerCopies:
    """Answers the other members' queries for a certificate, and queries them."""

    def __init__(self, cluster: ClusterMember, managed: ManagedCertificates, orders: OrderProcess) -> None:
        self._orders = orders
        self._managed, self._holds, self._wall_clock = managed, managed.holds, managed.wall_clock
        self._cluster = cluster

    async def share_certificate(self, request: GetCertificate) -> SharedCertificate:
        """
        Handle a peer's query: return a hostname's certificate and key (encrypted) and refusal.
        """
        name, account = request.hostname, self._managed.store.account
        if account is None or name not in self._managed.paths():
            return SharedCertificate()
        pair, failure = self._managed.served(name), self._managed.last_failure(name)
        stand_in = self._managed.stand_in(name)
        return SharedCertificate(
            challenge=self._managed.challenge_type(name),
            profile=self._managed.acme.profile,
            refusal=replace(failure, transient=0) if failure and failure.refused else None,
            not_before=pair.not_before if pair else 0.0,
            not_after=pair.not_after if pair else 0.0,
            encrypted_pem=account.encrypt(pair.pem, name) if pair else "",
            holds=self._holds.for_peer(name),
            encrypted_stand_in=account.encrypt(stand_in.pem, name) if stand_in else "",
            awaited_ca=self._managed.acme.directory if self._has_unfinished_order(name, account) else "",
        )

    def _has_unfinished_order(self, name: str, account: AcmeAccount) -> bool:
        return self._orders.has_unfinished(order_request(self._managed.acme, name, account, None))

    async def copy_newer(self, name: str, account: AcmeAccount) -> CopyResult:
        """Query the other members, install a newer certificate if one has it, and adopt their holds."""
        responses = (await self._cluster.ask_others(GetCertificate(name), PEER_TIMEOUT_S)).received
        for response in responses.values():
            self._holds.add(response.holds, self._wall_clock())
        for member, response in responses.items():
            if is_newer_certificate(response, self._managed.served(name), self._wall_clock()):
                pem = account.decrypt(response.encrypted_pem, name)
                if pem is None:
                    log.warning(
                        "cannot decrypt the certificate from cluster member %s: its ACME secret "
                        "differs from this instance's",
                        member,
                    )
                elif await self._managed.install(name, pem):
                    log.info("%s: copied the certificate from member %s", name, member)
                    self._orders.unfinished.forget(name)
                    return CopyResult(copied=True)
            stand_in = account.decrypt(response.encrypted_stand_in, name)
            if stand_in and await self._managed.install_stand_in(name, stand_in):
                log.info("%s: using the previous certificate of member %s for the time being", name, member)
            self._adopt_refusal(name, response)
        without_hostname = sorted(member for member, response in responses.items() if not response.challenge)
        is_awaited = any(each.awaited_ca == self._managed.acme.directory for each in responses.values())
        return CopyResult(
            copied=False,
            without_hostname=without_hostname,
            is_ordered_elsewhere=is_awaited and not self._has_unfinished_order(name, account),
        )

    def _adopt_refusal(self, name: str, response: SharedCertificate) -> None:
        """Apply a member's backoff, unless its order differed from the one that this instance would place."""
        if (failure := response.refusal) is None:
            return
        acme, known = self._managed.acme, self._managed.last_failure(name)
        refused_order = failure.ca, response.challenge, response.profile
        own_order = acme.directory, self._managed.challenge_type(name), acme.profile
        if refused_order == own_order and (known is None or failure.at > known.at):
            self._managed.record_outcome(name, failure)
