"""Schema of `[zones]`: the networks of each rack or availability zone."""

from collections.abc import Mapping, Sequence
from ipaddress import ip_network
from itertools import pairwise
from typing import Any, Final

from lb.config.values.http_types import Network
from lb.config.values.value_errors import quote_value, value_error

ZONE_NETWORKS_MAX: Final = 256  # In all zones together.


class ZoneNetwork(Network):
    """A network of a zone: a CIDR network or an IP address."""

    description = 'network, such as "10.0.1.0/24"'

    def parse(self, value: object) -> str:
        """Return the network in canonical form."""
        if value == "unix":
            raise value_error(
                '"unix" is not a network', "remove it; a Unix socket is always in the instance's own zone"
            )
        return Network.parse(self, value)

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": "^[0-9A-Fa-f]*[.:]"}


def check_zones(zones: Mapping[str, Sequence[str]]) -> None:
    """Raise a validation error if a zone has no network, or if two networks overlap."""
    for name, networks in zones.items():
        if not networks:
            raise value_error(
                f"zone {name} has no network, so no address is in it",
                'list its networks, for example "10.0.1.0/24", or remove it',
                at=(name,),
            )
    listed = [(ip_network(text), name) for name, networks in zones.items() for text in networks]
    if len(listed) > ZONE_NETWORKS_MAX:
        raise value_error(
            f"the zones have too many networks: {len(listed)}", f"the maximum is {ZONE_NETWORKS_MAX}"
        )
    # In this order, a network that contains any other also contains the next one.
    listed.sort(key=lambda each: (each[0].version, int(each[0].network_address), each[0].prefixlen))
    for (outer, outer_zone), (inner, inner_zone) in pairwise(listed):
        if inner.network_address not in outer:
            continue
        overlap = f"{quote_value(str(inner))} overlaps {quote_value(str(outer))}"
        if inner_zone == outer_zone:
            raise value_error(f"{overlap} of the same zone", "remove one of them", at=(inner_zone,))
        raise value_error(
            f"{overlap} of zone {outer_zone}, so its addresses would be in two zones",
            "give each zone its own networks",
            at=(inner_zone,),
        )
