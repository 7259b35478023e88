"""Accord's HPACK implementation, checked against the `hpack` package."""

from __future__ import annotations

import random

import hpack
import pytest
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

from lb.http2 import huffman
from lb.http2.hpack import INVALID_FIELD, Decoder, Encoder, HpackError

CODE = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
NAMES = [b":path", b":method", b"accept", b"cookie", b"authorization", b"etag"]
NAMES += [b"x-%d" % number for number in range(40)]
SIZES = [0, 100, 1000, 4096]


def some_fields(rng: random.Random) -> list[tuple[bytes, bytes]]:
    """Return random headers, many of them repeated and some large."""
    return [
        (rng.choice(NAMES), rng.randbytes(1).hex().encode() * rng.choice([1, 1, 1, 90]))
        for _ in range(rng.randrange(20))
    ]


@pytest.mark.parametrize("seed", range(20))
def test_round_trip_with_the_hpack_package(seed: int) -> None:
    rng = random.Random(seed)
    theirs, ours = hpack.Encoder(), Encoder()
    reads, read_by_them = Decoder(2**20, 1000), hpack.Decoder()
    for _ in range(100):
        fields = some_fields(rng)
        if rng.random() < 0.05:
            theirs.header_table_size = rng.choice(SIZES)
            ours.set_max_table_size(rng.choice(SIZES))
        assert reads.decode(theirs.encode(fields, huffman=rng.random() < 0.5)) == tuple(fields)
        for _ in range(2):  # The second call reuses the cached encoding.
            read = read_by_them.decode(ours.encode(fields), raw=True)
            assert [tuple(map(bytes, field)) for field in read] == fields


def test_huffman_decoding() -> None:
    rng = random.Random(7)
    for size in range(200):
        text = rng.randbytes(size)
        assert huffman.decode(CODE.encode(text)) == text
    assert huffman.decode(CODE.encode(b"a") + b"\xff") is None  # a whole byte of padding
    assert huffman.decode(b"\xff\xff\xff\xff") is None  # EOS within the string
    assert huffman.decode(b"\x00") is None  # padding that is not all ones


@pytest.mark.parametrize(
    "block",
    [
        b"\x80",  # index 0
        b"\xbe",  # an index into the empty dynamic table
        b"\xff\xff\xff\xff\xff\xff",  # an unterminated integer
        b"\x00\x05ab",  # a truncated name
        b"\x00\x01a\x05ab",  # a truncated value
        b"\x00\x01a",  # no value
        b"\x3f\xe2\x1f",  # a table size of 4,097 bytes
        b"\x82\x20",  # a size update after a header
    ],
)
def test_malformed_block_is_rejected(block: bytes) -> None:
    with pytest.raises(HpackError):
        Decoder(1000, 100).decode(block)


def test_invalid_name_stays_invalid_when_indexed() -> None:
    decoder = Decoder(1000, 100)

    assert decoder.decode(b"\x40\x01A\x011") == (INVALID_FIELD,)
    assert decoder.decode(b"\xbe\x7e\x012") == (
        INVALID_FIELD,
        INVALID_FIELD,
    )  # by full index and by name index


def test_oversized_block_is_dropped_but_updates_the_table() -> None:
    decoder = Decoder(200, 100)

    assert decoder.decode(b"\x40\x01a\x7f\x49" + b"b" * 200) is None
    assert decoder.decode(b"\x40\x01a\x01b" + b"\xbe" * 200) is None
    assert decoder.decode(b"\xbe") == ((b"a", b"b"),)


def test_large_block_is_not_cached() -> None:
    """Otherwise each of ten thousand connections could make the worker hold one."""
    decoder = Decoder(size_max=1 << 16, count_max=100)
    large, small = (Encoder().encode([(b"authorization", b"a" * size)]) for size in (9000, 9))

    assert decoder.decode(small) is decoder.decode(small) is decoder.repeated
    assert decoder.decode(large) == ((b"authorization", b"a" * 9000),)
    assert decoder.repeated is None


def test_encoder_signals_the_smallest_interim_table_size() -> None:
    """RFC 7541 4.2 requires this, and nghttp2 closes the connection without it."""
    ours = Encoder()
    ours.encode([(b"a", b"b")])
    ours.set_max_table_size(0)
    ours.set_max_table_size(4096)

    assert ours.encode([(b":method", b"GET")]) == b"\x20\x3f\xe1\x1f\x82"
