"""
Parses and writes PROXY protocol headers (versions 1 and 2), which carry a client's address.

Headers are read from trusted proxies and written to backends. Anyone can forge a header, so the
caller must know that the peer is supposed to send one. There is no auto-detection: a connection
that does not begin with a complete, well-formed header is rejected.

Of the version 2 TLVs, only the TLS one is interpreted; the others are only checked for length. The TLS
details and the server name are written. Unix socket and datagram addresses are not supported.

https://www.haproxy.org/download/2.9/doc/proxy-protocol.txt
"""

import re
import struct
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from lb.net.ip import unmap_ipv4
from lb.support.fast_dataclass import dataclass

V1_BYTES_MAX: Final = 107  # The protocol's maximum, including CRLF.
V2_BYTES_MAX: Final = 4096  # Including TLVs. The fixed part and the addresses take up to 52.
TLVS_MAX: Final = 128  # Proxies send fewer than ten.
V2_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
V1_SIGNATURE: Final = b"PROXY "
UNKNOWN: Final = b"PROXY UNKNOWN\r\n"
LOCAL: Final = V2_SIGNATURE + b"\x20\x00\x00\x00"

_V2_HEAD = struct.Struct("!12sBBH")
_V1 = re.compile(rb"PROXY (TCP4|TCP6) ([0-9A-Fa-f:.]+) ([0-9A-Fa-f:.]+) ([0-9]{1,5}) ([0-9]{1,5})")
# family: bytes per address, and of the address block
_TCP_FAMILIES: Final = {0x11: (4, 12), 0x21: (16, 36)}
# Unspecified and Unix socket: accepted, without addresses.
_ADDRESSLESS_FAMILIES: Final = frozenset({0x00, 0x31})
_PP2_TYPE_AUTHORITY: Final = 0x02
_PP2_TYPE_SSL: Final = 0x20
_PP2_SUBTYPE_SSL_VERSION: Final = 0x21
_PP2_SUBTYPE_SSL_CN: Final = 0x22
_PP2_SUBTYPE_SSL_CIPHER: Final = 0x23
_PP2_CLIENT_SSL: Final = 0x01  # PP2_CLIENT_SSL, in the first byte of that TLV.
_PP2_CLIENT_CERT_CONN: Final = 0x02
_PP2_CLIENT_CERT_SESS: Final = 0x04
TLV_TEXT_BYTES_MAX: Final = 256  # A common name has at most 64 characters (RFC 5280, appendix A).

Address = tuple[str, int]


class ProxyHeaderError(Exception):
    """The data is not a valid PROXY header. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class ProxyAddresses:
    """A client connection's source and destination. `tls` is true if the proxy terminated TLS."""

    source: Address
    target: Address
    tls: bool = False


