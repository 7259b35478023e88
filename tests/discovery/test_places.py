"""Which backends are on a machine or in a zone."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from lb.discovery.places import Machine, Place, Presence, Zone, find_presence
from lb.model import ZoneMap

WEB = Machine(frozenset({ip_address("10.0.0.1")}), "web.example")
HERE = Machine(WEB.ips, is_local=True)
EAST = Zone("east", ZoneMap((("10.0.0.0/24", "east"), ("10.0.1.0/24", "west")), own="east"))


@pytest.mark.parametrize(
    ("place", "address", "endpoints", "presence"),
    [
        (WEB, "https://10.0.0.1:443", ["https://10.0.0.1:443"], Presence.INSIDE),
        (WEB, "10.0.0.11:80", ["10.0.0.11:80"], Presence.OUTSIDE),
        (WEB, "both.example:80", ["10.0.0.1:80", "[fd00::1]:80"], Presence.INSIDE),
        (WEB, "all.example:80", ["10.0.0.1:80", "10.0.0.2:80"], Presence.PARTLY),
        (WEB, "srv://_http._tcp.app.example", ["10.0.0.1:80", "10.0.0.1:81"], Presence.INSIDE),
        (WEB, "srv://_http._tcp.web.example", ["10.0.0.2:80"], Presence.OUTSIDE),
        (WEB, "web.example.:80", [], Presence.INSIDE),
        (WEB, "gone.example:80", [], Presence.UNKNOWN),
        (WEB, "unix:/run/app.sock", ["unix:/run/app.sock"], Presence.OUTSIDE),
        (EAST, "all.example:80", ["10.0.0.1:80", "10.0.0.2:80"], Presence.INSIDE),
        (EAST, "all.example:80", ["10.0.0.1:80", "10.0.1.1:80"], Presence.PARTLY),
        (EAST, "10.0.1.1:80", ["10.0.1.1:80"], Presence.OUTSIDE),
    ],
)
def test_presence(place: Place, address: str, endpoints: list[str], presence: Presence) -> None:
    assert find_presence(place, address, endpoints, is_cluster=True) is presence


@pytest.mark.parametrize("place", [HERE, EAST])
@pytest.mark.parametrize("address", ["unix:/run/app.sock", "127.0.0.1:80", "[::1]:80"])
def test_a_local_address_is_on_one_machine_only_without_a_cluster(place: Place, address: str) -> None:
    assert find_presence(place, address, [address], is_cluster=False) is Presence.INSIDE
    assert find_presence(place, address, [address], is_cluster=True) is Presence.PER_INSTANCE
