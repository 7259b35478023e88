"""Datagrams from clients that have not proven their address cost little, and cannot be aimed at others."""

import itertools
import os
from dataclasses import replace
from time import monotonic

import pytest
from aioquic.buffer import encode_uint_var
from aioquic.quic.packet import QuicErrorCode
from aioquic.quic.stream import QuicStream
from aioquic.tls import Epoch

from harness.wire.proxy import LISTENER, read_response, response, response_script, until
from harness.wire.tls import CA, GET, PEM_FILES, connected, pem_of, trusting_context
from http2.harness import Client as Http2Client
from lb.model import ListenerTimeouts
from lb.net.quic_steering import RANDOM_ID_BYTES, id_prefix
from quic.harness import Client, Server, serving, udp_socket, waiting_datagrams
from quic.peer import head, request

pytestmark = pytest.mark.http3

MODULE = "lb.proxy.listeners.quic_listener"
PATIENT = replace(LISTENER, timeouts=ListenerTimeouts(header=120))
CRYPTO = b"\x06"
FLOOD_DATAGRAMS_MAX = 500_000
LARGE = response(bytes(1_000_000))
UNEXPECTED_MESSAGE, NO_APPLICATION_PROTOCOL = 0x10A, 0x178  # These are TLS alerts as QUIC error codes.


def is_retry(datagram: bytes) -> bool:
    return datagram[0] & 0xB0 == 0xB0


def catch_up(port: int) -> None:
    """Wait until the server has answered everything that was sent before."""
    with udp_socket(port) as sock:
        for _ in range(2):  # The first reset may overtake the replies to its own batch.
            sock.send(b"\x40" + id_prefix(0) + bytes(40))
            until(lambda: waiting_datagrams(sock), "a stateless reset")


def first_reply(client: Client) -> bytes:
    """Send what is due once, and return the first datagram that follows."""
    count = len(client.received)
    client.flush()
    catch_up(client.sock.getpeername()[1])
    client.read()
    return client.received[count]


def proven(server: Server, source: str = "127.0.0.1") -> Client:
    """Return a client that has answered a Retry, and goes no further with its handshake."""
    client = server.client(source)
    assert is_retry(first_reply(client))
    first_reply(client)
    return client


def test_clients_must_prove_their_address_from_32_open_handshakes() -> None:
    with serving(listener=PATIENT) as server:
        retries = [is_retry(first_reply(server.client())) for _ in range(40)]
        assert retries == [False] * 32 + [True] * 8
        assert server.connections == 32

        client = server.connect()
        assert is_retry(client.received[0])
        assert client.ask().body == b"ok"