@dataclass(frozen=True, slots=True)
class TlsDetails:
    """
    What a version 2 header says about a client's TLS session. An empty string is left out.

    Attributes:
        verified: The client presented a valid certificate.
        resumed: It did so on an earlier connection, whose session this one resumed.
    """

    version: str = ""
    cipher: str = ""
    server_name: str = ""
    common_name: str = ""
    verified: bool = False
    resumed: bool = False


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A parsed header of `size` bytes. `addresses` is None if it carries no client address."""

    addresses: ProxyAddresses | None
    size: int


def parse_proxy_header(data: bytes) -> ProxyHeader | None:
    """
    Parse the header at the start of `data`. Return None if it is incomplete.

    Raises:
        ProxyHeaderError: The data does not start with a valid header.
    """
    if data[:12] == V2_SIGNATURE[: len(data)]:
        return _parse_v2(data) if len(data) >= _V2_HEAD.size else None
    if data[:6] == V1_SIGNATURE[: len(data)]:
        return _parse_v1(data)
    raise ProxyHeaderError("the connection did not start with a PROXY header")


def encode_proxy_header(version: str, peers: ProxyAddresses | None, tls: TlsDetails | None = None) -> bytes:
    """Serialise a `v1` or `v2` header. `peers` is None if there is no client. Only `v2` can carry `tls`."""
    if peers is None:
        return UNKNOWN if version == "v1" else LOCAL
    source, target = ip_address(peers.source[0]), ip_address(peers.target[0])
    if source.version != target.version:  # The header has one address family for both.
        source, target = _as_ipv6(source), _as_ipv6(target)
    ports = peers.source[1], peers.target[1]
    if version == "v1":
        return b"PROXY TCP%d %b %b %d %d\r\n" % (
            source.version, str(source).encode(), str(target).encode(), *ports
        )  # fmt: skip
    family = 0x11 if source.version == 4 else 0x21
    body = source.packed + target.packed + struct.pack("!HH", *ports)
    if tls is not None:
        body += _encode_tls_tlvs(tls)
    return _V2_HEAD.pack(V2_SIGNATURE, 0x21, family, len(body)) + body


def _encode_tls_tlvs(tls: TlsDetails) -> bytes:
    """Serialise the TLVs for the server name and for TLS (section 2.2 of the specification)."""
    flags = _PP2_CLIENT_SSL
    if tls.verified:
        flags |= _PP2_CLIENT_CERT_SESS if tls.resumed else _PP2_CLIENT_CERT_SESS | _PP2_CLIENT_CERT_CONN
    details = (
        struct.pack("!BI", flags, 0 if tls.verified else 1)
        + _text_tlv(_PP2_SUBTYPE_SSL_VERSION, tls.version)
        + _text_tlv(_PP2_SUBTYPE_SSL_CN, tls.common_name)
        + _text_tlv(_PP2_SUBTYPE_SSL_CIPHER, tls.cipher)
    )
    return _text_tlv(_PP2_TYPE_AUTHORITY, tls.server_name) + _tlv(_PP2_TYPE_SSL, details)


def _text_tlv(kind: int, text: str) -> bytes:
    # A receiver would end a name at a NUL byte, and a shortened name could be somebody else's.
    value = text.encode() if text.isprintable() else b""
    return _tlv(kind, value) if 0 < len(value) <= TLV_TEXT_BYTES_MAX else b""


def _tlv(kind: int, value: bytes) -> bytes:
    return struct.pack("!BH", kind, len(value)) + value


def _parse_v1(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\r\n", 0, V1_BYTES_MAX)
    if end < 0:
        if len(data) >= V1_BYTES_MAX:
            raise ProxyHeaderError("the PROXY line is not terminated")
        return None
    line, size = data[:end], end + 2
    if line == b"PROXY UNKNOWN" or line.startswith(b"PROXY UNKNOWN "):
        return ProxyHeader(None, size)
    found = _V1.fullmatch(line)
    if found is None:
        raise ProxyHeaderError("malformed PROXY line")
    family = 4 if found[1] == b"TCP4" else 6
    source = _parse_address(found[2], family), _parse_port(found[4])
    target = _parse_address(found[3], family), _parse_port(found[5])
    return ProxyHeader(ProxyAddresses(source, target), size)


def _parse_v2(data: bytes) -> ProxyHeader | None:
    _, kind, family, length = _V2_HEAD.unpack_from(data)
    if kind >> 4 != 2:
        raise ProxyHeaderError(f"unsupported PROXY protocol version {kind >> 4}")
    if kind & 15 > 1:
        raise ProxyHeaderError("unknown PROXY command")
    size = _V2_HEAD.size + length
    if size > V2_BYTES_MAX:
        raise ProxyHeaderError(f"the PROXY header is too large ({size} bytes)")
    if len(data) < size:
        return None
    if kind & 15 == 0 or family in _ADDRESSLESS_FAMILIES:
        return ProxyHeader(None, size)
    if family not in _TCP_FAMILIES:
        raise ProxyHeaderError("the PROXY header does not describe a TCP connection")
    width, block_size = _TCP_FAMILIES[family]
    if length < block_size:
        raise ProxyHeaderError("the PROXY header is too short for its addresses")
    tls = _has_tls_tlv(data[_V2_HEAD.size + block_size : size])
    rest = data[_V2_HEAD.size : _V2_HEAD.size + block_size]
    ports = struct.unpack("!HH", rest[2 * width :])
    source, target = (
        str(unmap_ipv4(ip_address(packed))) for packed in (rest[:width], rest[width : 2 * width])
    )
    return ProxyHeader(ProxyAddresses((source, ports[0]), (target, ports[1]), tls), size)


def _has_tls_tlv(data: bytes) -> bool:
    """Whether the TLVs report that the client connected to the proxy over TLS."""
    tls, at, count = False, 0, 0
    while at < len(data):
        count += 1
        if count > TLVS_MAX:
            raise ProxyHeaderError(f"the PROXY header has more than {TLVS_MAX} TLVs")
        start = at + 3
        end = start + int.from_bytes(data[at + 1 : start], "big")
        if end > len(data):
            raise ProxyHeaderError("a TLV extends past the end of the PROXY header")
        if data[at] == _PP2_TYPE_SSL and end > start:
            tls = bool(data[start] & _PP2_CLIENT_SSL)
        at = end
    return tls


def _parse_address(text: bytes, family: int) -> str:
    try:
        address = ip_address(text.decode("ascii"))
    except ValueError:
        raise ProxyHeaderError("the PROXY line has an invalid address") from None
    if address.version != family:
        raise ProxyHeaderError("the PROXY line has an address of the wrong family")
    return str(unmap_ipv4(address))


def _parse_port(digits: bytes) -> int:
    port = int(digits)
    if port > 65535 or (digits[:1] == b"0" and len(digits) > 1):
        raise ProxyHeaderError("the PROXY line has an invalid port")
    return port


def _as_ipv6(address: IPv4Address | IPv6Address) -> IPv6Address:
    prefix = b"\0" * 10 + b"\xff\xff" if address.version == 4 else b""
    return IPv6Address(prefix + address.packed)
