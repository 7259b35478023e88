"""What the config says about the certificates of runtime host names."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from ipaddress import ip_address
from typing import Final

from lb.config.acme import Acme
from lb.discovery.dns import DnsAnswer, LookupFailedError

ISSUER_DIGITS: Final = 8
ADDRESSES_LISTED_MAX: Final = 4

Lookup = Callable[[str], Awaitable[DnsAnswer]]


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


def issuer_of(acme: Acme) -> str:
    """Return a short digest of the CA and the profile."""
    return sha256(f"{acme.directory} {acme.profile or ''}".encode()).hexdigest()[:ISSUER_DIGITS]


async def dns_problem(name: str, targets: Sequence[str], lookup: Lookup) -> str:
    """
    Return why a name does not point to any of `targets`, or "" if it does.

    Addresses are compared, so both a CNAME and a copied A record pass. One common address is enough,
    because a DNS service may return a different subset each time. If a target cannot be resolved, the
    name passes: that fault is not the name's, and the CA has its own resolver.
    """
    expected: set[str] = set()
    for target in targets:
        try:
            expected.add(str(ip_address(target)))
        except ValueError:
            try:
                expected.update((await lookup(target)).addresses)
            except LookupFailedError:
                return ""
    advice = f"point it to {' or '.join(targets)}"
    try:
        found = (await lookup(name)).addresses
    except LookupFailedError as error:
        return f"the DNS lookup failed: {error.strerror}; {advice}"
    if expected.isdisjoint(found):
        return f"the name resolves to {', '.join(sorted(found)[:ADDRESSES_LISTED_MAX])}; {advice}"
    return ""
