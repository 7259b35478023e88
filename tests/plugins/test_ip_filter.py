"""ip_filter: allowing and denying client addresses."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import OperatorError
from lb.plugin.loader import exec_source_as_module
from lb.testing import FakeContext, call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "ip_filter.py"


@pytest.mark.parametrize(
    ("config", "client", "status"),
    [
        ({"allow": "10.0.0.0/8"}, "10.1.2.3", 200),
        ({"allow": "10.0.0.0/8"}, "11.1.2.3", 403),
        ({"allow": "10.0.0.0/8"}, "::ffff:10.1.2.3", 200),
        ({"allow": "10.0.0.0/8"}, "2001:db8::1", 403),
        ({"allow": "10.0.0.0/8"}, "unix:", 403),
        ({"allow": ["10.0.0.0/8", "unix"]}, "unix:", 200),
        ({"allow": "10.0.0.0/8", "deny": "10.1.0.0/16"}, "10.1.2.3", 403),
        ({"allow": "10.1.2.3", "deny": "10.1.0.0/16"}, "10.1.2.3", 200),
        ({"allow": "10.1.2.3", "deny": "10.1.0.0/16"}, "10.1.2.4", 403),
        ({"allow": "10.1.0.0/16", "deny": "10.1.0.0/16"}, "10.1.2.3", 403),
        ({"allow": "::ffff:10.0.0.0/104", "deny": "10.0.0.0/8"}, "10.1.2.3", 403),
        ({"allow": "::ffff:10.1.0.0/112", "deny": "10.0.0.0/8"}, "10.1.2.3", 200),
        ({"deny": "2001:db8::/32", "status": 404}, "2001:db8::9", 404),
        ({"deny": "2001:db8::/32"}, "2001:db9::9", 200),
        ({"deny": "0.0.0.0/0"}, "255.255.255.255", 403),
        ({"deny": "0.0.0.0/0"}, "::1", 200),
        ({"deny": "::/0"}, "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", 403),
        ({"deny": "10.0.0.0/8"}, "unknown", 403),
    ],
)
def test_clients_are_allowed_or_denied_by_address(config: dict[str, Any], client: str, status: int) -> None:
    made = make(PLUGIN, config)
    assert call(made, client=client).received.status == status
    assert call(made, client=client).received.status == status  # The second call uses the cache.


def test_denied_clients_are_counted() -> None:
    bench = FakeContext()
    made = make(PLUGIN, {"deny": "192.0.2.0/24"}, bench)
    call(made)
    assert bench.counts["denied"] == 1


NETWORKS = st.builds(
    lambda number, length: IPv4Network((number << (32 - length), length)), st.integers(0, 15), st.just(4)
) | st.builds(
    lambda number, length: IPv4Network(((number >> (8 - length)) << (32 - length), length)),
    st.integers(0, 255),
    st.integers(0, 8),
)


@pytest.mark.slow
@given(st.lists(st.tuples(NETWORKS, st.booleans()), max_size=8), st.integers(0, 255), st.booleans())
def test_longest_prefix_wins(rules: list[tuple[IPv4Network, bool]], first: int, otherwise: bool) -> None:
    module: Any = exec_source_as_module("ip_filter", PLUGIN.read_bytes(), str(PLUGIN))
    address = IPv4Address(first << 24)
    holding = [(net.prefixlen, not allowed) for net, allowed in rules if address in net]
    expected = not max(holding)[1] if holding else otherwise

    spans = [module.cidr_to_span(str(net), allowed) for net, allowed in rules]
    starts, statuses = module.flatten_spans(spans, default=otherwise)
    assert starts == sorted(set(starts))
    found = statuses[sum(start <= int(address) for start in starts) - 1]

    assert found is expected


@given(st.ip_addresses())
def test_addresses_convert_to_integers(address: IPv4Address | IPv6Address) -> None:
    module: Any = exec_source_as_module("ip_filter", PLUGIN.read_bytes(), str(PLUGIN))
    mapped = getattr(address, "ipv4_mapped", None)
    if address.version == 4:
        assert module.ip_to_int(str(address)) == int(address)
        assert module.ip_to_int(f"::ffff:{address}") == int(address)
    elif mapped is None:
        assert module.ip_to_int(str(address)) == module.V6 + int(address)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "no addresses are configured"),
        ({"allow": "10.0.0.1/8"}, "not a network"),
        ({"deny": "10.0.0.0/8", "status": 200}, "between 400"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)
