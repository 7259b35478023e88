"""Peer and local addresses of client connections, taking the PROXY protocol into account."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING, Final

from lb.http.client_info import ClientInfo, direct
from lb.net.ip import UNIX, of_socket
from lb.net.proxy_protocol import Ends, write_proxy_header

if TYPE_CHECKING:
    from lb.proxy.sockets.tls import TlsTransport

HTTPS_PORT: Final = 443
GONE: Final = "unknown"  # the address of a client that disconnected before getpeername(2)


def address_of(transport: asyncio.Transport) -> str:
    """Return the peer's IP address, `UNIX` for a Unix socket, or `GONE` if it has disconnected."""
    peer = transport.get_extra_info("peername")
    if isinstance(peer, tuple):
        return of_socket(peer[0])
    # A disconnected TCP peer has no name either, and must not be mistaken for a local client.
    unix = transport.get_extra_info("socket").family == socket.AF_UNIX
    return UNIX if unix else GONE


def ends_of(transport: asyncio.Transport) -> Ends | None:
    """Return the peer and local (address, port) pairs, or None if the peer has no IP address."""
    peer = transport.get_extra_info("peername")
    here = transport.get_extra_info("sockname")
    if not isinstance(peer, tuple):
        return None
    return Ends((of_socket(peer[0]), peer[1]), (of_socket(here[0]), here[1]))


def info_of(
    transport: asyncio.Transport, ends: Ends | None, tls: TlsTransport | None
) -> ClientInfo:
    """
    Return the client's address, scheme and certificate subject.

    `ends` holds the addresses from the PROXY header, or is None if there was none.
    """
    address = address_of(transport) if ends is None else ends.source[0]
    if tls is not None:
        return direct(address, b"https", tls.subject)
    # nginx, stunnel and AWS load balancers report only the destination port, not whether TLS was
    # used. Assume that a plaintext connection to port 443 had its TLS terminated by that proxy.
    ended = ends is not None and (ends.tls or ends.target[1] == HTTPS_PORT)
    return direct(address, b"https" if ended else b"http")


def proxy_header_of(
    transport: asyncio.Transport, ends: Ends | None, version: str, address: str
) -> bytes:
    """Return the PROXY header that reports the client `address` to a backend."""
    ends = ends or ends_of(transport)
    if address == UNIX or ends is None:
        return write_proxy_header(version, None)
    if address != ends.source[0]:  # A trusted proxy reported the address, but no port.
        ends = Ends((address, 0), ends.target)
    return write_proxy_header(version, ends)
