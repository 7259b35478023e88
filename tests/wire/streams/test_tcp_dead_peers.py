"""A relayed connection with pending data ends if its peer is unreachable, but not if that is only slow."""

import asyncio
import socket

import pytest

from harness.wire.proxy import until
from harness.wire.tcp import ending, logged, read_to_end, receive
from lb.proxy.sockets import deadlines, send_progress
from lb.proxy.tcp import relay
from wire.streams.test_tcp import fill, relayed

IP_MINTTL = 21  # From <linux/in.h>. The socket silently drops packets with a lower time to live.


@pytest.fixture(autouse=True)
def _fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)
    monkeypatch.setattr(relay, "KEEPALIVE_AFTER_S", 0.0)
    monkeypatch.setattr(relay, "UNREACHABLE_POLL_S", 0.02)
    monkeypatch.setattr(relay, "UNREACHABLE_MAX_S", 0.1)


@pytest.mark.parametrize(("side", "outcome"), [("client", "client_closed"), ("backend", "backend_reset")])
def test_unanswered_heartbeat_ends_the_connection(side: str, outcome: str) -> None:
    with relayed() as (proxy, client, backend):
        gone, survivor = (client, backend) if side == "client" else (backend, client)
        gone.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
        survivor.sendall(b"heartbeat")

        assert read_to_end(survivor) == (b"", "reset")
        assert ending(logged(proxy)[0]) == (200, outcome, side)


def test_peer_that_only_stops_reading_keeps_its_connection() -> None:
    with relayed() as (proxy, client, backend):
        sent = fill(backend, proxy, from_client=False)
        proxy.await_ticks(50)  # The kernel sends two window probes in this time.

        assert len(receive(client, sent)) == sent


def test_paused_peer_may_lose_a_window_probe() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        sock = socket.create_connection(server.getsockname())
        peer, _ = server.accept()

    def unanswered() -> int:
        _, _, retransmits, probes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
        return max(retransmits, probes)

    with sock, peer:
        sock.send(bytes(1 << 24), socket.MSG_DONTWAIT)
        peer.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
        until(lambda: unanswered() >= 2, "the packet after the lost one")

        assert send_progress.unreachable_s(asyncio.Transport({"socket": sock})) == 0