def test_failed_handshakes_also_lead_to_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a forger could end each of its handshakes, and have the server sign without limit."""
    monkeypatch.setattr(f"{MODULE}.FAILURE_MEMORY_NS", 10**12)
    with serving(listener=PATIENT) as server:
        for _ in range(32):
            client = server.client(alpn_protocols=["h2"])
            assert not is_retry(first_reply(client))
            assert client.close_code == NO_APPLICATION_PROTOCOL
        assert server.connections == 0
        assert is_retry(first_reply(server.client()))
        assert server.connect().ask().body == b"ok"


def test_retry_ends_some_time_after_the_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{MODULE}.RETRY_FROM_HANDSHAKES", 1)
    with serving() as server:
        first_reply(server.client(alpn_protocols=["h2"]))
        assert is_retry(first_reply(server.client()))
        monkeypatch.setattr(f"{MODULE}.FAILURE_MEMORY_NS", 1)
        assert not is_retry(first_reply(server.client()))


def test_client_hello_whose_start_is_lost_gets_a_retry() -> None:
    """Otherwise the client would wait for its first retransmission, which can take a second."""
    with serving() as server:
        client = server.client()
        _, second = client.datagrams(monotonic())
        client.sock.send(second)
        client.run_until(lambda: client.received, replies=False)
        assert is_retry(client.received[0])
        assert client.connect().ask().body == b"ok"


def test_handshakes_are_limited_per_network_and_in_all(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in ("RETRY_FROM_HANDSHAKES", 0), ("HANDSHAKES_PER_NETWORK_MAX", 2), ("HANDSHAKES_MAX", 3):
        monkeypatch.setattr(f"{MODULE}.{name}", value)
    with serving(listener=PATIENT) as server:
        clients = [proven(server, f"127.0.0.{host}") for host in (1, 1, 1, 2)]
        clients.append(server.client("127.0.0.3"))
        first_reply(clients[-1])
        refused = QuicErrorCode.CONNECTION_REFUSED
        assert [each.close_code for each in clients] == [None, None, refused, None, refused]
        assert server.handshakes == 3

        assert clients[0].connect().ask().body == b"ok"
        assert server.connect().ask().body == b"ok"


def test_handshakes_of_one_subscriber_count_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{MODULE}.RETRY_FROM_HANDSHAKES", 0)
    monkeypatch.setattr(f"{MODULE}.HANDSHAKES_PER_NETWORK_MAX", 2)
    # Loopback has only one IPv6 address, so an IPv4 /24 stands for a /48.
    monkeypatch.setattr(f"{MODULE}.subscriber_network", lambda address: address.rpartition(".")[0])
    with serving(listener=PATIENT) as server:
        clients = [proven(server, f"127.0.{host}") for host in ("0.1", "0.2", "0.3", "1.1")]

        assert [each.close_code for each in clients] == [None, None, QuicErrorCode.CONNECTION_REFUSED, None]


@pytest.mark.parametrize("fault", ["another address", "expired"])
def test_retry_token_is_valid_only_briefly_and_for_its_address(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{MODULE}.RETRY_FROM_HANDSHAKES", 0)
    with serving() as server:
        client = server.client()
        assert is_retry(first_reply(client))
        if fault == "expired":
            monkeypatch.setattr(f"{MODULE}.TOKEN_LIFETIME_NS", 1)
        else:
            client.sock.close()
            client.sock = udp_socket(server.port, "127.0.0.2")
        assert client.wait_for_close() == QuicErrorCode.INVALID_TOKEN
        assert server.connections == 0


def test_unproven_address_gets_at_most_three_times_its_bytes_until_the_timeout() -> None:
    large = CA.issue_cert("a.example", *(f"{os.urandom(16).hex()}.example" for _ in range(200)))
    listener = replace(LISTENER, timeouts=ListenerTimeouts(header=1.5))  # This is time for a retransmission.
    with serving(listener=listener, material=PEM_FILES | {"a": pem_of(large)}) as server:
        victim = server.client()
        first_reply(victim)
        assert server.proxy.clients == 0  # A forged address must not use up its owner's connections.
        victim.run_until(lambda: not server.connections, replies=False)
        victim.read()

        assert 2 * victim.sent_bytes < sum(map(len, victim.received)) <= 3 * victim.sent_bytes
        assert server.count("lb_tls_handshakes_total", "result", "timeout") == 1
        assert server.connect().ask().body == b"ok"


def test_replies_without_a_connection_are_smaller_than_their_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{MODULE}.RETRY_FROM_HANDSHAKES", 0)
    unknown_id = b"\x40" + id_prefix(0) + bytes(RANDOM_ID_BYTES)
    unknown_version = b"\xc0\x0a\x0a\x0a\x0a" + (b"\xff" + bytes(255)) * 2
    with serving() as server, udp_socket(server.port) as sock:
        initial = server.client().datagrams(monotonic())[0]
        answered = [initial, unknown_version.ljust(1200), unknown_id.ljust(22), unknown_id.ljust(1200)]
        ignored = [b"", initial[:1199], unknown_version.ljust(1199), unknown_id.ljust(21)]
        ignored += [b"\x40" + id_prefix(1) + bytes(99), b"\xc0" + bytes(1199)]
        for datagram in answered + ignored:
            sock.send(datagram)
            catch_up(server.port)
            is_smaller = [len(reply) < len(datagram) for reply in waiting_datagrams(sock)]
            assert is_smaller == [True] * (datagram in answered), datagram[:20]
        assert server.connections == 0


def test_download_cannot_be_redirected_to_a_forged_address() -> None:
    with serving(response_script(LARGE)) as server:
        client = server.connect()
        client.flush()
        with udp_socket(server.port, "127.0.0.2") as victim:
            client.open(head(request()))
            sent: list[int] = []

            def has_response() -> bool:
                sent.extend(map(victim.send, client.datagrams(monotonic())))
                return server.memory > 100_000

            until(has_response, "the response")
            server.proxy.await_ticks(2)
            assert 0 < sum(map(len, waiting_datagrams(victim))) <= 3 * sum(sent)


def test_replayed_and_damaged_packets_do_not_move_a_connection() -> None:
    with serving() as server, udp_socket(server.port, "127.0.0.2") as forger:
        client = server.connect()
        packet = client.packet_with(b"\x01")
        client.sock.send(packet)
        for datagram in (packet, packet[:-1] + bytes([packet[-1] ^ 1]), packet[:15] + bytes(40)):
            forger.send(datagram)
        assert client.ask().body == b"ok"
        assert not waiting_datagrams(forger)
        assert not server.proxy.call(lambda: server.proxy.http_clients[0].draining)


def test_tls_data_after_the_handshake_closes_the_connection() -> None:
    """A client has no reason to send any (RFC 9001 4.4 and 6), and GnuTLS would buffer it uncounted."""
    with serving() as server:
        client = server.connect()
        client.sock.send(client.packet_with(CRYPTO + encode_uint_var(0) + encode_uint_var(1) + b"\0"))
        assert client.wait_for_close() == UNEXPECTED_MESSAGE


def test_size_of_the_client_hello_is_limited() -> None:
    with serving() as server:
        client, stream = server.client(), QuicStream()
        stream.sender.write(b"\x01" + (30_000).to_bytes(3) + bytes(20_000))
        client.quic._crypto_streams[Epoch.INITIAL] = stream
        assert client.wait_for_close() == QuicErrorCode.CRYPTO_BUFFER_EXCEEDED


def test_failure_in_one_connection_leaves_no_other_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handshake that gets no timer would hold its place forever."""
    with serving(listener=replace(LISTENER, timeouts=ListenerTimeouts(header=0.2))) as server:
        clients = server.client(), server.client()
        new_id, calls = server.listener.new_id, iter((True, False))
        monkeypatch.setattr(server.listener, "new_id", lambda at: new_id(at) if next(calls, True) else 1 // 0)
        server.proxy.call(lambda: list(map(Client.flush, clients)))  # Both arrive in one batch.

        until(lambda: server.proxy.errors, "the failure")
        assert isinstance(server.proxy.errors.pop()["exception"], ZeroDivisionError)
        until(lambda: not server.connections, "the timeout")


def test_flood_does_not_starve_other_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as server, udp_socket(server.port) as attacker:
        established = server.connect()
        hellos = [each for _ in range(40) for each in server.client().datagrams(monotonic())]
        junk = [hellos[0][:6] + os.urandom(8) + hellos[0][14:], b"\x40" + id_prefix(0) + bytes(99), b"x" * 99]
        flood = itertools.islice(itertools.cycle(hellos + junk * 20), FLOOD_DATAGRAMS_MAX)
        receive = server.listener.socket.receive

        def refill_and_receive() -> tuple[bytes, bytes] | None:
            """Add a datagram for each one that is read, so that the queue is never empty."""
            if datagram := next(flood, None):
                attacker.send(datagram)
            return receive()

        monkeypatch.setattr(server.listener.socket, "receive", refill_and_receive)
        attacker.send(junk[0])
        until(lambda: any(map(is_retry, waiting_datagrams(attacker))), "the flood")
        with connected(server.proxy) as sock:
            sock.sendall(GET)
            assert read_response(sock)[1] == b"ok"
        context = trusting_context()
        context.set_alpn_protocols(["h2"])
        with connected(server.proxy, context=context) as sock:
            assert Http2Client(sock).ask().body == b"ok"
        assert established.ask().body == server.connect().ask().body == b"ok"

        assert server.proxy.call(lambda: next(flood, None)), "the clients were served only after the flood"
        server.proxy.call(monkeypatch.undo)
        assert server.handshakes <= 32
