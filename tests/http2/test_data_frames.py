"""How bodies are divided into DATA frames, and which frame ends a stream."""

from collections import defaultdict

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded
from h2.settings import SettingCodes
from hypothesis import given
from hypothesis import strategies as st

from lb.http2.connection import Connection
from lb.http2.sender import AHEAD_MAX, CLOSED_STREAMS_MAX, FRAME_BYTES_MAX
from lb.http2.settings import new_downstream_connection

REQUEST = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]


def responding(streams: int, window: int = 2**24) -> tuple[Connection, H2Connection]:
    """Return a server that has written the response headers of `streams` streams, and its client."""
    server, client = new_downstream_connection(1000), H2Connection(H2Configuration(header_encoding=None))
    client.initiate_connection()
    client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
    client.increment_flow_control_window(2**24)
    server.receive_data(client.data_to_send())
    client.receive_data(server.data_to_send())
    for stream_id in range(1, 2 * streams, 2):
        client.send_headers(stream_id, REQUEST, end_stream=True)
        server.receive_data(client.data_to_send())
        server.send_response(stream_id, [(b":status", b"200")])
    client.receive_data(server.data_to_send())
    return server, client


def data_frames(server: Connection, client: H2Connection) -> list[tuple[int, int, bool]]:
    """Return the stream, the size and the END_STREAM flag of each DATA frame that is written."""
    events = client.receive_data(server.data_to_send())
    return [
        (each.stream_id, len(each.data), each.stream_ended is not None)
        for each in events
        if isinstance(each, DataReceived)
    ]


def test_the_last_unwritten_frame_ends_the_stream() -> None:
    server, client = responding(1)
    server.send_data(1, bytes(FRAME_BYTES_MAX + 5))
    server.end_stream(1)

    assert not server.streams
    assert data_frames(server, client) == [(1, FRAME_BYTES_MAX, False), (1, 5, True)]


def test_an_empty_frame_ends_the_stream_after_any_other_frame_or_a_write() -> None:
    server, client = responding(2)
    server.send_data(1, b"a")
    server.send_data(3, b"bb")
    server.end_stream(1)
    assert data_frames(server, client) == [(1, 1, False), (3, 2, False), (1, 0, True)]

    server.send_data(3, b"c")
    assert data_frames(server, client) == [(3, 1, False)]
    server.end_stream(3)
    assert data_frames(server, client) == [(3, 0, True)]


def test_closed_streams_are_forgotten() -> None:
    server = new_downstream_connection(1000)
    for stream_id in range(1, 6 * CLOSED_STREAMS_MAX, 2):
        server._remember_closed_stream(stream_id, aborted=True)
        assert (
            min(stream_id // 2, CLOSED_STREAMS_MAX) <= len(server._closed_streams) < 1.1 * CLOSED_STREAMS_MAX
        )


SIZES = st.sampled_from([0, 1, 100, FRAME_BYTES_MAX, FRAME_BYTES_MAX + 1, 40_000, AHEAD_MAX, 90_000])
STEPS = st.tuples(
    st.sampled_from([1, 3, 5]), st.sampled_from(["data", "last", "end", "ping", "write"]), SIZES
)


@given(st.lists(STEPS, max_size=20), st.sampled_from([100, 20_000, 2**24]))
def test_bodies_arrive_intact_however_they_are_framed(steps: list[tuple[int, str, int]], window: int) -> None:
    server, client = responding(3, window)
    sent: dict[int, bytes] = defaultdict(bytes)
    ended, written = set(), b""
    for number, (stream_id, action, size) in enumerate(steps):
        if action == "write":
            written += server.data_to_send(size)
        elif action == "ping":
            server.ping()
        elif stream_id not in ended:
            data = b"" if action == "end" else (bytes(range(number, 251)) * 400)[:size]
            server.send_data(stream_id, memoryview(data), end_stream=action != "data")
            sent[stream_id] += data
            ended |= set() if action == "data" else {stream_id}
        assert server.unsent_bytes - server.queued < AHEAD_MAX + FRAME_BYTES_MAX + 1000
    events = client.receive_data(written + server.data_to_send())  # `h2` enforces the windows.
    client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 2**24})
    server.receive_data(client.data_to_send())
    events += client.receive_data(server.data_to_send())

    for stream_id, body in sent.items():
        pieces = [
            each.data for each in events if isinstance(each, DataReceived) and each.stream_id == stream_id
        ]
        assert b"".join(pieces) == body
    assert {each.stream_id for each in events if isinstance(each, StreamEnded)} == ended
    assert set(server.streams) == {1, 3, 5} - ended
