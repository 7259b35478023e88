"""Accord's HPACK implementation, checked against the `hpack` package."""

import random
from collections.abc import Callable
from itertools import product

import hpack
import pytest
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH
from hpack.huffman_table import decode_huffman
from hypothesis import given
from hypothesis import strategies as st

from lb.http.message import NAMES_CACHED_MAX
from lb.http2 import huffman
from lb.http2.fields import CONNECTION_SPECIFIC, Field, as_pairs, field_name
from lb.http2.hpack import Decoder, Encoder, HpackError, encode_without_table
from lb.http2.translate import lines_to_fields

CODE = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)
NAMES = [b":path", b":method", b"accept", b"cookie", b"authorization", b"etag"]
NAMES += [b"x-%d" % number for number in range(40)]
SIZES = [0, 100, 1000, 4096]


def decoded(decoder: Decoder, block: bytes) -> list[Field] | None:
    fields = decoder.decode(block)
    return None if fields is None else as_pairs(fields)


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
        assert decoded(reads, theirs.encode(fields, huffman=rng.random() < 0.5)) == fields
        for _ in range(2):  # The second block refers to the dynamic table.
            read = read_by_them.decode(ours.encode(fields), raw=True)
            assert [tuple(map(bytes, field)) for field in read] == fields


LINES = st.lists(
    st.tuples(
        st.sampled_from([b"X-A", b"x-a", b"Date", b"ETag", b"Set-Cookie", b"Connection", b"TE", b"n" * 200]),
        st.sampled_from([b":", b": ", b":\t ", b":" + b" " * 40]),
        st.sampled_from([b"", b"a", b"a ", b"a: b", b"\xff", b"v" * 127, b"w" * 1500, b"x" * 2100])
        | st.integers(0, 200).map(b"%d".__mod__),
    ).map(lambda parts: b"\r\n" + b"".join(parts)),
    max_size=80,
).map(b"".join)


@given(st.lists(st.tuples(LINES, st.none() | st.sampled_from(SIZES)), max_size=6))
def test_lines_encode_like_their_fields(blocks: list[tuple[bytes, int | None]]) -> None:
    encoder, decoder = Encoder(), hpack.Decoder(max_header_list_size=2**20)
    first = [(b":status", b"200"), (b"x-a", b"a")]
    for lines, table_size in blocks * 2:
        if table_size is not None:
            encoder.set_max_table_size(table_size)
        fields = first + [each for each in lines_to_fields(lines) if each[0] not in CONNECTION_SPECIFIC]

        read = list(decoder.decode(encoder.encode(first, lines), raw=True))

        assert [tuple(map(bytes, field)) for field in read] == fields
        assert encoder.last_size == sum(len(name) + len(value) for name, value in fields)
        assert [each.indexable for each in read] == [name != b"set-cookie" for name, _ in fields]


@pytest.mark.parametrize("seed", range(10))
def test_repeated_lines_stay_correct_while_the_table_changes(seed: int) -> None:
    rng = random.Random(seed)
    encoder, decoder = Encoder(), hpack.Decoder()
    lines = b""
    for _ in range(200):
        if rng.random() < 0.2:
            lines = b"".join(b"\r\n%b: %b" % each for each in some_fields(rng)[:6] if each[0][:1] != b":")
        if rng.random() < 0.05:
            encoder.set_max_table_size(rng.choice(SIZES))
        first = [(b":status", b"200"), *(some_fields(rng)[:2] if rng.random() < 0.2 else [])]
        fields = first + lines_to_fields(lines)

        if rng.random() < 0.1 and not encoder.must_send_table_size:
            block, size = encode_without_table(first, lines)
        else:
            block, size = encoder.encode(first, lines), encoder.last_size

        assert [tuple(map(bytes, field)) for field in decoder.decode(block, raw=True)] == fields
        assert size == sum(len(name) + len(value) for name, value in fields)


def test_a_repeated_line_takes_one_byte() -> None:
    encoder = Encoder()
    encoder.encode([], b"\r\nVary: Cookie")

    assert encoder.encode([], b"\r\nVary: Cookie") == b"\xbe"


def test_padded_line_is_not_retained() -> None:
    """The table's size does not count whitespace, so it would not limit the memory of such lines."""
    encoder, line = Encoder(), b"\r\nVary:" + b" " * 1000 + b"Cookie"

    assert encoder.encode([], line) == encoder.encode([], line) == b"\x0f\x2c\x06Cookie"


