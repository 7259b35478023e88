"""A relayed connection with pending data ends if its peer is unreachable, but not if that is only slow."""

from __future__ import annotations

import socket

import pytest

from harness.wire.tcp import ending, logged, read_to_end, receive
from lb.proxy.sockets import deadlines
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
