"""
Connection IDs, and the BPF program that uses them to deliver each QUIC packet to its worker.

The UDP sockets of an address form a SO_REUSEPORT group. A connection ID starts with the index of its
socket in that group, so a connection stays with its worker if the client's address changes, and during
an upgrade. See docs/design/decisions/0121.
"""

from collections.abc import Collection
from typing import Final

from lb.support.host_port import split_host_port

UDP_PREFIX: Final = "udp:"  # This marks the UDP twin of a listen address in messages between processes.
ID_BYTES: Final = 14
RANDOM_ID_BYTES: Final = 10
# Clients choose their first ID at random, and some also its length. This tells ours from theirs.
_MARK: Final = 0xAC3D
LONG_HEADER: Final = 0x80

_LOAD_WORD, _LOAD_HALF, _LOAD_BYTE = 0x20, 0x28, 0x30
_IF_EQUAL, _IF_AT_LEAST, _IF_ANY_BIT, _JUMP = 0x15, 0x35, 0x45, 0x05
_ADD, _MODULO, _RETURN = 0x04, 0x94, 0x16


def udp_addresses(addresses: tuple[str, ...] | list[str]) -> list[str]:
    """Return the names of the UDP sockets for a listener with HTTP/3."""
    return [UDP_PREFIX + address for address in addresses if not address.startswith("unix:")]


def covers(wildcard: str, address: str) -> bool:
    """
    Whether a socket on the listen address `wildcard` gets the datagrams for `address` once that is closed.

    While both are open, the kernel delivers them all to `address`, even those of established connections.
    """
    (wide, wide_port), (narrow, port) = split_host_port(wildcard), split_host_port(address)
    if wide_port != port or narrow in ("", wide):
        return False
    return wide in ("", "::" if ":" in narrow else "0.0.0.0")


def id_prefix(index: int) -> bytes:
    """Return the start of every connection ID of the socket with this index."""
    return index.to_bytes(2) + _MARK.to_bytes(2)


def socket_index(connection_id: bytes) -> int | None:
    """Return the index of the socket that has issued a connection ID, or None if it is not one of ours."""
    return int.from_bytes(connection_id[:2]) if int.from_bytes(connection_id[2:4]) == _MARK else None


def destination_id(datagram: bytes) -> bytes:
    """Return the connection ID to which a datagram of at least six bytes is sent (RFC 8999 5)."""
    if datagram[0] & LONG_HEADER:
        return datagram[6 : 6 + datagram[5]]
    return datagram[1 : 1 + ID_BYTES]


def first_free_index(used_first: int, used_count: int, count: int) -> int:
    """Return where `count` consecutive sockets can start, without those of the previous version."""
    return 0 if count <= used_first else used_first + used_count


def steering_program(accepting: range, in_use: Collection[int]) -> list[tuple[int, int, int, int]]:
    """
    Return a classic BPF program that selects a datagram's socket in a group.

    A connection stays with its socket if that index is `in_use`. All other datagrams go to the `accepting`
    sockets. The choice depends only on the ID, because a ClientHello can span several datagrams.
    """
    by_hash = [
        (_LOAD_WORD, 0, 0, 6),
        (_MODULO, 0, 0, len(accepting)),
        (_ADD, 0, 0, accepting.start),
        (_RETURN, 0, 0, 0),
    ]
    program = [
        (_LOAD_BYTE, 0, 0, 0),
        (_IF_ANY_BIT, 4, 0, LONG_HEADER),
        (_LOAD_HALF, 0, 0, 3),  # This is a short header, whose ID starts at byte 1.
        (_IF_EQUAL, 0, 8, _MARK),
        (_LOAD_HALF, 0, 0, 1),
        (_JUMP, 0, 0, 6 + len(by_hash)),
        (_LOAD_BYTE, 0, 0, 5),  # This is a long header, whose ID starts at byte 6, after its length.
        (_IF_EQUAL, 0, 4, ID_BYTES),
        (_LOAD_HALF, 0, 0, 8),
        (_IF_EQUAL, 0, 2, _MARK),
        (_LOAD_HALF, 0, 0, 6),
        (_JUMP, 0, 0, len(by_hash)),
        *by_hash,  # The ID is not ours. These steps repeat below, because a condition cannot jump far.
    ]
    starts = sorted(index for index in in_use if index - 1 not in in_use)
    stops = sorted(index + 1 for index in in_use if index + 1 not in in_use)
    for start, stop in zip(starts, stops, strict=True):
        program += [(_IF_AT_LEAST, 0, 2, start), (_IF_AT_LEAST, 1, 0, stop), (_RETURN, 0, 0, 0)]
    return program + by_hash
