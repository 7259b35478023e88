"""The shortcuts for small request bodies and for cached responses change nothing that a peer can see."""

import pytest
from h2.settings import SettingCodes

from harness.wire.cache import MINUTE, caching, counting_script
from harness.wire.proxy import Connection, Origin, Proxy, response
from http2.harness import Client, connect
from lb.http.message import build_response_head
from lb.http2.translate import REUSED_LINES_BYTES_MAX, reusable_header_block
from lb.proxy.backends.http1 import BackendConnection


def start_posts(client: Client, bodies: list[bytes]) -> list[int]:
    """Send the headers of all requests, and then all their bodies, in one write."""
    client.corked = True
    streams = [
        client.send(b"/", (b"content-length", b"%d" % len(body)), method=b"POST", end=False)
        for body in bodies
    ]
    for stream, body in zip(streams, bodies, strict=True):
        client.h2.send_data(stream, body, end_stream=True)
    client.corked = False
    client.flush()
    return streams


def echo(connection: Connection, _: int) -> None:
    while (request := connection.request()) is not None:
        connection.send(response(request.partition(b"\r\n\r\n")[2]))


@pytest.mark.pure_only("patches a compiled method")
def test_a_body_that_arrives_with_its_headers_needs_no_second_write(monkeypatch: pytest.MonkeyPatch) -> None:
    with Origin(echo) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        client.wait(client.send())  # The next request finds an idle backend connection.
        monkeypatch.delattr(BackendConnection, "send_body")
        (stream,) = start_posts(client, [b"form"])

        assert client.wait(stream).body == b"form"


def test_each_early_body_reaches_the_backend_once_and_returns_its_window() -> None:
    bodies = [b"%d" % number * 4000 for number in range(8)]
    with Origin(echo) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        for _ in range(5):  # Together, they exceed the connection's window several times.
            while client.h2.outbound_flow_control_window < 8 * 4000:
                client.read()
            assert [client.wait(each).body for each in start_posts(client, bodies)] == bodies


def test_the_rest_of_a_partial_body_follows_its_start() -> None:
    with Origin(echo) as origin, Proxy([origin]) as proxy, connect(proxy) as client:
        client.corked = True
        stream = client.send(b"/", (b"content-length", b"4"), method=b"POST", body=b"ab", end=False)
        other = client.send(b"/", (b"content-length", b"1"), method=b"POST", body=b"x")
        client.h2.send_data(stream, b"cd", end_stream=True)
        client.corked = False
        client.flush()

        assert (client.wait(stream).body, client.wait(other).body) == (b"abcd", b"x")


def test_a_cached_response_is_the_same_for_clients_with_any_header_table() -> None:
    with caching(counting_script(MINUTE)) as (proxy, _), connect(proxy) as first, connect(proxy) as second:
        answers = [first.wait(first.send()) for _ in range(4)][1:]
        second.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
        answers += [second.wait(second.send()) for _ in range(3)]

    timeless = [[each for each in got.lines if each[0] not in (b"age", b"cache-status")] for got in answers]
    assert all(b"; hit" in got.fields[b"cache-status"] for got in answers)
    assert timeless == [timeless[0]] * 6


def test_a_header_block_is_reused_only_for_a_short_head_and_the_same_date() -> None:
    head = build_response_head(200, b"", b"\r\nX-A: a", 1, has_date=False)
    long = build_response_head(200, b"", b"\r\nX-A: " + b"a" * REUSED_LINES_BYTES_MAX, 1, has_date=False)

    for date in (b"Monday", b"Tuesday"):
        assert reusable_header_block(head, date) is None
        encoded = reusable_header_block(head, date)
        assert encoded is not None
        assert date in encoded.block
        assert [reusable_header_block(long, date) for _ in range(2)] == [None, None]
