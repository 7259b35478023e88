"""Uses DNS to find the runtime host names whose order would fail, so that they cannot delay the others."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from lb.discovery.dns import DnsAnswer, DnsClient, LookupFailedError

ADDRESSES_LISTED_MAX: Final = 4
KNOWN_ADDRESSES_MAX: Final = 10_000
HINT_TIMEOUT_S: Final = 1.0  # For a lookup that only decides the position in the queue.
# A failed lookup counts as an address, because the CA may resolve names that this instance cannot.
NO_ADDRESS: Final = frozenset({""})

Lookup = Callable[[str], Awaitable[DnsAnswer]]


class DnsCheck(NamedTuple):
    """The addresses of a name and, if they are not the expected ones, a description of the problem."""

    addresses: frozenset[str]
    problem: str = ""


async def lookup_uncached(name: str, servers: Sequence[str]) -> DnsAnswer:
    """
    Look up a name as a CA would: with its IPv6 addresses, and without the hosts file.

    The hosts file often maps the machine's own public name to a loopback address. A shared client
    would retain each response, and delay the lookups of backends.
    """
    client = DnsClient(servers, os.devnull, always_ipv6=True)
    try:
        return await client(f"{name}.")
    finally:
        await client.close()


async def check_dns(name: str, targets: Sequence[str], lookup: Lookup, *, has_failed: bool) -> DnsCheck:
    """
    Look up a name, and compare its addresses with those of `targets`, if there are any.

    Addresses are compared, so both a CNAME and a copied A record pass. One common address is enough,
    because a DNS service may return a different subset each time. If a target cannot be resolved, the
    name passes: that fault is not the name's, and the CA has its own resolver.

    CAs prefer IPv6, so a name whose order `has_failed` must also have no AAAA record or a correct one.
    The first order is placed regardless, because some CAs use IPv4 if the IPv6 address is unreachable.
    """
    expected = await _addresses_of(targets, lookup)
    try:
        async with asyncio.timeout(None if expected else HINT_TIMEOUT_S):
            found = frozenset((await lookup(name)).addresses)
        problem = f"the name resolves to {', '.join(sorted(found)[:ADDRESSES_LISTED_MAX])}"
    except (LookupFailedError, TimeoutError) as error:
        found, problem = NO_ADDRESS, f"the DNS lookup failed: {error.strerror}"
    if expected and expected.isdisjoint(found):
        return DnsCheck(found, f"{problem}; point it to {' or '.join(targets)}")
    ipv6 = sorted(each for each in found if ":" in each)
    if has_failed and expected and ipv6 and expected.isdisjoint(ipv6):
        return DnsCheck(
            found,
            f"the order has failed, and the name's AAAA record is {', '.join(ipv6[:ADDRESSES_LISTED_MAX])};"
            f" remove that record, or point it to {' or '.join(targets)}",
        )
    return DnsCheck(found)


async def _addresses_of(targets: Sequence[str], lookup: Lookup) -> set[str]:
    """Return the addresses of host names and IP addresses, or none at all if a lookup fails."""
    found: set[str] = set()
    for target in targets:
        try:
            found.add(str(ip_address(target.strip("[]"))))
        except ValueError:
            try:
                found.update((await lookup(target)).addresses)
            except LookupFailedError:
                return set()
    return found


class KnownAddresses:
    """Learns from successful orders which addresses lead to the cluster, for sites without `points_to`."""

    def __init__(self) -> None:
        self._validated: set[str] = set()
        self._tried: set[str] = set()

    def is_promising(self, addresses: frozenset[str]) -> bool:
        """Return whether an order is likely to succeed. Until one has, each address gets one attempt."""
        if self._validated:
            return not self._validated.isdisjoint(addresses)
        if len(self._tried) >= KNOWN_ADDRESSES_MAX or not self._tried.isdisjoint(addresses):
            return False
        self._tried |= addresses
        return True

    def add_validated(self, addresses: frozenset[str]) -> bool:
        """Note the addresses of a name that the CA has validated. Return whether any of them is new."""
        if addresses <= self._validated:
            return False
        if len(self._validated) >= KNOWN_ADDRESSES_MAX:
            self._validated.clear()
        self._validated |= addresses
        return True
