"""
The other hosts that a backend could read in an unusual Host value.

RFC 3986 allows commas and percent-encoding in a host. Frameworks split X-Forwarded-Host at commas,
and URL parsers decode escapes, so `a.example,x` could reach the application of `a.example` through
a route for other hosts.
"""

from ipaddress import IPv6Address
from typing import Final

from lb.http.paths import percent_decode

HOST_LENGTH_MAX: Final = 255  # The DNS limit (RFC 1035). Longer hosts match no wildcard.
# Backends count from either end of a list, by the number of proxies that they trust.
ITEMS_PER_END_MAX: Final = 4


def other_host_readings(host: str) -> list[str]:
    """Return the other readings of a lower-case host without a port. An ordinary host has none."""
    if len(host) <= HOST_LENGTH_MAX and not _is_unusual(host):
        return []
    readings = [_canonical_ipv6(host)] if host[0] == "[" else _name_readings(host)
    return [each for each in dict.fromkeys(readings) if each != host]


def _is_unusual(host: str) -> bool:
    # A regular expression would take six times as long.
    has_symbol = "," in host or ";" in host or "%" in host or "[" in host
    return has_symbol or host.startswith(".") or host.endswith("..")


def _canonical_ipv6(host: str) -> str:
    try:
        return f"[{IPv6Address(host[1:-1])}]"
    except ValueError:
        return host


def _name_readings(host: str) -> list[str]:
    items = percent_decode(host).decode("latin-1").lower().replace(";", ",")
    first = items.split(",", ITEMS_PER_END_MAX)
    last = items.rsplit(",", ITEMS_PER_END_MAX)
    readings = []
    for item in (*first[:ITEMS_PER_END_MAX], *last[-ITEMS_PER_END_MAX:]):
        name = item.partition(":")[0].rstrip(".")[-HOST_LENGTH_MAX:]
        readings.append(name.lstrip("."))
        if name.startswith("."):  # For some servers, the "*" of a wildcard also matches nothing.
            readings.append("x" + name[1 - HOST_LENGTH_MAX :])
    return readings
