"""
Determines the client of a request that may have come through trusted proxies.

This is the only place that reads forwarding headers. Everything else uses the resulting `ClientInfo`.
A CDN passes on whatever its visitor sends, so a trusted proxy is believed only about the client's
address and scheme, and about the headers that the listener names.
If it reports no address, the client is unknown: its own address is often in a network that has access.
"""

import re
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from lb.http.client_info import UNKNOWN_ADDRESS, ClientInfo
from lb.http.header_policy import is_identity_header
from lb.http.message import RequestFields, find_header_values
from lb.model import Listener
from lb.net.cidr import Networks
from lb.net.ip import is_canonical_ipv4, pack_canonical_ip, parse_client_ip

HOPS_MAX: Final = 32  # Entries of X-Forwarded-For that are examined.
ENTRY_CHARS_MAX: Final = 128  # An IPv6 address with brackets, a zone and a port has about 70.

_FORWARDED_FOR: Final = b"x-forwarded-for"
# This header always ends in a port, and has no brackets, so `2001:db8::1:443` is 2001:db8::1.
_CLOUDFRONT_ADDRESS: Final = b"cloudfront-viewer-address"
_CLIENT_CERT: Final = frozenset({b"client-cert", b"client-cert-chain"})
_PORT: Final = re.compile(r"\[([0-9A-Fa-f:.]+(?:%[^\]]*)?)\](?::\d{1,5})?|([0-9.]+):\d{1,5}")
_BARE_IPV6_WITH_PORT: Final = re.compile(r"([0-9A-Fa-f:.]+):\d{1,5}")
_WITH_ZONE: Final = re.compile(r"[0-9A-Fa-f:.]+%[A-Za-z0-9._~-]+(?::\d{1,5})?")
_SCHEMES: Final = {
    # Traefik sends ws and wss, X-Forwarded-Ssl has on or off, and Cloudflare's CF-Visitor has JSON.
    **dict.fromkeys((b"https", b"wss", b"on", b'{"scheme":"https"}'), b"https"),
    **dict.fromkeys((b"http", b"ws", b"off", b'{"scheme":"http"}'), b"http"),
}
_REQUEST_ID: Final = re.compile(rb"[!-~]{1,128}")
_HOST: Final = re.compile(rb"[A-Za-z0-9._~:\[\]-]{1,255}")


