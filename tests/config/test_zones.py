"""`[zones]` and `instance.zone`: which zone an address and an instance are in."""

from ipaddress import IPv4Network
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic_core import PydanticCustomError

from config.harness import ConfigDir
from lb.config.display.diff import diff
from lb.config.sections.zones import ZONE_NETWORKS_MAX, check_zones
from lb.model import ZoneMap

SERVING = '[listener.web]\naddress = ":80"\n[upstream.app]\nbackends = "10.0.1.5:80"\n'
ZONES = '[zones]\na = "10.0.1.0/24"\nb = ["10.0.2.0/24", "2001:db8:2::/48"]\n'


def member(address: str, listed: str = "", zone: str = "") -> str:
    own = f'zone = "{zone}"\n' if zone else ""
    return (
        f'{SERVING}[instance]\nname = "m"\n{own}[cluster]\naddress = "{address}"\nsecret = "{"s3cr" * 8}"\n'
        f'members = {{ m = "{listed or address}" }}\n'
    )


@pytest.mark.parametrize(
    ("address", "zone"),
    [
        ("10.0.2.7:80", "b"),
        ("10.0.2.7", "b"),
        ("https://10.0.2.255:443", "b"),
        ("[2001:db8:2::7]:80", "b"),
        ("https://[2001:db8:2::7]:443", "b"),
        ("10.0.1.0:80", "a"),
        ("10.0.3.0:80", ""),
        ("[fe80::1%eth0]:80", ""),
        ("app.example:80", ""),
        ("unix:/run/app.sock", "a"),
        ("127.0.0.1:80", "a"),
        ("[::1]:80", "a"),
    ],
)
def test_address_decides_the_zone(workdir: ConfigDir, address: str, zone: str) -> None:
    zones = workdir.load(member("10.0.1.1:9901") + ZONES).config.zone_map()

    assert zones.zone_of(address) == zone


def test_listed_loopback_networks_are_like_any_others() -> None:
    zones = ZoneMap((("127.0.2.0/24", "b"),), own="a")

    assert [zones.zone_of(each) for each in ("127.0.2.1:80", "127.0.0.1:80")] == ["b", ""]


@pytest.mark.parametrize(
    ("text", "zone"),
    [
        (member("10.0.2.1:9901") + ZONES, "b"),
        (member("[::ffff:10.0.2.1]:9901") + ZONES, "b"),
        (member(":9901", "10.0.2.1:9901") + ZONES, "b"),
        (member("10.0.2.1:9901", "m.example:9901") + ZONES, "b"),
        (member("10.0.2.1:9901", zone="a") + ZONES, "a"),
        (member("10.0.2.1:9901", zone="rack-1"), "rack-1"),
        (member("10.0.2.1:9901"), ""),
        (f'{SERVING}{ZONES}[instance]\nzone = "b"', "b"),
    ],
)
def test_zone_of_the_instance(workdir: ConfigDir, text: str, zone: str) -> None:
    loaded = workdir.load(text)

    assert loaded.config.zone_map().own == zone
    assert not [each for each in loaded.warnings if "zone" in each]


@pytest.mark.parametrize("text", [SERVING, member("10.0.3.1:9901"), member(":9901", "m.example:9901")])
def test_instance_outside_all_zones_gets_a_warning(workdir: ConfigDir, text: str) -> None:
    loaded = workdir.load(text + ZONES)

    assert loaded.config.zone_map().own == ""
    assert any("in no zone" in each and "set instance.zone" in each for each in loaded.warnings)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (ZONES + 'c = "10.0.0.0/16"', '"10.0.1.0/24" overlaps "10.0.0.0/16" of zone c'),
        (ZONES + 'c = "::ffff:10.0.1.9"', '"10.0.1.9/32" overlaps "10.0.1.0/24" of zone a'),
        (ZONES + 'c = ["10.0.3.0/24", "10.0.3.0/24"]', "of the same zone"),
        (ZONES + "c = []", "zone c has no network"),
        (ZONES + 'c = "unix"', '"unix" is not a network'),
        (ZONES + 'c = "10.0.3.1/24"', '"10.0.3.1/24" is not a network'),
        (ZONES + '[instance]\nzone = "c"', 'unknown zone "c"'),
        ('prefer_zone = false\nbalance = "random"\n' + ZONES, "prefer_zone has no effect with balance"),
        ('[instance]\nzone = "c"', "zone has no effect without [zones] or [cluster]"),
    ],
)
def test_invalid_zones_are_refused(workdir: ConfigDir, text: str, message: str) -> None:
    assert message in "".join(workdir.messages(SERVING + text))


def test_prefer_zone_needs_zones_and_requests(workdir: ConfigDir) -> None:
    text = SERVING + "prefer_zone = false\n"
    relaying = text.replace('":80"', '":80"\nprotocol = "tcp"') + ZONES

    assert "prefer_zone is not used, because the config has no [zones]" in workdir.load(text).warnings
    assert "prefer_zone has no effect on an upstream that only TCP" in workdir.messages(relaying)[0]


def test_number_of_networks_is_limited() -> None:
    networks = [f"10.{number // 256}.{number % 256}.0/24" for number in range(ZONE_NETWORKS_MAX + 1)]

    check_zones({"a": networks[1:]})
    with pytest.raises(PydanticCustomError, match="too many networks"):
        check_zones({"a": networks})


@given(st.lists(st.tuples(st.integers(0, 63), st.integers(27, 32)), max_size=6))
def test_networks_are_refused_exactly_if_two_overlap(prefixes: list[tuple[int, int]]) -> None:
    networks = [IPv4Network(each, strict=False) for each in prefixes]
    zones = {f"z{index}": [str(each)] for index, each in enumerate(networks)}

    if any(one.overlaps(other) for one, other in combinations(networks, 2)):
        with pytest.raises(PydanticCustomError, match="overlaps"):
            check_zones(zones)
    else:
        check_zones(zones)


def test_zones_change_without_a_restart(workdir: ConfigDir) -> None:
    before = workdir.load(member("10.0.2.1:9901")).config
    changes = diff(before, workdir.load(member("10.0.2.1:9901", zone="a") + ZONES).config)

    assert {line.partition(".")[0].partition(" ")[0] for line in changes.changed} == {"instance", "zones"}
    assert not changes.needs_restart


def test_changed_networks_are_described(workdir: ConfigDir) -> None:
    before = workdir.load(SERVING + ZONES).config
    after = workdir.load(SERVING + ZONES.replace("10.0.1.0", "10.0.9.0")).config

    [line] = diff(before, after).changed

    assert line.startswith("zones.a ")
    assert "10.0.9.0/24" in line
