"""Which IPv6 addresses count as the IPv4 client that they embed."""

from collections.abc import Callable

import pytest

from lb.net.cidr import ClientNetworks, Networks
from lb.net.ip import client_cidr, client_key, client_network, nested_networks, subscriber_network

GROUPINGS = [client_cidr, client_key, client_network, nested_networks, subscriber_network]
EMBEDDING = [  # Each embeds 192.0.2.7.
    "64:ff9b::c000:207",
    "64:ff9b:1:fffe::c000:207",
    "2002:c000:207:5::1",
    "2001:0:4136:e378:8000:63bf:3fff:fdf8",
    "::ffff:0:c000:207",
    "::c000:207",
]


@pytest.mark.parametrize("address", EMBEDDING)
def test_a_translated_address_counts_as_its_ipv4_client(address: str) -> None:
    assert [group(address) for group in GROUPINGS] == [group("192.0.2.7") for group in GROUPINGS]
    assert address in ClientNetworks(["192.0.2.0/24"])
    assert address in ClientNetworks([address])
    assert address not in ClientNetworks(["192.0.2.8"])


@pytest.mark.parametrize("address", EMBEDDING)
def test_an_embedded_address_grants_no_access(address: str) -> None:
    assert address not in Networks(["0.0.0.0/0"])


@pytest.mark.parametrize("group", GROUPINGS)
@pytest.mark.parametrize(
    ("one", "other"),
    [  # 192.0.2.7 and 192.0.2.8 behind a /48, a /56 and a /64, as RFC 6052 places them.
        ("64:ff9b:1:c000:2:700::", "64:ff9b:1:c000:2:800::"),
        ("64:ff9b:1:c0:0:207::", "64:ff9b:1:c0:0:208::"),
        ("64:ff9b:1:0:c0:2:700:0", "64:ff9b:1:0:c0:2:800:0"),
    ],
)
def test_clients_behind_a_local_translator_are_separate(
    group: Callable[[str], object], one: str, other: str
) -> None:
    assert group(one) != group(other)
    assert one in ClientNetworks([client_cidr(one)])
    assert other not in ClientNetworks([client_cidr(one)])


@pytest.mark.parametrize(
    ("address", "network"),
    [
        ("2001:db8::5efe:c000:207", "2001:db8::/64"),  # ISATAP
        ("2001:db8::200:5efe:c000:207", "2001:db8::/64"),
        ("2001:db8::ffff:c000:207", "2001:db8::/64"),
        ("64:ff9b:2::c000:207", "64:ff9b:2::/64"),
        ("::1", "::/64"),
    ],
)
def test_a_client_cannot_choose_to_count_as_an_ipv4_address(address: str, network: str) -> None:
    assert client_cidr(address) == network
    assert address not in ClientNetworks(["0.0.0.0/0"])
