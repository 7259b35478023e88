"""ip_filter: allowing and denying client addresses."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import OperatorError
from lb.net.address_lists import AddressList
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
        ({"deny": "192.0.2.1"}, "64:ff9b::192.0.2.1", 403),
        ({"deny": "192.0.2.1"}, "64:ff9b::192.0.2.2", 200),
        ({"deny": "192.0.2.1", "allow": "64:ff9b::/96"}, "64:ff9b::192.0.2.1", 403),
        ({"allow": "192.0.2.1"}, "64:ff9b::192.0.2.1", 403),
        ({"deny": "192.0.2.1", "exempt": "192.0.2.1"}, "64:ff9b::192.0.2.1", 403),
        ({"allow": "192.0.2.1", "exempt": "unix"}, "unix:", 200),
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
@given(st.lists(st.tuples(NETWORKS, st.booleans()), max_size=8), st.integers(0, 255))
def test_longest_prefix_wins(rules: list[tuple[IPv4Network, bool]], first: int) -> None:
    module: Any = exec_source_as_module("ip_filter", PLUGIN.read_bytes(), str(PLUGIN))
    address = IPv4Address(first << 24)
    holding = [(net.prefixlen, not allowed) for net, allowed in rules if address in net]
    expected = not max(holding)[1] if holding else None

    spans = [module.cidr_to_span(str(net), allowed) for net, allowed in rules]
    starts, statuses = module.flatten_spans(spans)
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


def with_files(directory: Path, config: dict[str, str]) -> dict[str, str]:
    """Move the values of the file settings into files."""
    files = {key: directory / key for key in config if key.endswith("_file")}
    for key, file in files.items():
        file.write_text(config[key] + "\n")
    return config | {key: str(file) for key, file in files.items()}


def test_first_match_decides(tmp_path: Path) -> None:
    order = {"exempt": 200, "deny_file": 403, "deny": 403, "allow": 200, "allow_file": 200}
    client = "192.0.2.1"
    for values in product(("", client, "192.0.2.2"), repeat=len(order)):
        config = {key: value for key, value in zip(order, values, strict=True) if value}
        if config.keys() <= {"exempt"}:
            continue
        otherwise = 403 if config.keys() & {"allow", "allow_file"} else 200
        expected = next((order[key] for key in config if config[key] == client), otherwise)

        assert call(make(PLUGIN, with_files(tmp_path, config)), client=client).received.status == expected, (
            config
        )


@pytest.mark.parametrize(
    ("config", "client", "status"),
    [
        ({"deny_file": "192.0.2.1"}, "64:ff9b::192.0.2.1", 403),
        ({"allow_file": "192.0.2.1"}, "64:ff9b::192.0.2.1", 403),
        ({"deny_file": "# nobody"}, "192.0.2.1", 200),
        ({"allow_file": "# nobody"}, "192.0.2.1", 403),
        ({"deny_file": "192.0.2.1"}, "unix:", 200),
        ({"allow_file": "192.0.2.1"}, "unix:", 403),
    ],
)
def test_file_admits_only_what_it_lists(
    tmp_path: Path, config: dict[str, str], client: str, status: int
) -> None:
    assert call(make(PLUGIN, with_files(tmp_path, config)), client=client).received.status == status


@pytest.mark.parametrize("setting", ["deny_file", "allow_file"])
def test_list_that_is_not_loaded_admits_nobody(setting: str) -> None:
    context = FakeContext()
    context.address_lists[setting, "/list"] = AddressList("/list")

    assert call(make(PLUGIN, {setting: "/list"}, context)).received.status == 503


@pytest.mark.parametrize("config", [{"exempt": "10.0.0.0/8"}, {"deny_file": ""}])
def test_filter_without_a_list_is_an_error(config: dict[str, str]) -> None:
    with pytest.raises(OperatorError, match="deny_file"):
        make(PLUGIN, config)


@pytest.mark.parametrize(
    ("config", "status"),
    [
        ({"deny": "0.0.0.0/0"}, 403),
        ({"allow_file": "192.0.2.1"}, 403),
        ({"deny_file": "10.0.0.0/8"}, 200),
    ],
)
def test_an_exempt_proxy_admits_unknown_visitors_only_to_a_public_site(
    tmp_path: Path, config: dict[str, str], status: int
) -> None:
    made = make(PLUGIN, with_files(tmp_path, config | {"exempt": "10.0.0.0/8"}))
    assert call(made, client="10.0.0.1").received.status == 200
    assert call(made, client="10.0.0.1", client_is_verified=False).received.status == status
