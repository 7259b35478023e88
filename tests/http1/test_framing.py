"""Body framing in `lb.http1.framing`, with the input split at arbitrary points."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http1.framing import (
    CHUNK_LINE_MAX,
    TRAILERS_BYTES_MAX,
    BodyReader,
    ChunkedDecoder,
    ContentLengthReader,
    FramingError,
    UntilCloseReader,
    encode_chunk,
    request_body_reader,
    response_body_reader,
)
from lb.http1.parser import parse_request_fields, parse_response_fields


def read(body: BodyReader, raw_bytes: bytes, cuts: list[int]) -> tuple[bytes, bytes | None]:
    """Feed bytes in pieces; return the payload and the bytes after the body, or None."""
    payload = b""
    edges = [0, *sorted({cut % (len(raw_bytes) + 1) for cut in cuts}), len(raw_bytes)]
    for start, end in pairwise(edges):
        if start == end:
            continue
        piece, rest = body.feed(raw_bytes[start:end])
        payload += piece
        if rest is not None:
            return payload, bytes(rest) + raw_bytes[end:]
    return payload, None


extensions = st.sampled_from([b"", b";a", b"; a=b", b' ;a="b c"'])
trailers = st.sampled_from([b"", b"X: 1\r\n", b"X: 1\r\nY: \t2\r\n"])
cuts = st.lists(st.integers(0, 10_000), max_size=12)


@given(st.lists(st.tuples(st.binary(min_size=1, max_size=300), extensions)), trailers, cuts)
def test_chunked_body_is_independent_of_splits(
    pieces: list[tuple[bytes, bytes]], trailer: bytes, at: list[int]
) -> None:
    data = b"".join(b"%x%b\r\n%b\r\n" % (len(piece), ext, piece) for piece, ext in pieces)
    data += b"0\r\n" + trailer + b"\r\n"

    payload, rest = read(ChunkedDecoder(), data + b"GET /next", at)

    assert payload == b"".join(piece for piece, _ in pieces)
    assert rest == b"GET /next"


@given(st.binary(max_size=300), st.binary(max_size=50), cuts)
def test_fixed_length_body_is_independent_of_splits(body: bytes, after: bytes, at: list[int]) -> None:
    if body:
        assert read(ContentLengthReader(len(body)), body + after, at) == (body, after)


@given(st.binary(max_size=300), cuts)
def test_close_delimited_body_needs_a_close_to_complete(body: bytes, at: list[int]) -> None:
    assert read(UntilCloseReader(), body, at) == (body, None)


@given(st.lists(st.binary(min_size=1)))
def test_chunked_encoding_round_trips(pieces: list[bytes]) -> None:
    data = b"".join(map(encode_chunk, pieces)) + b"0\r\n\r\n"

    assert read(ChunkedDecoder(), data, []) == (b"".join(pieces), b"")


@pytest.mark.parametrize(
    "raw_bytes",
    [
        b"+3\r\nabc\r\n",
        b"-3\r\nabc\r\n",
        b" 3\r\nabc\r\n",
        b"0x3\r\nabc\r\n",
        b"3 4\r\nabc\r\n",
        b"1_0\r\n",
        b"\r\n",
        b";x\r\n",
        b"3\r\nabcd\r\n",
        b"3\r\nabc\n0\r\n\r\n",
        b"3\nabc\r\n",
        b"3\rX\r\nabc",
        b"3;\x00\r\nabc",
        b"3;a\nb\r\nabc",
        b"f" * 16 + b"\r\n",
        b"0" * 300 + b"\r\n",
        b"3;" + b"x" * (CHUNK_LINE_MAX + 1) + b"\r\n",
        b"0\r\nno colon\r\n\r\n",
        b"0\r\n: x\r\n\r\n",
        b"0\r\nX: \x00\r\n\r\n",
        b"0\r\n" + b"X: y\r\n" * (TRAILERS_BYTES_MAX // 6 + 1),
    ],
)
def test_malformed_chunks(raw_bytes: bytes) -> None:
    for size in (len(raw_bytes), 1, 2, 7):
        cuts_at = list(range(0, len(raw_bytes), size))
        with pytest.raises(FramingError):
            read(ChunkedDecoder(), raw_bytes, cuts_at)


@pytest.mark.parametrize("size", [1, 700, 10_000])
def test_trailer_may_be_as_long_as_a_header(size: int) -> None:
    """Browsers read Server-Timing from trailers; a 256-byte limit truncated such responses."""
    line = b"Server-Timing: " + b"db;dur=53, " * 60 + b"\r\n"
    data, body = b"2\r\nhi\r\n0\r\n" + line + b"\r\n", ChunkedDecoder()
    assert read(body, data, list(range(0, len(data), size))) == (b"hi", b"")
    assert body.trailers == line


@given(st.binary(max_size=200), cuts)
def test_arbitrary_bytes_give_a_body_or_a_framing_error(raw_bytes: bytes, at: list[int]) -> None:
    outcomes = []
    for cut in ([], at):
        try:
            outcomes.append(read(ChunkedDecoder(), raw_bytes, cut))
        except FramingError:
            outcomes.append((b"error", None))
    whole, split = outcomes
    # A split may reveal an error earlier, but must never produce a different message.
    assert whole == split or (b"error", None) in outcomes


@pytest.mark.parametrize(
    ("method", "status", "block", "kind"),
    [
        (b"HEAD", 200, b"\r\nContent-Length: 5\r\n", None),
        (b"GET", 204, b"\r\n", None),
        (b"GET", 304, b"\r\nContent-Length: 5\r\n", None),
        (b"GET", 200, b"\r\nContent-Length: 0\r\n", None),
        (b"GET", 200, b"\r\nContent-Length: 5\r\n", ContentLengthReader),
        (b"GET", 200, b"\r\nTransfer-Encoding: Chunked\r\n", ChunkedDecoder),
        (b"GET", 200, b"\r\n", UntilCloseReader),
    ],
)
def test_response_body_framing_is_selected(
    method: bytes, status: int, block: bytes, kind: type | None
) -> None:
    body = response_body_reader(method, status, parse_response_fields(block))

    assert type(body) is (kind or type(None))


@pytest.mark.parametrize(
    ("block", "kind"),
    [
        (b"\r\nHost: a\r\n", None),
        (b"\r\nContent-Length: 0\r\n", None),
        (b"\r\nContent-Length: 1\r\n", ContentLengthReader),
        (b"\r\nTransfer-Encoding: chunked\r\n", ChunkedDecoder),
    ],
)
def test_request_body_framing_is_selected(block: bytes, kind: type | None) -> None:
    assert type(request_body_reader(parse_request_fields(block, 100))) is (kind or type(None))
