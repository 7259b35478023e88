"""A decoder for HPACK's Huffman code (RFC 7541 5.2, appendix B) that reads a byte per step."""

from __future__ import annotations

from itertools import accumulate
from typing import Final

CACHE_ENTRIES_MAX: Final = 2048  # Limits of the cache of decoded strings: entries, and bytes per key.
CACHE_KEY_BYTES_MAX: Final = 256

# Symbols by code length in bits. The code is canonical: each is the previous one plus one.
_BY_LENGTH: Final = {
    5: b"012aceiost",
    6: b" %-./3456789=A_bdfghlmnpru",
    7: b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    8: b"&*,;XZ",
    10: b'!"()?',
    11: b"'+|",
    12: b"#>",
    13: b"\0$@[]~",
    14: b"^}",
    15: b"<`{",
    19: bytes.fromhex("5cc3d0"),
    20: bytes.fromhex("808283a2b8c2e0e2"),
    21: bytes.fromhex("99a1a7acb0b1b3d1d8d9e3e5e6"),
    22: bytes.fromhex("8184858688929a9ca0a3a4a9aaadb2b5b9babbbdbec4c6e4e8e9"),
    23: bytes.fromhex("0187898a8b8c8d8f93959697989b9d9ea5a6a8aeafb4b6b7bcbfc5e7ef"),
    24: bytes.fromhex("098e9091949fabced7e1eced"),
    25: bytes.fromhex("c7cfeaeb"),
    26: bytes.fromhex("c0c1c8c9cacdd2d5dadbeef0f2f3ff"),
    27: bytes.fromhex("cbccd3d4d6dddedff1f4f5f6f7f8fafbfcfdfe"),
    28: bytes.fromhex("020304050607080b0c0e0f1011121314151718191a1b1c1d1e1f7fdcf9"),
    30: bytes.fromhex("0a0d16"),
}


def _build_tree() -> list[tuple[int, int]]:
    """Return the code tree. Each node has a child per bit: a node index, or -1 - symbol."""
    nodes = [[0, 0]]  # A child of 0 means that no code continues this way.
    code = length = 0
    for bits, data in _BY_LENGTH.items():
        for octet in data:
            code <<= bits - length
            length, node = bits, 0
            for at in range(bits - 1, 0, -1):
                bit = code >> at & 1
                if not nodes[node][bit]:
                    nodes[node][bit] = len(nodes)
                    nodes.append([0, 0])
                node = nodes[node][bit]
            nodes[node][code & 1] = -1 - octet
            code += 1
    return [(zero, one) for zero, one in nodes]


_TREE: Final = _build_tree()


class _DecoderState(dict[int, tuple["_DecoderState", bytes]]):
    """A decoder state. Maps an input byte to the next state and the decoded bytes."""

    def __init__(self, node: int) -> None:
        self.node = node

    def __missing__(self, octet: int) -> tuple[_DecoderState, bytes]:
        """Compute a transition on first use. All states together have about 65,536 at most."""
        node, text = self.node, b""
        for at in range(7, -1, -1):
            node = _TREE[node][octet >> at & 1] if node >= 0 else _INVALID
            if node < 0 and node != _INVALID:
                text += bytes([-1 - node])
                node = 0
            elif not node:
                node = _INVALID
        step = self[octet] = _states[node], text
        return step


_INVALID: Final = -1000
_states: Final = {node: _DecoderState(node) for node in (*range(len(_TREE)), _INVALID)}
# Valid final states: a string is padded with up to seven 1 bits.
_FINAL_STATES: Final = frozenset([0, *accumulate(range(7), lambda node, _: _TREE[node][1], initial=0)])
_cache: dict[bytes, bytes] = {}  # Clients of one kind send mostly the same strings.


def decode(data: bytes) -> bytes | None:
    """Return the decoded string, or None if the encoding is invalid."""
    text = _cache.get(data)
    if text is not None:
        return text
    state, found = _states[0], bytearray()  # Joining a list would take 90 bytes per input byte.
    for octet in data:
        state, piece = state[octet]
        found += piece
    if state.node not in _FINAL_STATES:
        return None
    text = bytes(found)
    if len(data) < CACHE_KEY_BYTES_MAX:
        if len(_cache) >= CACHE_ENTRIES_MAX:
            _cache.clear()
        _cache[data] = text
    return text
