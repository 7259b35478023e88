"""
Decoders for HPACK's Huffman code (RFC 7541 5.2, appendix B).

A client chooses how much there is to decode, so each build needs the decoder that is faster in it:
`decode_with_tables` if it is compiled, and `decode_with_objects` otherwise. In pure Python,
`decode_with_zlib` is faster still for long strings of ordinary text.
"""

import zlib
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from librt.strings import BytesWriter, read_u32_be

from lb.http1.fast_parser import COMPILED

if TYPE_CHECKING:
    from mypy_extensions import i64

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
# A string is padded with up to seven 1 bits, so it may end at these nodes.
_FINAL_NODES: Final = bytes(accumulate(range(7), lambda node, _: _TREE[node][1], initial=0))
_ZLIB_BYTES_MIN: Final = 48  # For less, calling zlib takes longer than it saves.
_DEFLATE_CODE_BITS: Final = 15  # The length of DEFLATE's longest code.
_REVERSED_BITS: Final = bytes(int(f"{octet:08b}"[::-1], 2) for octet in range(256))


def _build_deflate_header() -> bytes:
    """
    Return the start of a DEFLATE block whose literals have HPACK's codes (RFC 1951 3.2.7).

    Both formats assign their codes in the same canonical order. All of HPACK's codes that are too long for
    DEFLATE begin with fifteen 1 bits, which become the code for the end of the block.
    """
    short = {octet: bits for bits, data in _BY_LENGTH.items() if bits <= _DEFLATE_CODE_BITS for octet in data}
    lengths = [*[short.get(octet, 0) for octet in range(256)], _DEFLATE_CODE_BITS, 0, 0]
    parts = [
        "010" + "0000000",  # This empty block with fixed codes makes the header end with a whole byte.
        "101",  # The final block has its own codes:
        "00000" + "10000" + "1111",  # 257 for literals, 2 for distances, and 19 for the lengths of codes.
        "000" * 3 + "001" * 16,  # Each of the lengths from 0 to 15 is written in four bits.
        *[f"{length:04b}" for length in lengths],
    ]
    stream = "".join(parts)
    return int(stream[::-1], 2).to_bytes(len(stream) // 8, "little")


_INFLATER: Final = zlib.decompressobj(-9)  # A raw stream with the smallest window is the cheapest to copy.
_INFLATER.decompress(_build_deflate_header())


# The lengths and symbols of the codes of up to eight bits, by the byte that begins with the code.
_SHORT_CODES: Final = (
    bytes(bits for bits in range(5, 9) for _ in range(len(_BY_LENGTH[bits]) << 8 - bits)),
    bytes(octet for bits in range(5, 9) for octet in _BY_LENGTH[bits] for _ in range(1 << 8 - bits)),
)
_LONG_CODE_START: Final = 0xFE  # Every longer code begins with this byte or the next.
_LONG_SYMBOLS: Final = b"".join([data for bits, data in _BY_LENGTH.items() if bits > 8])
_CODE_BITS_MAX: Final = 30
_CODES_PER_LENGTH: Final = bytes(len(_BY_LENGTH.get(bits, b"")) for bits in range(_CODE_BITS_MAX + 1))


def _build_pair_lengths() -> bytes:
    """
    Return the total length of the first two codes by the first 12 bits, or 0 unless both have at most 7 bits.

    Five bits determine the length of such a code. A table of the symbols themselves would save instructions,
    but its 64 KiB do not stay in the CPU's cache between requests, so it was slower than no table.
    """
    lengths = _SHORT_CODES[0][::8]  # By the first five bits.
    totals = []
    for window in range(1 << 12):
        first = lengths[window >> 7]
        second = lengths[window >> 7 - first & 31] if first < 8 else first
        totals.append(first + second if second < 8 else 0)
    return bytes(totals)


_PAIR_LENGTHS: Final = _build_pair_lengths()


def decode(data: bytes) -> bytes | None:
    """Return the decoded string, or None if the encoding is invalid."""
    if COMPILED:
        return decode_with_tables(data)
    if len(data) >= _ZLIB_BYTES_MIN and (text := decode_with_zlib(data)) is not None:
        return text
    return decode_with_objects(data)


def decode_with_tables(data: bytes) -> bytes | None:
    """Decode up to two symbols per step. The compiler inlines librt's reads and writes."""
    lengths, symbols = _SHORT_CODES
    pair_lengths, text = _PAIR_LENGTHS, BytesWriter()
    end: i64 = len(data)
    at: i64 = 0
    bits: i64 = 0
    unread: i64 = 0  # So many of the lowest `bits` have not been decoded.
    while True:
        if unread < _CODE_BITS_MAX:
            bits = (bits & 0x3FFFFFFF) << 32
            if at < end - 3:  # A conditional expression would create an object for the number.
                bits |= int(read_u32_be(data, at))
            else:
                bits |= _read_last_word(data, at)
            at += 4
            unread += 32
        window: i64 = bits >> (unread - 16 & 63)  # The 63 saves a range check in compiled code.
        octet: i64 = window >> 8 & 255
        length: i64 = pair_lengths[window >> 4 & 0xFFF]
        if length:
            first_length: i64 = lengths[octet]
            text.append(symbols[octet])
            text.append(symbols[window >> (8 - first_length & 63) & 255])
        elif octet < _LONG_CODE_START:
            length = lengths[octet]
            text.append(symbols[octet])
        elif (rest := (end - at) * 8 + unread) < 8:  # Up to seven 1 bits are valid padding.
            return text.getvalue() if rest >= 0 else None
        else:
            length, symbol = _read_long_code(bits, unread)
            if not length:
                return None
            text.append(int(symbol))
        unread -= length


def _read_long_code(bits: i64, unread: i64) -> tuple[i64, i64]:
    """Return the length and symbol of the code that begins the lowest `unread` bits, or zeros for EOS."""
    first_code: i64 = _LONG_CODE_START << 1  # The first code of the current length.
    first_symbol: i64 = 0
    length: i64 = 9
    while length <= _CODE_BITS_MAX:
        code = bits >> unread - length & (1 << length) - 1
        count: i64 = _CODES_PER_LENGTH[length]
        if code < first_code + count:
            return length, _LONG_SYMBOLS[first_symbol + code - first_code]
        first_code = first_code + count << 1
        first_symbol += count
        length += 1
    return 0, 0


def _read_last_word(data: bytes, at: i64) -> i64:
    """Return the 32 bits from the byte `at` onwards, as if 1 bits followed the data."""
    end: i64 = len(data)
    word: i64 = 0
    for each in range(at, at + 4):
        word = word << 8 | (data[each] if each < end else 255)
    return word


def decode_with_zlib(data: bytes) -> bytes | None:
    """Decode a string as DEFLATE data. Return None if it is empty or invalid, or has a rare symbol."""
    inflater = _INFLATER.copy()
    stream = data.translate(_REVERSED_BITS)  # DEFLATE starts at a byte's lowest bit.
    text, last = inflater.decompress(stream[:-1]), inflater.decompress(stream[-1:])
    # Valid padding has up to seven 1 bits, so the last byte completes a symbol, and further 1 bits do not.
    if not last or inflater.eof or inflater.decompress(b"\xff\xff"):
        return None
    return text + last


class _State(dict[int, tuple["_State", bytes]]):
    """A node of the tree. Maps an input byte to the next state and the decoded bytes."""

    def __init__(self, node: int) -> None:
        self.node = node

    def __missing__(self, octet: int) -> tuple[_State, bytes]:
        """Compute a transition on first use. All states together have about 65,536 at most."""
        node, text = self.node, b""
        for shift in range(7, -1, -1):
            if node != _FAILED:
                node = _TREE[node][octet >> shift & 1] or _FAILED
            if node < 0:
                node, text = 0, text + bytes([-1 - node])
        step = self[octet] = _states[node], text
        return step


_FAILED: Final = 256  # the node after an invalid code
_states: Final = [_State(node) for node in range(_FAILED + 1)]


def decode_with_objects(data: bytes) -> bytes | None:
    """Decode a byte per step, with as few bytecode instructions as possible."""
    state, text = _states[0], bytearray()  # Joining a list would take 90 bytes per input byte.
    for octet in data:
        state, piece = state[octet]
        text += piece
    return bytes(text) if state.node != _FAILED and state.node in _FINAL_NODES else None
