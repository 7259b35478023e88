"""The memory that a header block takes depends on the header limits, not on the block's size."""

import random
import tracemalloc

import hpack
import pytest

from http2.harness import SETTINGS, frame
from lb.http2.events import ResponseReceived, StreamClosed
from lb.http2.fields import as_pairs
from lb.http2.hpack import WORK_MAX, Decoder, HpackError
from lb.http2.sender import CONTINUATION, END_HEADERS, FRAME_BYTES_MAX, HEADERS
from lb.http2.settings import HEAD_BYTES_MAX, new_upstream_connection

GET = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
OK = b"\x88"
LONG = 600_000


def string(size: int, *, huffman: bool) -> bytes:
    """Return an HPACK string of `size` zero bytes, which are the Huffman code of "0"."""
    length = hpack.hpack.encode_integer(size, 7)
    length[0] |= 0x80 * huffman
    return bytes(length) + bytes(size)


BLOCKS = {
    "Huffman value": b"\x00\x01x" + string(LONG, huffman=True),
    "plain value": b"\x00\x01x" + string(LONG, huffman=False),
    "indexed value": b"\x40\x01x" + string(LONG, huffman=True),
    "name": b"\x40" + string(LONG, huffman=True) + b"\x01x",
    "many values": (b"\x00\x01x" + string(5000, huffman=True)) * 120,
    "many small fields": b"\x01\x02ab" * 20_000,
    "table references": b"\x40\x01x" + string(2000, huffman=True) + b"\xbe" * 60_000,
}


@pytest.mark.parametrize("before", [b"", frame(HEADERS, END_HEADERS, 1, OK)], ids=["first", "last"])
@pytest.mark.parametrize("kind", BLOCKS)
def test_an_oversized_block_is_not_held(kind: str, before: bytes) -> None:
    """Only its own stream fails, whether the block holds response headers or trailers."""
    engine = new_upstream_connection()
    first, second = (engine.send_request(GET, end_stream=True) for _ in range(2))
    engine.receive_data(SETTINGS + before)
    block = OK + BLOCKS[kind] + b"\x40\x01a\x01b"

    tracemalloc.start()
    try:
        for at in range(0, len(block), FRAME_BYTES_MAX):
            piece = block[at : at + FRAME_BYTES_MAX]
            engine.receive_data(frame(CONTINUATION if at else HEADERS, 0, first, piece))
        engine.receive_data(frame(CONTINUATION, END_HEADERS, first))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 4 * HEAD_BYTES_MAX
    closed = engine.events()[-1]
    assert isinstance(closed, StreamClosed)
    assert (closed.stream_id, closed.reason) == (first, f"the headers are larger than {HEAD_BYTES_MAX} bytes")
    engine.receive_data(frame(HEADERS, END_HEADERS, second, OK + b"\xbe"))
    (response,) = engine.events()
    assert isinstance(response, ResponseReceived)
    assert as_pairs(response.headers) == [(b":status", b"200"), (b"a", b"b")]


@pytest.mark.parametrize("seed", range(5))
def test_fragments_decode_like_whole_blocks(seed: int) -> None:
    """The table stays in step with the encoder's, also across blocks that are over the limit."""
    rng, encoder, decoder = random.Random(seed), hpack.Encoder(), Decoder(6000, 12)
    for _ in range(60):
        if rng.random() < 0.1:
            encoder.header_table_size = rng.choice([0, 200, 4096])
        sizes = rng.choices([0, 3, 130, 1500, 20_000], [5, 20, 10, 3, 1], k=rng.randrange(15))
        fields = [(rng.choice([b"a", b"etag", b"n" * 130]), b"v" * size) for size in sizes]
        marked = [(*field, rng.random() < 0.2) for field in fields]
        block = encoder.encode(marked, huffman=sum(sizes) < 5000 and rng.random() < 0.5)
        while len(block) > (size := rng.choice([0, 1, 2, 50, 3000])):
            decoder.feed(block[:size])
            block = block[size:]

        fits = len(fields) <= 12 and sum(len(n) + len(v) + 32 for n, v in fields) <= 6000
        decoded = decoder.decode(block)
        assert (None if decoded is None else as_pairs(decoded)) == (fields if fits else None)


@pytest.mark.parametrize(
    "block",
    [
        b"\xff",
        b"\x00",
        b"\x00\x01a",
        b"\x00\x01a\x05b",
        b"\x00\x01a" + string(2000, huffman=False)[:-1],
        b"\x88\x20",
        b"\xbe",
        b"\x20" * (WORK_MAX + 1),
        (b"\x41" + string(4000, huffman=False)) * (WORK_MAX // 1000 + 1),
    ],
    ids=range(9),
)
def test_a_malformed_block_in_fragments(block: bytes) -> None:
    decoder = Decoder(1000, 100)
    decoder.feed(b"")
    with pytest.raises(HpackError):
        decoder.decode(block)
