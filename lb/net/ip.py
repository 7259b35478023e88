"""
The canonical text form of IP addresses: compressed, lower case, and never IPv4-mapped.

Client addresses, forwarded addresses, trusted networks and backends all use this form, so addresses
can be compared and counted as strings.
"""

# Compiled: it runs for new connections and forwarded addresses.

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from socket import AF_INET, AF_INET6, inet_ntop, inet_pton
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from mypy_extensions import i64

UNIX: Final = "unix:"  # The placeholder address of a Unix socket client.
_MAPPED: Final = "::ffff:"  # The prefix of an IPv4 peer's address on a dual-stack socket.
_MAPPED_BITS: Final = 96
_DOT: Final = 0x2E
_ZERO: Final = 0x30
_NINE: Final = 0x39
_SIX_TO_FOUR: Final = bytes.fromhex("2002")  # RFC 3056
_TEREDO: Final = bytes.fromhex("2001 0000")  # RFC 4380
_LOCAL_NAT64: Final = bytes.fromhex("0064 ff9b 0001")  # RFC 8215
# The /96 prefixes of NAT64 (RFC 6052), SIIT (RFC 2765), and IPv4-mapped and -compatible addresses (RFC 4291).
_PREFIXES_OF_IPV4: Final = frozenset(
    inet_pton(AF_INET6, prefix)[:12] for prefix in ("64:ff9b::", "::ffff:0:0:0", "::ffff:0:0", "::")
)


def unmap_ipv4(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Convert an IPv4-mapped IPv6 address to IPv4. Return other addresses unchanged."""
    inner = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return address if inner is None else inner


def unmap_ipv4_network(network: IPv4Network | IPv6Network) -> IPv4Network | IPv6Network:
    """Convert an IPv4-mapped IPv6 network to IPv4. Return other networks unchanged."""
    first = unmap_ipv4(network.network_address)
    if first is network.network_address or network.prefixlen < _MAPPED_BITS:
        return network
    return IPv4Network((int(first), network.prefixlen - _MAPPED_BITS))


def parse_client_ip(text: str) -> IPv4Address | IPv6Address:
    """
    Parse an address and drop its zone, which is only meaningful locally. May raise ValueError.
    """
    text = text.partition("%")[0]
    return unmap_ipv4(IPv6Address(text)) if ":" in text else IPv4Address(text)


def pack_canonical_ip(text: str) -> bytes | None:
    """
    Return `parse_client_ip(text).packed` in a fraction of its time, if `text` is in canonical form.

    The result is None for any other text, and for IPv6 addresses that start with `::`.
    """
    family = AF_INET6 if ":" in text else AF_INET
    try:
        packed = inet_pton(family, text)
    except OSError, ValueError:
        return None
    return None if text.startswith("::") or inet_ntop(family, packed) != text else packed


def is_canonical_ipv4(text: bytes) -> bool:
    """Whether `text` is four numbers up to 255, with dots between them and without leading zeros."""
    dots: i64 = 0
    number: i64 = -1  # It is negative before its first digit.
    for at in range(len(text)):  # When compiled, indexing is faster than iterating.
        octet: i64 = text[at]
        if _ZERO <= octet <= _NINE and number != 0:
            number = octet - _ZERO if number < 0 else number * 10 + octet - _ZERO
            if number > 255:
                return False
        elif octet == _DOT and number >= 0 and dots < 3:
            dots += 1
            number = -1
        else:
            return False
    return dots == 3 and number >= 0


def _embedded_ipv4(packed: bytes) -> bytes:
    """
    Return the IPv4 address of a client behind a translator or a tunnel, or b"" for any other IPv6 address.

    Replies to each of these prefixes go to the embedded address, so a client that has completed a handshake
    cannot have forged it. ISATAP (RFC 5214) and 6rd (RFC 5969) are left out: they use ordinary prefixes, in
    which any host can choose an address that looks like theirs.
    """
    if packed.startswith(_SIX_TO_FOUR):
        return packed[2:6]
    if packed.startswith(_TEREDO):
        return (int.from_bytes(packed[12:], "big") ^ 0xFFFFFFFF).to_bytes(4, "big")
    if packed.startswith(_LOCAL_NAT64):
        # Unless the translator's prefix is a /96, the address ends with zeros (RFC 6052, section 2.2).
        return b"" if packed.endswith(b"\0\0\0") else packed[12:]
    # No client is in 0.0.0.0/8, which would include `::1`.
    return packed[12:] if packed[:12] in _PREFIXES_OF_IPV4 and packed[12] else b""


def _groupable_ip(address: str) -> bytes | str:
    """
    Return a packed IPv6 address, which is grouped by its prefixes, or else the key of a client that is not.

    This alone decides which addresses are one client, for all limits and blocks. Never use its result to
    grant access, because an embedded IPv4 address is not the address that connected.
    """
    if ":" not in address or address.startswith(UNIX):
        return address
    packed = inet_pton(AF_INET6, address.partition("%")[0])
    if embedded := _embedded_ipv4(packed):
        return inet_ntop(AF_INET, embedded)
    # The position of the IPv4 address is unknown here, but each IPv4 client has only one such address.
    return inet_ntop(AF_INET6, packed) if packed.startswith(_LOCAL_NAT64) else packed


def _prefix_text(packed: bytes, bits: int) -> str:
    return inet_ntop(AF_INET6, packed[: bits // 8].ljust(16, b"\0"))


def _is_unique_local(packed: bytes) -> bool:
    return packed[0] & 0xFE == 0xFC  # fc00::/7 (RFC 4193)


def client_network(address: str) -> str:
    """
    Return the key that identifies one client: its IPv4 address, or its IPv6 /64 prefix.

    A client behind NAT64, 6to4 or Teredo has the key of its IPv4 address.
    """
    ip = _groupable_ip(address)
    return ip if isinstance(ip, str) else _prefix_text(ip, 64)


def client_cidr(address: str) -> str:
    """Like `client_network`, but with the prefix length of an IPv6 network, as `lb client block` takes it."""
    ip = _groupable_ip(address)
    if isinstance(ip, str):
        return f"{ip}/128" if ":" in ip and not ip.startswith(UNIX) else ip
    return f"{_prefix_text(ip, 64)}/64"


def client_key(address: str) -> str:
    """Like `client_network`, but write a /64 as four full groups, of which the first three are its /48."""
    ip = _groupable_ip(address)
    return ip if isinstance(ip, str) else ip[:8].hex(":", 2)


def subscriber_network(address: str) -> str:
    """
    Like `client_network`, but return a public IPv6 address's /48, all of which one subscriber may have.

    A private IPv6 address is returned whole, because the hosts of a private network often share a /64.
    """
    ip = _groupable_ip(address)
    return ip if isinstance(ip, str) else _prefix_text(ip, 128 if _is_unique_local(ip) else 48)


def nested_networks(address: str) -> tuple[str, ...]:
    """
    Return a key for each network around a client that one party may control, from the widest one inwards.

    An IPv4 address has one key. An IPv6 address has those of its /48, /56 and /64, because providers
    assign all three sizes (RFC 6177). A private one also has its own, as in `subscriber_network`.
    """
    ip = _groupable_ip(address)
    if isinstance(ip, str):
        return (ip,)
    digits = ip.hex()
    networks = digits[:12], digits[:14], digits[:16]
    return (*networks, digits) if _is_unique_local(ip) else networks


def normalise_peer_ip(name: str) -> str:
    """Canonicalise a socket's peer address. This is a cheaper equivalent of `parse_client_ip`."""
    if "%" in name:
        name = name.partition("%")[0]
    return name.removeprefix(_MAPPED) if "." in name else name
