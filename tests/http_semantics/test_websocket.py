"""WebSocket frame boundaries are tracked however the input is split."""

from time import process_time

from hypothesis import given
from hypothesis import strategies as st

from lb.http.websocket import GOING_AWAY, FrameTracker


def frame(payload: bytes, masked: bool) -> bytes:
    size = len(payload)
    bit = 0x80 if masked else 0
    if size < 126:
        head = bytes([0x82, bit | size])
    elif size < 65536:
        head = bytes([0x82, bit | 126]) + size.to_bytes(2, "big")
    else:
        head = bytes([0x82, bit | 127]) + size.to_bytes(8, "big")
    return head + (b"mask" if masked else b"") + payload


frames = st.lists(
    st.builds(frame, st.sampled_from([0, 1, 125, 126, 127, 65535, 65536]).map(bytes), st.booleans()),
    min_size=1,
    max_size=5,
)


@given(frames, st.lists(st.integers(0, 400_000), max_size=20))
def test_between_is_true_exactly_between_frames(sent: list[bytes], cuts: list[int]) -> None:
    data = b"".join(sent)
    ends = {0}
    for each in sent:
        ends.add(max(ends) + len(each))
    follower = FrameTracker()
    at = 0
    for cut in sorted({cut % (len(data) + 1) for cut in cuts} | {len(data)}):
        follower.feed(data[at:cut])
        at = cut
        assert follower.at_boundary == (at in ends)


def test_close_frame_is_a_complete_frame() -> None:
    follower = FrameTracker()
    for at in range(len(GOING_AWAY)):
        assert follower.at_boundary == (at == 0)
        follower.feed(GOING_AWAY[at : at + 1])
    assert follower.at_boundary


def test_tracking_stops_after_too_many_empty_frames() -> None:
    """Each read full of empty frames used to block the worker for 0.1 s."""
    follower = FrameTracker()
    between = []
    for size in (2 * 500, 2 * 1000):
        follower.feed(bytes(size))
        between.append(follower.at_boundary)
    assert between == [True, False]
    before = process_time()
    for _ in range(1000):
        follower.feed(bytes(250_000))
    assert process_time() - before < 1, "a tenth of a second for each, when all were followed"