def test_the_cache_of_names_is_bounded() -> None:
    first = field_name(b"x-first")
    assert field_name(b"x-first") is first
    for number in range(NAMES_CACHED_MAX):
        field_name(b"x-%d" % number)

    assert field_name(b"x-first") is not first
    assert field_name(b"x" * 200) is not field_name(b"x" * 200)


@given(st.binary(max_size=12) | st.builds(bytes.__add__, st.binary().map(CODE.encode), st.binary(max_size=2)))
def test_huffman_decoding_agrees_with_the_hpack_package(data: bytes) -> None:
    try:
        expected = decode_huffman(data)
    except hpack.HPACKDecodingError:
        expected = None
    assert huffman.decode_with_tables(data) == huffman.decode_with_objects(data) == expected
    assert huffman.decode_with_zlib(data) in (expected, None)


def test_zlib_decodes_ordinary_text() -> None:
    text = bytes(range(0x20, 0x7F)).replace(b"\\", b"") * 20
    for start in range(100):
        assert huffman.decode_with_zlib(CODE.encode(text[start:] + b"a")) == text[start:] + b"a"


@pytest.mark.parametrize("start", [b"", b"\x00", b"\xff"])
def test_the_decoders_agree_on_every_ending(start: bytes) -> None:
    for ending in range(2**16):
        data = start + ending.to_bytes(2, "big")
        text = huffman.decode_with_objects(data)
        assert huffman.decode_with_tables(data) == text
        assert huffman.decode_with_zlib(data) in (text, None)


def test_every_symbol_is_decoded_at_every_bit_position() -> None:
    for octet, shift in product(range(256), range(32)):
        text = b"a" * shift + bytes([octet])
        data = CODE.encode(text)
        assert huffman.decode_with_tables(data) == text
        assert huffman.decode_with_tables(data[:-1]) == huffman.decode_with_objects(data[:-1])


@pytest.mark.parametrize("use_huffman", [True, False])
def test_a_repeated_literal_name_is_decoded_like_a_new_one(use_huffman: bool) -> None:
    for size, last in product([0, 5, 125, 126, 127, 201, 202, 300], [b"a", b"e", b"a"]):
        fields = [(b"a" * size + last, b"1")]
        block = hpack.Encoder().encode(fields, huffman=use_huffman)
        assert decoded(Decoder(4096, 10), block) == fields
        with pytest.raises(HpackError):
            Decoder(4096, 10).decode(block[:-3])


def test_every_pair_of_printable_symbols_is_decoded() -> None:
    for first, second in product(range(0x20, 0x7F), repeat=2):
        for text in (bytes([first, second]), bytes([first, second, first])):
            assert huffman.decode_with_tables(CODE.encode(text)) == text


@pytest.mark.parametrize("decode", [huffman.decode, huffman.decode_with_tables, huffman.decode_with_objects])
def test_huffman_decoding(decode: Callable[[bytes], bytes | None]) -> None:
    rng = random.Random(7)
    for size in range(200):
        text = rng.randbytes(size)
        assert decode(CODE.encode(text)) == text
        assert decode(CODE.encode(b"a" * size)) == b"a" * size  # the shortest code, and so the longest text
    assert decode(CODE.encode(b"a") + b"\xff") is None  # a whole byte of padding
    assert decode(b"\xff\xff\xff\xff" + CODE.encode(b"abc")) is None  # EOS within the string
    assert decode(b"\x00") is None  # padding that is not all ones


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

    assert decoded(decoder, b"\x40\x01A\x011") == [(b"", b"1")]
    # The first field is a full index, and the second one has an indexed name.
    assert decoded(decoder, b"\xbe\x7e\x012") == [(b"", b"1"), (b"", b"2")]


def test_oversized_block_is_dropped_but_updates_the_table() -> None:
    decoder = Decoder(200, 100)

    assert decoder.decode(b"\x40\x01a\x7f\x49" + b"b" * 200) is None
    assert decoder.decode(b"\x40\x01a\x01b" + b"\xbe" * 200) is None
    assert decoded(decoder, b"\xbe") == [(b"a", b"b")]


def test_encoder_signals_the_smallest_interim_table_size() -> None:
    """RFC 7541 4.2 requires this, and nghttp2 closes the connection without it."""
    ours = Encoder()
    ours.encode([(b"a", b"b")])
    ours.set_max_table_size(0)
    ours.set_max_table_size(4096)

    assert ours.encode([(b":method", b"GET")]) == b"\x20\x3f\xe1\x1f\x82"