class ProxyTrust:
    """
    What a listener accepts from the proxies in front of it.

    Attributes:
        networks: The trusted proxies.
        headers: The lower-case names of the identity headers that those proxies may pass on.
    """

    __slots__ = (
        "_address_header",
        "_proxy_protocol",
        "_reads_only_proxy_lines",
        "_scheme",
        "_scheme_header",
        "headers",
        "networks",
    )

    def __init__(self, listener: Listener) -> None:
        self.networks = Networks(listener.trusted_proxies)
        self.headers = frozenset(name.encode() for name in listener.trusted_headers)
        if listener.tls is not None and listener.tls.sets_client_cert:
            self.headers -= _CLIENT_CERT  # Backends rely on the listener's own header (RFC 9440 2.4).
        self._address_header = (listener.client_ip_header or "").lower().encode()
        self._scheme_header = (listener.scheme_header or "x-forwarded-proto").lower().encode()
        self._scheme = (listener.scheme or "").encode()
        self._proxy_protocol = listener.proxy_protocol
        names = {self._address_header or _FORWARDED_FOR, self._scheme_header, *self.headers}
        self._reads_only_proxy_lines = all(is_identity_header(name) for name in names)

    def accept_request(self, fields: RequestFields, peer: ClientInfo) -> ClientInfo:
        """Return the client of a request, and let `fields` forward the identity headers that may pass."""
        info = self.client_of_request(fields, peer)
        if fields.identity and info.trusted_headers:
            fields.trust_identity_headers(info.trusted_headers)
        return info

    def client_of_request(self, fields: RequestFields, peer: ClientInfo) -> ClientInfo:
        """Like `client_of`, but search only the lines that proxies add, if no other line can matter."""
        lines = fields.proxy_lines if self._reads_only_proxy_lines else b""
        return self.client_of(lines or fields.block, peer)

    def client_of(self, block: bytes, peer: ClientInfo) -> ClientInfo:
        """
        Return the client of a request.

        Args:
            block: The request's header lines, each preceded by CRLF.
            peer: The other end of the connection, or the source in its PROXY protocol header.
        """
        if peer.address not in self.networks:
            if peer.is_unreported or not (self._scheme and self._proxy_protocol):
                return peer
            # Only trusted proxies can connect, and this one has reported `peer` as its client.
            return ClientInfo(
                peer.address, peer.forwarded_for, self._scheme, peer.certificate, peer.tls_version
            )
        lower = block.lower()
        hops = self._reported_hops(block, lower)
        headers = self.headers
        if peer.is_unreported:  # A visitor may have written any of the headers.
            hops, block, lower, headers = [""] if hops else [], b"", b"", frozenset()
        # With an address in its PROXY header, a request needs no X-Forwarded-For.
        may_be_proxy = not hops and (peer.is_unreported or not self._proxy_protocol)
        if may_be_proxy:
            hops = [""]
        address, chain = peer.address, peer.forwarded_for
        for hop in hops:
            address, chain = hop or address, b"%b, %b" % ((hop or UNKNOWN_ADDRESS).encode(), chain)
        proxies = max(len(hops), 1)
        scheme = self._scheme or self._reported_scheme(block, lower, proxies) or peer.proto
        info = ClientInfo(address, chain, scheme, peer.certificate, peer.tls_version)
        if hops and not hops[-1]:
            info.mark_address_unknown()
        info.may_be_proxy = may_be_proxy
        info.trusted = True
        info.trusted_headers = headers
        info.is_unreported = peer.is_unreported
        if b"x-forwarded-host" in headers:
            host = _outermost_value(find_header_values(block, lower, b"x-forwarded-host"), proxies)
            info.host = host if _HOST.fullmatch(host) else None
        if b"x-request-id" in headers:
            info.request_id = _single_value(find_header_values(block, lower, b"x-request-id"), _REQUEST_ID)
        return info

    def _reported_hops(self, block: bytes, lower: bytes) -> list[str]:
        """
        Return the addresses that trusted proxies report, from the nearest hop to the client.

        The last one is "" if the client's address is missing or invalid. The list is empty if the
        request may be the peer's own.
        """
        name = self._address_header
        values = find_header_values(block, lower, name or _FORWARDED_FOR)
        if not values:
            return [""] if name else []
        if len(values) == 1 and is_canonical_ipv4(values[0]):  # It means the same in every header.
            return [values[0].decode("latin-1")]
        if not name or name == _FORWARDED_FOR:
            return self._walk_forwarded_for(b",".join(values).decode("latin-1"))
        if len(values) > 1:  # The proxy has kept the visitor's value, and nothing shows which one that is.
            return [""]
        return [_read_hop(values[0].decode("latin-1"), has_port=name == _CLOUDFRONT_ADDRESS)[0]]

    def _walk_forwarded_for(self, chain: str) -> list[str]:
        """Read entries from the right, up to the first untrusted one. The client wrote all the others."""
        hops: list[str] = []
        for entry in reversed(chain.rsplit(",", HOPS_MAX)):
            text, packed = _read_hop(entry.strip(" \t") if len(hops) < HOPS_MAX else "", has_port=False)
            # Azure's gateway writes `203.0.113.5:4711`. Many backends treat that whole string as
            # the address, and would see a new client for each connection.
            hops.append(text)
            if not packed or not self.networks._has_packed(packed):
                break
        return hops

    def _reported_scheme(self, block: bytes, lower: bytes, proxies: int) -> bytes:
        """Return the scheme that the outermost of so many trusted proxies reports, or b""."""
        values = find_header_values(block, lower, self._scheme_header)
        return _SCHEMES.get(_outermost_value(values, proxies).lower(), b"") if values else b""


def _outermost_value(lines: list[bytes], proxies: int) -> bytes:
    """
    Return the value that the outermost of so many trusted proxies has put in a header, or b"".

    Each proxy appends at most one value, so any values before the last `proxies` are the client's.
    A shorter list comes from proxies that replace the header or pass it on.
    """
    values = b",".join(lines).rsplit(b",", proxies)
    return values[max(len(values) - proxies, 0)].strip(b" \t")


def canonical_address(entry: str) -> str:
    """Return the IP address in an entry of a forwarding header, or "" if it has none."""
    return _read_hop(entry, has_port=False)[0]


def _read_hop(text: str, *, has_port: bool) -> tuple[str, bytes]:
    """Return the result of `_parse_address` in canonical and in packed form. Both are empty for None."""
    packed = None if has_port else pack_canonical_ip(text)
    if packed is not None:
        return text, packed
    address = _parse_address(text, has_port=has_port)
    return ("", b"") if address is None else (str(address), address.packed)


def _parse_address(text: str, *, has_port: bool) -> IPv4Address | IPv6Address | None:
    """
    Return an address without its port, or None if `text` is invalid.

    The last group of an IPv6 address without brackets is a port if `has_port` is set, or if it cannot
    be part of the address.
    """
    if len(text) > ENTRY_CHARS_MAX:
        return None
    if (port := _PORT.fullmatch(text)) is not None:
        return _parse_ip(port[1] or port[2])
    address = None if has_port and ":" in text else _parse_ip(text)
    if address is None and (port := _BARE_IPV6_WITH_PORT.fullmatch(text)) is not None:
        return _parse_ip(port[1])
    return address


def _parse_ip(text: str) -> IPv4Address | IPv6Address | None:
    # The zone is discarded, so it must not hide the real address that a proxy has appended to the value.
    if "%" in text and _WITH_ZONE.fullmatch(text) is None:
        return None
    try:
        return parse_client_ip(text)
    except ValueError:
        return None


def _single_value(values: list[bytes], pattern: re.Pattern[bytes]) -> bytes | None:
    """Return a header's value if it occurs exactly once and matches `pattern`, otherwise None."""
    return values[0] if len(values) == 1 and pattern.fullmatch(values[0]) else None
