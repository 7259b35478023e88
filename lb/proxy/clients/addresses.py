"""Peer and local addresses of client connections, taking the PROXY protocol into account."""

import asyncio
import socket
from typing import Final

from lb.http.client_info import ClientInfo, direct_client
from lb.model import Listener
from lb.net.ip import UNIX, normalise_peer_ip
from lb.net.proxy_protocol import ProxyAddresses, TlsDetails, encode_proxy_header
from lb.proxy.sockets.tls import TlsTransport

HTTPS_PORT: Final = 443
UNKNOWN_ADDRESS: Final = "unknown"  # the address of a client that disconnected before getpeername(2)


def peer_address(transport: asyncio.Transport) -> str:
    """
    Return the peer's IP address, `UNIX` for a Unix socket, or `UNKNOWN_ADDRESS` if it has
    disconnected.
    """
    peer = transport.get_extra_info("peername")
    if isinstance(peer, tuple):
        return normalise_peer_ip(peer[0])
    # A disconnected TCP peer has no name either, and must not be mistaken for a local client.
    # Ask for the socket only now, because the transport keeps the object that it creates for it.
    sock = transport.get_extra_info("socket")
    return UNIX if sock is not None and sock.family == socket.AF_UNIX else UNKNOWN_ADDRESS


def socket_addresses(transport: asyncio.Transport) -> ProxyAddresses | None:
    """Return the peer and local (address, port) pairs, or None if the peer has no IP address."""
    peer = transport.get_extra_info("peername")
    local = transport.get_extra_info("sockname")
    if not isinstance(peer, tuple):
        return None
    return ProxyAddresses((normalise_peer_ip(peer[0]), peer[1]), (normalise_peer_ip(local[0]), local[1]))


def is_client_unreported(listener: Listener, addresses: ProxyAddresses | None) -> bool:
    """Whether a connection began with a PROXY header that had no address, such as `LOCAL`."""
    return listener.proxy_protocol and addresses is None


def build_client_info(
    transport: asyncio.Transport,
    listener: Listener,
    addresses: ProxyAddresses | None,
    tls: TlsTransport | None,
) -> ClientInfo:
    """Return the client's address, scheme and certificate. `addresses` are those of any PROXY header."""
    address = peer_address(transport) if addresses is None else addresses.source[0]
    if tls is not None:
        info = direct_client(address, b"https", tls.client_certificate, tls.version)
        info.unasked_name = tls.unasked_name
    else:
        # nginx, stunnel and AWS load balancers report only the destination port, not whether TLS was
        # used. Assume that a plaintext connection to port 443 had its TLS terminated by that proxy.
        tls_terminated = addresses is not None and (addresses.tls or addresses.target[1] == HTTPS_PORT)
        info = direct_client(address, b"https" if tls_terminated else b"http")
    info.is_unreported = is_client_unreported(listener, addresses)
    if info.is_unreported:  # This still holds after a reload has removed the peer from `trusted_proxies`.
        info.mark_address_unknown()
    return info


def build_proxy_header(
    transport: asyncio.Transport,
    addresses: ProxyAddresses | None,
    version: str,
    address: str,
    server_name: str = "",
) -> bytes:
    """Return the PROXY header that reports the client `address` to a backend."""
    addresses = addresses or socket_addresses(transport)
    if address == UNIX or addresses is None:
        return encode_proxy_header(version, None)
    if address != addresses.source[0]:  # A trusted proxy reported the address, but no port.
        # The TLS session, if there is one, is that proxy's and not the client's.
        return encode_proxy_header(version, ProxyAddresses((address, 0), addresses.target))
    details = _tls_details(transport, addresses, server_name) if version == "v2" else None
    return encode_proxy_header(version, addresses, details)


def _tls_details(
    transport: asyncio.Transport, addresses: ProxyAddresses, server_name: str
) -> TlsDetails | None:
    """Describe the client's TLS, or return None if neither Accord nor a trusted proxy terminated any."""
    tls: TlsTransport | None = transport.get_extra_info("tls")
    if tls is None:
        return TlsDetails() if addresses.tls else None
    certificate = tls.client_certificate
    name = "" if certificate is None else certificate.common_name
    return TlsDetails(tls.version, tls.cipher, server_name, name, certificate is not None, tls.resumed)
