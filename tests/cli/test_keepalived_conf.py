"""`lb cluster keepalived`, and the validation of the settings that it depends on."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from pydantic import ValidationError

from lb.cli.instance.keepalived import find_interface, find_owner, keepalived
from lb.config.checks.virtual_addresses import local_probe_address, virtual_address_warnings
from lb.config.display.keepalived import assign_router_ids, choose_unicast, render_keepalived_conf
from lb.config.sections.cluster import Cluster
from lb.config.sections.schema import Config
from lb.config.values.addresses import Address
from lb.errors import OperatorError

TLS = {"cert": "a.pem", "key": "a.key"}
FILE = """
[route.all]
respond = { status = 204 }
[listener.web]
address = ":80"
[cluster]
address = "10.0.0.1:9901"
join = "10.0.0.2:9901"
secret = "a-secret-for-the-keepalived-tests"
"""


def config_with(addresses: object = "10.0.0.100", **sections: Any) -> Config:
    cluster = {"address": ":9901", "members": {"a": "10.0.0.1:9901"}, "virtual_addresses": addresses}
    return Config.model_validate({"cluster": cluster, "listener": {"web": {"address": ":80"}}, **sections})


@pytest.mark.parametrize(
    ("admin", "expected"),
    [
        ({}, "127.0.0.1:9900"),
        ({"address": "[::1]:1"}, "[::1]:1"),
        ({"tls": TLS}, None),
        ({"address": "0.0.0.0:9900", "tls": TLS}, None),
        ({"address": "unix:/run/admin.sock"}, None),
        ({"probe_address": ":2"}, "127.0.0.1:2"),
        ({"probe_address": "[::]:2", "tls": TLS}, "[::1]:2"),
        ({"probe_address": "10.0.0.1:2", "tls": TLS}, "10.0.0.1:2"),
        ({"probe_address": "10.0.0.100:2", "tls": TLS}, None),
        ({"probe_address": "unix:/run/probe.sock"}, "127.0.0.1:9900"),
    ],
)
def test_check_has_a_plain_address_or_the_config_has_a_warning(
    admin: dict[str, Any], expected: str | None
) -> None:
    config = config_with(admin=admin)
    probe = local_probe_address(config)
    assert (probe and str(probe)) == expected
    messages = "".join(each.message for each in virtual_address_warnings(config))
    assert ("admin.probe_address" in messages) is (expected is None)


def test_settings_that_refuse_clients_have_warnings() -> None:
    listener = {"web": {"address": "0.0.0.0:80"}}
    config = config_with(["10.0.0.100", "FD00::1"], listener=listener, instance={"shutdown_delay": "1s"})
    delay, unserved = virtual_address_warnings(config)
    assert "instance.shutdown_delay" in delay.message
    assert "no listener accepts connections on the virtual address fd00::1" in unserved.message


@pytest.mark.parametrize(
    ("addresses", "error"),
    [
        ("fd00::1/64", "not an IP address"),
        ("10.0.0.100:80", "not an IP address"),
        ("0.0.0.0", "cannot move"),
        ("127.0.0.2", "cannot move"),
        ("fe80::1", "cannot move"),
        ("10.0.0.1", "own address"),
        (["fd00::1", "fd00:0::1"], "listed twice"),
        ([f"10.1.0.{n}" for n in range(65)], "too many"),
    ],
)
def test_invalid_addresses_are_rejected(addresses: object, error: str) -> None:
    with pytest.raises(ValidationError, match=error):
        config_with(addresses)


@pytest.mark.parametrize(
    ("more", "key"),
    [
        ("", "virtual_addresses"),
        ('virtual_addresses = "10.0.0.100"\n[admin]\naddress = "unix:/run/a.sock"', "admin.probe_address"),
    ],
)
def test_command_names_the_key_that_it_needs(tmp_path: Path, more: str, key: str) -> None:
    (tmp_path / "lb.toml").write_text(FILE + more)
    result = CliRunner().invoke(keepalived, ["-c", str(tmp_path / "lb.toml")])
    assert isinstance(result.exception, OperatorError)
    assert key in result.exception.hint
    assert not result.stdout


def test_unicast_over_a_private_network_follows_both_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = {"private": "10.0.0.1", "public": "192.0.2.1"}
    links = [{"ifname": name, "addr_info": [{"local": ip, "prefixlen": 24}]} for name, ip in own.items()]
    monkeypatch.setattr("lb.cli.instance.keepalived._read_links", lambda: links)
    monkeypatch.setattr("shutil.which", lambda name, **_: f"/usr/bin/{name}")
    addresses = 'virtual_addresses = ["192.0.2.100", "10.0.0.100", "198.51.100.9"]\n'
    peers = 'unicast_peers = { a = "10.0.0.1", b = "10.0.0.2" }\n[instance]\nname = "a"'
    (tmp_path / "lb.toml").write_text(FILE + addresses + peers)

    text = CliRunner().invoke(keepalived, ["-c", str(tmp_path / "lb.toml")]).stdout

    assert text.count("interface private") == text.count("net.ipv4.ip_nonlocal_bind") == 3
    assert [line.strip() for line in text.splitlines() if " dev " in line] == ["192.0.2.100 dev public"]


def test_interface_is_the_only_one_in_the_network() -> None:
    own = {"eth0": "10.0.0.1", "eth1": "fd00::1", "eth2": "10.0.2.1", "eth3": "10.0.2.2"}
    links = [{"ifname": name, "addr_info": [{"local": ip, "prefixlen": 24}]} for name, ip in own.items()]
    assert find_interface("10.0.0.100", links) == "eth0"
    assert find_interface("fd00::100", links) == "eth1"
    with pytest.raises(OperatorError, match="no interface"):
        find_interface("10.0.1.100", links)
    with pytest.raises(OperatorError, match="eth2 and eth3"):
        find_interface("10.0.2.100", links)
    assert find_owner("10.0.2.2", links) == "eth3"
    with pytest.raises(OperatorError, match="no interface"):
        find_owner("10.0.2.3", links)


def test_router_ids_are_valid_and_distinct_in_any_order() -> None:
    expected = {"10.0.0.100": 100, "10.0.1.100": 101, "::64": 100, "10.0.1.0": 255, "10.0.1.255": 1}
    assert assign_router_ids(expected) == assign_router_ids(reversed(expected)) == expected


def test_shipped_sample_is_what_the_command_generates() -> None:
    generated = render_keepalived_conf({"10.0.0.100": "eth0"}, Address("127.0.0.1", 9902), "/usr/bin/curl")
    assert (Path(__file__).parents[2] / "conf/keepalived.conf").read_text() == generated


def test_round_ipv6_addresses_of_separate_clusters_get_different_router_ids() -> None:
    addresses = [f"fd00::{digit}{zeros}" for digit in range(1, 10) for zeros in ("0", "00", "000", ":0")]
    assert len({assign_router_ids([each])[each] for each in addresses}) == len(addresses)


@pytest.mark.parametrize(
    ("address", "prefix"), [("10.0.0.100", "10.0.0."), ("10.0.7.100", "10.0.7."), ("fd00::100", "fe80::")]
)
def test_unicast_uses_the_family_and_network_of_each_address(address: str, prefix: str) -> None:
    members = {name: [f"fe80::{n}", f"10.0.7.{n}", f"10.0.0.{n}"] for n, name in enumerate("abc", 1)}
    assert choose_unicast(address, members, "b")[:2] == (f"{prefix}2", [f"{prefix}1", f"{prefix}3"])


@pytest.mark.parametrize(
    ("others", "error"),
    [
        ({}, "only one member"),
        ({"b": "10.0.0.2"}, "b has no IPv6 address"),
        ({"b": "fe80::1"}, "another member"),
        ({"b": "fd00::100"}, "is a virtual address"),
        ({"b": "fe80::2%eth0"}, "not an IP address"),
    ],
)
def test_invalid_unicast_peers_are_rejected(others: dict[str, str], error: str) -> None:
    keys = {"address": ":9901", "join": "10.0.0.2:9901", "virtual_addresses": "fd00::100"}
    with pytest.raises(ValidationError, match=error):
        Cluster.model_validate(keys | {"unicast_peers": {"a": "fe80::1"} | others})
