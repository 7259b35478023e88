"""
Recognises the DNS names of containers, whose addresses `net.container_gate` confirms for each connection.

A container engine can give a stopped container's address to the next container at once, although Docker's
records have a TTL of ten minutes, and Podman's of up to a day.
"""

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

PODMAN_DOMAIN: Final = "dns.podman."
DOCKER_RESOLVER: Final = "127.0.0.11"
DOCKER_TTL_S: Final = 600
CONTAINER_TTL_S: Final = 1.0  # Seconds between the lookups of a container's name, whatever their results.
CONTAINER_RESEND_S: Final = 0.5  # Seconds after which an unanswered query is sent again.


def may_be_container_name(name: str) -> bool:
    """Return whether a name has no domain, or Podman's. Only `is_engines_answer` shows that it is one."""
    return _has_no_domain(name) or _has_podmans_domain(name)


def is_engines_answer(
    name: str, server: str, ttl: float, addresses: Iterable[str], *, has_alias: bool
) -> bool:
    """
    Return whether a container engine's resolver has answered a query itself, instead of forwarding it.

    Args:
        name: The name that DNS has resolved, which includes any search domain.
        server: The IP address of the server that has responded.
        ttl: The TTL of the records, in seconds.
        addresses: The IP addresses in the records.
        has_alias: The response has a CNAME record.
    """
    if _has_podmans_domain(name):
        return True
    if server != DOCKER_RESOLVER or ttl != DOCKER_TTL_S or has_alias:
        return False
    # A container can have a public address, but a public host's name always has a domain.
    return _has_no_domain(name) or not any(ip_address(each).is_global for each in addresses)


def _has_no_domain(name: str) -> bool:
    return "." not in name.rstrip(".")


def _has_podmans_domain(name: str) -> bool:
    return f"{name.rstrip('.').lower()}.".endswith(f".{PODMAN_DOMAIN}")
