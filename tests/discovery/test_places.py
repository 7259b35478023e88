"""The networks that stand for a machine or a zone."""

from ipaddress import ip_address

import pytest

from lb.discovery.places import Networks, machine_networks, zone_networks
from lb.model import ZoneMap
from lb.registry.place_index import Place, PlaceIndex
from lb.registry.values import Actor, ChangeStamp

ENDPOINTS = ("unix:/run/app.sock", "127.0.0.1:80", "127.0.0.2:80", "[::1]:80", "10.0.0.1:80", "10.0.1.1:80")
ZONES = (("10.0.0.0/24", "east"), ("10.0.1.0/24", "west"))


def inside(networks: tuple[str, ...]) -> list[str]:
    index = PlaceIndex({"zone a": Place(networks, changed=ChangeStamp(Actor(), 1, 0.0))})
    return list(filter(index.of_address, ENDPOINTS))


@pytest.mark.parametrize("name", ["east", "west"])
@pytest.mark.parametrize("networks", [ZONES, (*ZONES, ("127.0.0.2/32", "west"))])
def test_a_zone_has_the_endpoints_that_balancing_sees_there(
    networks: tuple[tuple[str, str], ...], name: str
) -> None:
    zones = ZoneMap(networks, own="east")
    found = zone_networks(zones, name)

    assert inside(found.shared + found.local) == [each for each in ENDPOINTS if zones.zone_of(each) == name]


def test_local_addresses_belong_only_to_the_machine_of_the_instance() -> None:
    ips = {ip_address("10.0.0.1")}

    assert machine_networks(ips, is_local=False) == Networks(("10.0.0.1/32",))
    assert inside(machine_networks(ips, is_local=True).local) == list(ENDPOINTS[:4])
