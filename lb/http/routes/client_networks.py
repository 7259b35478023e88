"""Compares the `client` conditions of routes. Each is a list of canonical networks, or "unix"."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_network
from typing import Final

# All addresses lie on one scale: first IPv4, then IPv6, and then "unix". Every network stays aligned.
_IPV6_START: Final = 1 << 128
_UNIX: Final = 2 << 128


def _span(network: str) -> tuple[int, int]:
    """Return the first address of a network, and its size."""
    if network == "unix":
        return _UNIX, 1
    parsed = ip_network(network)
    start = _IPV6_START if parsed.version == 6 else 0
    return start + int(parsed.network_address), 1 << (parsed.max_prefixlen - parsed.prefixlen)


class NetworkIndex:
    """Finds the networks that overlap others. Two networks are always disjoint or nested."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._by_span = {_span(each): each for each in networks}
        self._spans = sorted(self._by_span)
        self._sizes = sorted({size for _, size in self._spans})

    def overlapping(self, networks: Iterable[str]) -> Iterator[str]:
        """Yield the listed networks that share an address with each of `networks`."""
        for network in networks:
            first, size = _span(network)
            for larger in self._sizes:
                outer = (first - first % larger, larger)
                if larger > size and outer in self._by_span:
                    yield self._by_span[outer]
            start, end = bisect_left(self._spans, (first, 0)), bisect_left(self._spans, (first + size, 0))
            for inner in self._spans[start:end]:
                if inner[1] <= size:
                    yield self._by_span[inner]


def count_addresses(networks: Sequence[str]) -> int:
    """Return the number of distinct addresses in some networks. "unix" counts as one."""
    total = reached = 0
    for first, size in sorted([_span(each) for each in networks]):
        if first + size > reached:
            total += first + size - max(first, reached)
            reached = first + size
    return total


class ClientLists:
    """Compares several lists of networks, without looking at the pairs that have no client in common."""

    def __init__(self, lists: Sequence[Sequence[str]]) -> None:
        self._lists = lists
        self._counts = [count_addresses(each) for each in lists]
        self._owners: dict[str, list[int]] = {}
        for position, networks in enumerate(lists):
            for network in networks:
                self._owners.setdefault(network, []).append(position)
        self._index = NetworkIndex(self._owners)

    def ambiguous_before(self, position: int) -> Iterator[int]:
        """Yield the earlier lists that share clients with one, unless one is a proper part of the other."""
        seen: set[int] = set()
        for network in self._index.overlapping(self._lists[position]):
            for other in self._owners[network]:
                if other >= position:
                    break
                if other not in seen and not self._are_nested(other, position):
                    yield other
                seen.add(other)

    def _are_nested(self, one: int, other: int) -> bool:
        first, second = self._counts[one], self._counts[other]
        together = count_addresses([*self._lists[one], *self._lists[other]])
        return first != second and together == max(first, second)
