"""Matching client addresses against a list of networks."""

import time
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.net.cidr import CLIENTS_CACHED_MAX
from lb.net.ip import client_network
from lb.plugin import Networks


@pytest.mark.parametrize(
    ("networks", "client", "holds"),
    [
        (["10.0.0.0/8"], "10.1.2.3", True),
        (["10.0.0.0/8"], "11.1.2.3", False),
        (["10.0.0.0/8"], "::ffff:10.1.2.3", True),
        (["::ffff:10.0.0.0/104"], "10.1.2.3", True),
        (["::ffff:0:0/96"], "255.255.255.255", True),
        (["::ffff:0:0/96"], "::1", False),
        (["::/0"], "10.1.2.3", False),
        (["2001:db8::/32"], "2001:db8::9", True),
        (["unix"], "unix:", True),
        (["10.0.0.0/8"], "unix:", False),
        (["unix"], "10.1.2.3", False),
        (["10.0.0.0/8"], "nonsense", False),
        ([], "10.1.2.3", False),
    ],
)
def test_address_membership(networks: list[str], client: str, holds: bool) -> None:
    matcher = Networks(networks)
    assert (client in matcher) is holds
    assert (client in matcher) is holds  # The second lookup uses the cache.
    assert bool(matcher) is bool(networks)


@given(st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1), st.integers(0, 32))
def test_ipv4_mapped_address_matches_like_ipv4(client: int, base: int, length: int) -> None:
    network = IPv4Network((base >> (32 - length) << (32 - length), length))
    address = IPv4Address(client)
    dressed = f"::ffff:{network.network_address}/{length + 96}"
    for text in (str(network), dressed):
        matcher = Networks([text])
        assert (str(address) in matcher) is (address in network)
        assert (f"::ffff:{address}" in matcher) is (address in network)


def test_lookup_cache_is_bounded() -> None:
    matcher = Networks(["10.0.0.0/8"])
    for number in range(CLIENTS_CACHED_MAX + 10):
        assert str(IPv4Address((10 << 24) + number)) in matcher
        assert len(matcher._memo) <= CLIENTS_CACHED_MAX


def test_small_change_to_a_long_list_avoids_a_full_reparse() -> None:
    """Parsing blocks the worker, and thousands of client blocks can expire one by one."""
    words = [str(IPv4Address((10 << 24) + number)) for number in range(10_000)]

    def seconds() -> float:
        started = time.process_time()
        assert words[-1] in Networks(words)
        return time.process_time() - started

    first = seconds()
    assert min(seconds() for _ in range(5)) < first / 3


@pytest.mark.parametrize(
    ("client", "one"), [("10.1.2.3", "10.1.2.3"), ("2001:db8::1:9", "2001:db8::"), ("unix:", "unix:")]
)
def test_addresses_are_grouped_into_client_networks(client: str, one: str) -> None:
    assert client_network(client) == one
