"""HTTP/3 is no way around the limits, blocks and settings that apply to a listener's TCP clients."""

from dataclasses import replace
from time import monotonic, time

import pytest
from aioquic.quic.packet import QuicErrorCode

from harness.wire.proxy import LISTENER, read_response, until
from harness.wire.tls import GET, connected
from lb.model import ListenerLimits
from quic.harness import Client, Server, serving, udp_socket, waiting_datagrams
from quic.peer import DATA, FRAME_UNEXPECTED, NO_ERROR, frame
from quic.test_handshakes import catch_up

pytestmark = pytest.mark.http3

PING = b"\x01"


def about_to_finish(server: Server) -> Client:
    """Return a client that has yet to send the last message of its handshake."""
    client = server.client()
    client.flush()
    client.run_until(lambda: client.is_established, replies=False)
    return client


def test_full_listener_sends_clients_to_tcp_where_they_replace_unused_connections() -> None:
    with serving(listener=replace(LISTENER, limits=ListenerLimits(connections=2))) as server:
        for _ in range(2):
            server.connect()
        assert server.client().wait_for_close() == QuicErrorCode.CONNECTION_REFUSED

        with connected(server.proxy) as sock:
            sock.sendall(GET)
            assert read_response(sock)[1] == b"ok"
        until(lambda: server.proxy.clients < 2, "a free slot")
        assert server.connect().ask().body == b"ok"


def test_limit_applies_to_a_handshake_that_began_while_there_was_room() -> None:
    with serving(listener=replace(LISTENER, limits=ListenerLimits(connections=1))) as server:
        late = about_to_finish(server)
        server.connect()
        assert late.ask().status == 503


def test_worker_without_descriptors_refuses_clients() -> None:
    """Their requests would take the descriptors that are reserved for the backends of admitted clients."""
    with serving() as server:
        budget = server.proxy.server.fd_budget
        budget.read_limit = lambda: 8
        server.proxy.await_ticks(2)
        assert server.client().wait_for_close() == QuicErrorCode.CONNECTION_REFUSED


def test_handshake_cannot_be_continued_from_another_address() -> None:
    """Otherwise a client could be admitted with a forged address, such as that of a trusted proxy."""
    with serving() as server, udp_socket(server.port, "127.0.0.2") as forged:
        client = server.client()
        first, second = client.datagrams(monotonic())
        forged.send(first)
        for datagram in (first, second):
            client.sock.send(datagram)
        catch_up(server.port)
        assert server.handshakes == 1
        assert not waiting_datagrams(client.sock)


@pytest.mark.parametrize("is_at_once", [False, True], ids=["later", "along with the handshake"])
def test_client_with_a_new_address_must_reconnect(is_at_once: bool) -> None:
    with serving() as server, udp_socket(server.port, "127.0.0.2") as moved:
        client = about_to_finish(server) if is_at_once else server.connect()

        def move() -> None:
            client.flush()
            moved.send(client.packet_with(PING))

        server.proxy.call(move)  # The datagrams arrive in one batch.
        with client.sock:
            client.sock = moved
            client.quic.send_ping(0)
            assert client.wait_for_close() == NO_ERROR


def test_block_closes_an_open_connection() -> None:
    with serving() as server:
        client = server.connect(source="127.0.0.2")
        server.proxy.call(lambda: server.proxy.server.config.set_blocklist({"127.0.0.2": time() + 600}))
        assert client.wait_for_close() == NO_ERROR
        assert server.connect(source="127.0.0.2").ask().status == 403


def test_reload_without_http3_ends_connections_and_handshakes() -> None:
    """The new config may have `client_auth` or `proxy_protocol`, which HTTP/3 does not enforce."""
    with serving() as server:
        established, late = server.connect(), about_to_finish(server)
        proxy = server.proxy
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, http3=False),)))

        assert late.ask().status == 0
        assert server.client().wait_for_close() == QuicErrorCode.CONNECTION_REFUSED
        assert established.wait_for_close() == NO_ERROR
        assert not server.origin.requests


def test_log_names_the_protocol_of_a_faulty_client(caplog: pytest.LogCaptureFixture) -> None:
    with serving() as server:
        client = server.connect()
        client.open(frame(DATA))
        assert client.wait_for_close() == FRAME_UNEXPECTED
        until(lambda: "from 127.0.0.1: HTTP/3: protocol error" in caplog.text, "the warning")
