"""Peer frames arrive whole and in order however the stream is split, or are rejected."""

import struct
from contextlib import suppress

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from lb.cluster.transport.frames import (
    BODY_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    BadFrameError,
    FrameReader,
    encode_frame,
)

FRAMES = [(16, b"first"), (17, b""), (16, b"x" * 300), (19, b"last")]

Frames = list[tuple[int, bytes]]


def stream_of(sent: Frames) -> bytes:
    return b"".join(encode_frame(kind, body) for kind, body in sent)


def read(*pieces: bytes) -> tuple[Frames, str]:
    """Return the frames decoded from some chunks, and the reason that decoding stopped."""
    made = FrameReader()
    made.raise_body_limit()
    got: Frames = []
    try:
        for piece in pieces:
            got.extend(made.feed(piece))
    except BadFrameError as error:
        return got, error.message
    return got, ""


def test_frame_bytes_match_the_protocol_reference() -> None:
    """These bytes are specified in docs/design/formats.md."""
    assert encode_frame(17, b"hi") == b"\x03\0\0\0\x11hi"


def test_frames_survive_any_split_of_the_stream() -> None:
    stream = stream_of(FRAMES)

    assert read(stream) == (FRAMES, "")
    assert read(*[stream[at : at + 1] for at in range(len(stream))]) == (FRAMES, "")
    for cut in range(len(stream)):
        assert read(stream[:cut], stream[cut:]) == (FRAMES, "")


@given(
    st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=600)), max_size=8),
    st.lists(st.integers(1, 700), max_size=12),
)
def test_frames_round_trip(sent: Frames, sizes: list[int]) -> None:
    stream, pieces = stream_of(sent), []
    for size in sizes:
        pieces.append(stream[:size])
        stream = stream[size:]

    assert read(*pieces, stream) == (sent, "")


@pytest.mark.parametrize(
    ("length", "fits"),
    [(0, False), (1, True), (BODY_BYTES_MAX + 1, True), (BODY_BYTES_MAX + 2, False), (0xFFFFFFFF, False)],
)
def test_length_is_validated_before_the_payload_arrives(length: int, fits: bool) -> None:
    """The four length bytes are enough, even if they are split."""
    head = struct.pack("<I", length)
    for pieces in ((head,), (head[:3], head[3:])):
        got, why = read(*pieces)
        assert got == []
        assert (why == "") == fits


def test_before_the_handshake_frames_are_small() -> None:
    def feed(size: int) -> Frames:
        return list(FrameReader().feed(encode_frame(1, b"x" * size)))

    assert feed(HANDSHAKE_BYTES_MAX)
    with pytest.raises(BadFrameError):
        feed(HANDSHAKE_BYTES_MAX + 1)


def test_larger_limit_applies_from_the_next_frame_within_one_read() -> None:
    made, large = FrameReader(), (16, b"x" * (HANDSHAKE_BYTES_MAX + 1))
    stream = made.feed(stream_of([(3, b"proof"), large]))

    assert next(stream) == (3, b"proof")
    made.raise_body_limit()
    assert list(stream) == [large]


@given(st.lists(st.binary(max_size=80), max_size=6))
@example([b"\1\0\0\0\x10"])
def test_garbage_is_rejected_or_treated_as_incomplete(pieces: list[bytes]) -> None:
    made = FrameReader()
    with suppress(BadFrameError):
        for piece in pieces:
            for kind, body in made.feed(piece):
                assert 0 <= kind < 256
                assert len(body) <= 480
