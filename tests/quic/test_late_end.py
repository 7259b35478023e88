"""Whether a request has a body does not depend on the packet in which its stream ends."""

import pytest

from harness.wire.overload import Backlog
from harness.wire.proxy import Connection, response
from quic.harness import Client, Server, serving
from quic.peer import CANCELLED, DATA, frame, head, request

pytestmark = pytest.mark.http3


def echo_head(connection: Connection, _: int) -> None:
    """Respond with the request's head as soon as that has arrived."""
    received = b""
    while b"\r\n\r\n" not in received and (data := connection.sock.recv(4096)):
        received += data
    connection.send(response(body=received.lower()))


def open_streams(server: Server) -> int:
    clients = server.proxy.http_clients
    return int(server.proxy.call(lambda: sum(len(getattr(each, "streams", ())) for each in clients)))


def send_head(server: Server, client: Client, method: bytes = b"GET") -> int:
    """Send a request's head without the end of its stream, and wait until the proxy has read it."""
    stream = client.open(head(request(method=method)), end=False)
    client.run_until(lambda: open_streams(server))
    return stream


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.proxy.clients.http3.END_WAIT_S", 1000.0)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize(
    ("method", "rest", "framing"),
    [
        (b"GET", b"", []),
        (b"DELETE", frame(DATA), []),
        (b"GET", frame(DATA, b"abc"), [b"content-length: 3"]),
        (b"GET", frame(DATA, b"abc") + head([(b"x-sum", b"1")]), [b"content-length: 3"]),
    ],
    ids=["no body", "empty frame", "body", "trailers"],
)
def test_end_in_a_later_packet(method: bytes, rest: bytes, framing: list[bytes]) -> None:
    with serving(echo_head) as server:
        client = server.connect()
        stream = send_head(server, client, method)
        client.quic.send_stream_data(stream, rest, end_stream=True)
        reply = client.wait(stream)
        lines = [each for each in reply.body.split(b"\r\n") if each.startswith((b"content-", b"transfer-"))]
        assert (reply.status, lines) == (200, framing)


def test_request_whose_stream_never_ends_is_still_forwarded() -> None:
    with serving(echo_head) as server:
        client = server.connect()
        assert b"transfer-encoding: chunked" in client.wait(send_head(server, client)).body


@pytest.mark.usefixtures("patient")
def test_request_can_be_cancelled_while_it_waits() -> None:
    with serving(echo_head) as server:
        client = server.connect()
        client.quic.reset_stream(send_head(server, client), CANCELLED)
        client.run_until(lambda: not open_streams(server))
        assert server.proxy.call(lambda: getattr(server.proxy.http_clients[0], "header_bytes", None)) == 0
        assert client.ask().status == 200


@pytest.mark.parametrize(
    "rest",
    [None, b"", frame(DATA, b"abc"), head([(b"x-sum", b"1")])],
    ids=["timeout", "no body", "body", "trailers"],
)
@pytest.mark.parametrize("status", [200, 503])
def test_late_end_does_not_skip_the_turns(
    rest: bytes | None, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.proxy.clients.http3.END_WAIT_S", 0.0 if rest is None else 1000.0)
    with serving(echo_head) as server:
        client = server.connect()
        backlog = Backlog(server.proxy)
        stream = send_head(server, client, b"GET")
        backlog.wait_for(1)
        gate = server.proxy.server.gate
        server.proxy.call(lambda: gate.reject(next(iter(gate._queue._tickets))))
        if rest is not None:
            client.quic.send_stream_data(stream, rest, end_stream=True)
        client.run_until(lambda: server.proxy.call(lambda: gate.waiting) == 1)
        backlog.release(is_overloaded=True, is_late=status == 503)
        if rest is None:
            client.quic.send_stream_data(stream, b"", end_stream=True)
        assert client.wait(stream).status == status
