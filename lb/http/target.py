"""The syntax of the Host header and of request targets in absolute-form."""

import re

from lb.errors import ClientError

HOST = re.compile(  # RFC 3986 3.2.2, plus an IPv6 zone
    rb"(?:\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9._~%-]+)?\]|[A-Za-z0-9._~!$&'()*+,;=%-]*)(?::[0-9]{0,5})?"
)
_ABSOLUTE = re.compile(rb"[Hh][Tt][Tt][Pp][Ss]?://([^/?#]+)([^#]*)")


def split_absolute_target(target: bytes) -> tuple[bytes, bytes]:
    """Return authority and origin-form of an absolute-form target (RFC 9112 3.2.2)."""
    match = _ABSOLUTE.fullmatch(target)
    if match is None or HOST.fullmatch(match[1]) is None:
        raise ClientError(400, "malformed request target")
    path = match[2]
    return strip_ipv6_zone(match[1]), path if path.startswith(b"/") else b"/" + path


def strip_ipv6_zone(host: bytes) -> bytes:
    """
    Remove the IPv6 zone, which names an interface of the client, from a Host (RFC 6874 4).

    aiohttp and Node send `[fe80::1%eth0]` if they are given such an address.
    """
    zoned = host[:1] == b"[" and b"%" in host
    return host[: host.find(b"%")] + host[host.find(b"]") :] if zoned else host
