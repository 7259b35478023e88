"""Flow-control window growth and accounting, between two instances of Accord's engine."""

import pytest

from http2.harness import frame
from lb.http2.connection import Connection
from lb.http2.events import ConnectionClosed, DataReceived, RequestReceived, ResponseReceived, StreamClosed
from lb.http2.flow_control import (
    INITIAL_WINDOW,
    NEAR_WINDOW,
    STREAM_WINDOW_MAX,
    WINDOW_BUDGET_BYTES,
    WORKER_BUDGET,
    WindowBudget,
    window_for_rtt,
)
from lb.http2.settings import new_downstream_connection, new_upstream_connection

GET = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
SIZE = 8_000_001


def talk(source: Connection, sink: Connection, *, flows: bool = True) -> int:
    """Transfer a body and return the number of round trips that it took."""
    came = turns = 0
    while came < SIZE:
        turns += 1
        assert turns < 1000, f"stuck after {came}"
        sink.receive_data(source.data_to_send())
        for event in sink.events():
            if isinstance(event, DataReceived):
                came += len(event.data)
                sink.acknowledge_received_data(len(event.data), event.stream_id, may_grow=flows)
        source.receive_data(sink.data_to_send())
        source.events()
    return turns


@pytest.mark.parametrize("sized", [True, False])
@pytest.mark.parametrize("up", [True, False])
def test_large_body_at_high_latency_takes_few_round_trips(up: bool, sized: bool) -> None:
    before = WORKER_BUDGET.remaining
    length = [(b"content-length", b"%d" % SIZE)] if sized else []
    client, server = new_upstream_connection(), new_downstream_connection(1000)
    sink = server if up else client
    sink.bdp = window_for_rtt(0.1)
    stream = client.send_request([*GET, *(length if up else [])], end_stream=not up)
    server.receive_data(client.data_to_send())
    assert any(isinstance(event, RequestReceived) for event in server.events())
    client.receive_data(server.data_to_send())
    if up:
        client.send_data(stream, bytes(SIZE), end_stream=True)
    else:
        server.send_response(stream, [(b":status", b"200"), *length])
        server.send_data(stream, bytes(SIZE), end_stream=True)

    turns = talk(*((client, server) if up else (server, client)))

    assert turns <= 4
    assert WINDOW_BUDGET_BYTES >= WORKER_BUDGET.remaining > before - 2 * STREAM_WINDOW_MAX
    if sized or not up:  # Otherwise the end of the body was not known in advance.
        assert server.recv_window <= 2 * INITIAL_WINDOW or not up
    for end in (client, server):
        end.close_and_release_resources()
    assert WORKER_BUDGET.remaining == before


def test_window_does_not_grow_while_the_receiver_is_blocked() -> None:
    client, server = new_upstream_connection(), new_downstream_connection(1000)
    server.bdp = STREAM_WINDOW_MAX
    client.send_data(client.send_request(GET), bytes(SIZE), end_stream=True)

    assert talk(client, server, flows=False) > SIZE // INITIAL_WINDOW
    assert server.target_window == INITIAL_WINDOW


def test_each_window_gets_a_limited_share_of_the_worker_budget() -> None:
    budget = WindowBudget()
    taken = [budget.reserve(str(network), STREAM_WINDOW_MAX) for network in range(1000)]

    assert 0 < budget.remaining < WINDOW_BUDGET_BYTES // 8
    assert taken[0] > taken[8] > taken[20] > taken[-1] == 0


def test_one_network_leaves_half_of_the_worker_budget_to_the_others() -> None:
    budget = WindowBudget()
    taken = sum(budget.reserve("192.0.2.1", STREAM_WINDOW_MAX) for _ in range(1000))

    assert taken == budget.held_by("192.0.2.1") == WINDOW_BUDGET_BYTES // 2
    assert budget.reserve("192.0.2.2", STREAM_WINDOW_MAX) == STREAM_WINDOW_MAX // 2
    budget.release("192.0.2.1", taken)
    assert budget.reserve("192.0.2.1", NEAR_WINDOW) == NEAR_WINDOW


def test_window_size_depends_on_the_round_trip_time() -> None:
    assert window_for_rtt(0.0001) == NEAR_WINDOW
    assert window_for_rtt(0.02) == window_for_rtt(0.1) == STREAM_WINDOW_MAX


def test_reset_returns_the_window_of_its_stream() -> None:
    """This includes frames that arrive after the reset."""
    client, server = new_upstream_connection(), new_downstream_connection(1000)
    for _ in range(100):
        stream = client.send_request(GET)
        client.send_data(stream, bytes(60_000))
        server.receive_data(client.data_to_send())
        server.reset_stream(stream, 0)
        client.receive_data(server.data_to_send())
        assert any(isinstance(event, StreamClosed) for event in client.events())

    assert server.unread == 0
    assert server.recv_window >= INITIAL_WINDOW // 2


def test_many_small_window_updates_are_not_a_flood() -> None:
    """Go servers send them during an upload, for both the stream and the connection."""
    client, server = new_upstream_connection(), new_downstream_connection(1000)
    client.receive_data(server.data_to_send())
    stream = client.send_request(GET)
    for _ in range(100):
        client.send_data(stream, bytes(16 * 1024))
        client.data_to_send()
        read = (512).to_bytes(4, "big")
        client.receive_data((frame(8, 0, stream, read) + frame(8, 0, 0, read)) * 32)

    assert not [event for event in client.events() if isinstance(event, ConnectionClosed)]


def test_padding_does_not_use_up_the_window() -> None:
    client, server = new_upstream_connection(), new_downstream_connection(1000)
    stream = client.send_request(GET)
    server.receive_data(client.data_to_send() + frame(0, 8, stream, b"\xff" + bytes(255)) * 600)

    assert server.streams[stream].recv_window > 0 < server.recv_window


def test_response_on_a_stream_refused_by_goaway_affects_no_other() -> None:
    client, server = new_upstream_connection(), new_downstream_connection(1000)
    client.receive_data(server.data_to_send())
    first, second = client.send_request(GET), client.send_request(GET)
    server.receive_data(client.data_to_send())
    goaway = frame(7, 0, 0, first.to_bytes(4, "big") + bytes(4))
    for number in (second, first):
        server.send_response(number, [(b":status", b"200")])
    client.receive_data(goaway + server.data_to_send())

    events = client.events()
    assert [each.stream_id for each in events if isinstance(each, StreamClosed)] == [second]
    assert [each.stream_id for each in events if isinstance(each, ResponseReceived)] == [first]
