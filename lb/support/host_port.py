"""Splitting and joining `host:port` (RFC 3986 3.2.2 and 3.2.3). Callers validate the parts."""


def split_host_port(address: str) -> tuple[str, str]:
    """
    Split `host`, `host:port`, `[ipv6]` or `[ipv6]:port` into the host, without brackets, and the port.

    A missing port is returned as "". An IPv6 address without brackets is a host without a port.
    """
    host, colon, port = address.rpartition(":")
    if not colon or address.endswith("]") or (":" in host and not host.endswith("]")):
        host, port = address, ""
    return (host[1:-1] if host.startswith("[") and host.endswith("]") else host), port


def join_host_port(host: str, port: int | str) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
