"""Compares the `client` conditions of routes. Each is a list of canonical networks, or "unix"."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_network


def count_addresses(networks: Sequence[str]) -> int:
    """Return the number of distinct addresses in some networks. "unix" counts as one."""
    parsed = [ip_network(each) for each in networks if each != "unix"]
    total = int("unix" in networks)
    reached = (0, -1)  # The IP version and the last address that has been counted.
    # Two networks are disjoint or nested, and the outer one sorts first.
    for version, first, negated_size in sorted(
        [(each.version, int(each.network_address), -each.num_addresses) for each in parsed]
    ):
        if (version, first) > reached:
            total -= negated_size
            reached = (version, first - negated_size - 1)
    return total


def share_clients(one: Sequence[str], other: Sequence[str]) -> bool:
    """Whether some address is in both lists."""
    return count_addresses([*one, *other]) < count_addresses(one) + count_addresses(other)


def are_ambiguous(one: Sequence[str], other: Sequence[str]) -> bool:
    """Whether two lists share clients, and neither wins by being a proper part of the other."""
    first, second = count_addresses(one), count_addresses(other)
    is_nested = first != second and count_addresses([*one, *other]) == max(first, second)
    return share_clients(one, other) and not is_nested
