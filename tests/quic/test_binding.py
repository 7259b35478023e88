"""The binding keeps its buffers for as long as the libraries need them, and survives being misused."""

import pytest

from quic.fuzzer import run_one
from quic.link import OK, SECOND, Link, path_from
from quic.peer import CANCELLED, head, request

pytestmark = pytest.mark.http3


def with_request() -> Link:
    """Return a connection on which stream 0 waits for its response."""
    link = Link()
    link.client.open(head(request()))
    link.run_until(lambda: link.requests)
    return link


def test_lost_body_is_sent_again_after_the_caller_has_dropped_it() -> None:
    link = with_request()
    deliver, link.to_client = link.to_client, lambda _: []
    link.server.send_headers(0, OK, False, False)
    link.server.send_data(0, bytes([1]) * 5000, True)
    link.step()
    others = [bytes([2]) * 5000 for _ in range(100)]  # These would reuse its memory.
    link.to_client = deliver
    link.run_until(lambda: not link.requests)
    assert link.client.responses[0].body == bytes([1]) * len(others[0])
    assert link.server.held_bytes == 0


def end_had_to_wait(other_bytes: int) -> bool:
    """End a response behind another one, and wait until the end has arrived."""
    link = with_request()
    other = link.client.open(head(request()))
    link.run_until(lambda: other in link.requests)
    link.server.send_headers(0, OK, False, False)
    link.server.send_data(0, b"ok", False)
    link.step()
    acknowledgements = link.client.datagrams(link.now / SECOND + 0.002)
    deliver, link.to_server = link.to_server, lambda _: []
    link.server.send_headers(other, OK, False, False)
    link.server.send_data(other, bytes(other_bytes), True)
    for _ in range(2):
        link.step()

    link.server.send_data(0, b"", True)
    link.step(1)
    for datagram in acknowledgements:
        link.server.receive(datagram, link.path, link.now)
    link.step(1)
    had_to_wait = not link.client.responses[0].ended

    link.to_server = deliver
    link.run_until(lambda: link.client.responses[0].ended)
    return had_to_wait


def test_end_of_a_response_that_cannot_be_sent_at_once_is_not_forgotten() -> None:
    """nghttp3 stops offering an end without data once the body before it is acknowledged."""
    # The congestion window varies. One of these sizes just fills it, and leaves nothing else to send.
    assert set(map(end_had_to_wait, range(10_000, 22_000, 500))) == {False, True}


def test_exception_in_a_callback_keeps_its_type_and_ends_the_connection() -> None:
    link = Link()
    link.on_callback = lambda: 1 // 0
    with pytest.raises(ZeroDivisionError):
        link.run_until(lambda: False)
    link.close()
    assert link.server.library_bytes == 0


def test_connection_cannot_be_closed_within_a_library_call() -> None:
    link = Link()
    link.on_callback = link.close
    with pytest.raises(RuntimeError, match="within one of its callbacks"):
        link.run_until(lambda: False)


def test_closed_connection_ignores_all_calls() -> None:
    link = with_request()
    server = link.server
    server.send_headers(0, OK, False, False)
    server.send_data(0, bytes(100_000), False)
    link.step()
    link.close()

    server.send_data(0, b"x", True)
    server.reset_stream(0, CANCELLED)
    server.extend_connection_window(1)
    server.send_goaway(True)
    link.step()
    assert (server.close(CANCELLED, link.now), server.path, server.send_window(0)) == (b"", link.path, 0)
    assert (server.library_bytes, server.held_bytes) == (0, 0)


def test_invalid_arguments_raise() -> None:
    link = with_request()
    for path in (b"", bytes(len(link.path)), path_from(1)[:-1]):
        with pytest.raises(ValueError, match="IPv6 socket addresses"):
            link.server.receive(b"x", path, link.now)
    with pytest.raises(ValueError, match="too small"):
        link.server.write(bytearray(1500), link.now)
    with pytest.raises(OverflowError):
        link.server.reset_stream(0, 2**62)
    with pytest.raises(TypeError):
        link.server.send_headers(0, [(b":status", None)], False, False)  # type: ignore[list-item]


def test_fuzzer_finds_nothing_in_a_short_run() -> None:
    assert sum(run_one(seed) for seed in range(40)) > 0
