"""What the certificates of runtime host names need from the config and from the controller."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property
from hashlib import sha256
from typing import Final

from lb.certificates.account import AcmeAccount
from lb.certificates.holds import Holds
from lb.certificates.hosts.host_dns import Lookup
from lb.certificates.hosts.host_files import HostFiles
from lb.certificates.order.order_process import RunRequest
from lb.cluster.member import ClusterMember
from lb.config.sections.acme import Acme
from lb.http.routes.runtime_hosts import HostRules
from lb.support.fast_dataclass import dataclass

ISSUER_DIGITS: Final = 8


@dataclass(frozen=True)
class HostPolicy:
    """
    The settings for orders.

    Attributes:
        points_to: For each site that orders certificates, the names or addresses that its runtime names
            must point to. If there are none, DNS is not checked.
        needs_certificate: Given a name and its site, returns whether the site serves the name, and no
            certificate in the config file covers it.
    """

    acme: Acme
    points_to: Mapping[str, Sequence[str]]
    needs_certificate: Callable[[str, str], bool]

    @cached_property
    def issuer(self) -> str:
        """The `HostCertificate.issuer` of new certificates."""
        return issuer_of(self.acme)


class CurrentPolicy:
    """Returns the `HostPolicy` for the settings from `source`, as the same object until they change."""

    def __init__(self, source: Callable[[], tuple[Acme, HostRules]]) -> None:
        self._source = source
        self._latest: tuple[HostRules, HostPolicy] | None = None

    def __call__(self) -> HostPolicy:
        acme, rules = self._source()
        if self._latest is not None:
            known_rules, policy = self._latest
            if rules is known_rules and (acme is policy.acme or acme == policy.acme):
                return policy
        points_to = {name: site.points_to for name, site in rules.sites.items() if site.tls == "acme"}
        policy = HostPolicy(acme, points_to, rules.needs_certificate)
        self._latest = rules, policy
        return policy


def issuer_of(acme: Acme) -> str:
    """Return a short digest of the CA and the profile."""
    return sha256(f"{acme.directory} {acme.profile or ''}".encode()).hexdigest()[:ISSUER_DIGITS]


@dataclass(frozen=True, slots=True)
class HostDeps:
    """
    What `HostOrders` and `HostCopies` need from the rest of the controller.

    Attributes:
        policy: Returns the settings, as the same object until they change.
        account: Returns the ACME account, or None if the config uses no ACME.
        wait_routed: `SnapshotPublisher.wait_routed`.
        wall: Returns Unix time.
    """

    cluster: ClusterMember
    files: HostFiles
    holds: Holds
    policy: Callable[[], HostPolicy]
    account: Callable[[], AcmeAccount | None]
    wait_routed: Callable[[int, float], Awaitable[bool]]
    run_order: RunRequest
    lookup: Lookup
    wall: Callable[[], float]
