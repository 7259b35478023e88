"""Finds out which members hold the cluster's virtual addresses. Another program moves the addresses."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from lb.cluster.log.status import VirtualAddressStatus
from lb.net.listen_table import is_local_host


def find_local_addresses(addresses: Iterable[str]) -> dict[str, bool]:
    """Return whether this machine holds each IP address. An address that cannot be tested is left out."""
    held = {}
    for address in addresses:
        with suppress(OSError, ValueError):  # The status then lists this member as unknown.
            held[address] = is_local_host(address)
    return held


def find_holders(address: str, answers: Mapping[str, Mapping[str, bool]]) -> VirtualAddressStatus:
    """
    Combine the members' answers about one address.

    Args:
        answers: Each member's result of `find_local_addresses`, by name. It is empty for a silent member.
    """
    names = sorted(answers)
    return VirtualAddressStatus(
        address,
        holders=tuple(name for name in names if answers[name].get(address)),
        unknown=tuple(name for name in names if address not in answers[name]),
    )
