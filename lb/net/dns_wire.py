"""
Encodes a DNS query for addresses, and decodes its response (RFC 1035 4.1).

Workers may need this for every request. dnspython would cost them 2 MiB, and more time than the request.
"""

import struct
from typing import Final, NamedTuple

A: Final = 1
AAAA: Final = 28
ID_BYTES: Final = 2
_HEADER_BYTES: Final = 12
_QUERY_HEADER: Final = struct.pack("!5H", 0x0100, 1, 0, 0, 0)  # One question, with recursion.
_RECORD: Final = struct.Struct("!HHIH")  # The type, class, TTL and data length.
_INTERNET: Final = 1
_IS_RESPONSE: Final = 0x80
_IS_TRUNCATED: Final = 0x02
_IS_POINTER: Final = 0xC0
_NO_ERROR: Final = 0
_NXDOMAIN: Final = 3


class Response(NamedTuple):
    """A response. `addresses` are packed, and None if the server reports a failure."""

    addresses: frozenset[bytes] | None
    is_truncated: bool = False


def encode_query(name: str, kind: int) -> bytes:
    """Return the query for the `A` or `AAAA` records of an absolute name, without the leading ID."""
    labels = b"".join(bytes([len(each)]) + each for each in name.rstrip(".").encode().split(b"."))
    return _QUERY_HEADER + labels + struct.pack("!BHH", 0, kind, _INTERNET)


def decode_response(query: bytes, data: bytes) -> Response | None:
    """Return the response to `query`, which includes its ID, or None if `data` is anything else."""
    at = len(query)
    if data[:ID_BYTES] != query[:ID_BYTES] or len(data) < _HEADER_BYTES or not data[2] & _IS_RESPONSE:
        return None
    if data[3] & 0x0F not in (_NO_ERROR, _NXDOMAIN):  # Such a response may omit the question.
        return Response(None)
    if data[_HEADER_BYTES:at].lower() != query[_HEADER_BYTES:].lower():
        return None
    if data[2] & _IS_TRUNCATED:
        return Response(None, is_truncated=True)
    wanted, addresses = int.from_bytes(query[-4:-2]), set()
    try:
        for _ in range(int.from_bytes(data[6:8])):
            while 0 < data[at] < _IS_POINTER:
                at += 1 + data[at]
            at += 2 if data[at] else 1
            kind, _, _, size = _RECORD.unpack_from(data, at)
            at += _RECORD.size + size
            if kind == wanted:
                addresses.add(data[at - size : at])
    except IndexError, struct.error:
        return None
    return Response(frozenset(addresses)) if at <= len(data) else None
