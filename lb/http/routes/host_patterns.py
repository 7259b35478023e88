"""Finds the wildcards that cover a host name, in routes and in certificates."""

from collections.abc import Iterator


def patterns_that_cover(host: str) -> Iterator[str]:
    """Yield a host name or wildcard, and then each wildcard above it. In a route, any of them matches."""
    yield host
    dot = host.find(".")
    while dot >= 0:
        yield "*" + host[dot:]
        dot = host.find(".", dot + 1)


def is_in_domain(host: str, domain: str) -> bool:
    """Whether a host name or wildcard is `domain` or lies below it (RFC 6265 5.1.3)."""
    return host == domain or host.endswith(f".{domain}")


def wildcard_for(name: str) -> str:
    """Return the only wildcard name in a certificate that covers `name` (RFC 9525 6.3)."""
    return "*." + name.partition(".")[2]
