"""HTTP/3 clients take turns like all others. `tests/wire/limits/test_shedding.py` has the details."""

from time import monotonic_ns

import pytest
from aioquic.quic.packet import QuicErrorCode

from harness.wire.overload import Backlog
from harness.wire.proxy import until
from quic.harness import serving

pytestmark = pytest.mark.http3

HEAVY, LIGHT = "127.0.0.2", "127.0.0.3"


def test_requests_wait_for_their_turn_or_are_rejected() -> None:
    with serving() as server:
        client = server.connect()
        backlog = Backlog(server.proxy)
        streams = []
        for _ in range(3):
            streams.append(client.send())
            client.run_until(
                lambda: server.count("lb_http3_streams_total", "listener", "web") == len(streams)
            )
        backlog.reject()
        assert [client.wait(each).status for each in streams] == [503] * 3
        backlog.release(is_overloaded=True)
        assert client.ask().status == 200


def test_only_a_heavy_address_is_refused_and_unproven_addresses_are_not_counted() -> None:
    with serving() as server:
        backlog, usage = Backlog(server.proxy), server.proxy.server.gate.usage
        backlog.make_heavy(HEAVY)
        backlog.release(is_overloaded=True)
        assert server.client(HEAVY).wait_for_close() == QuicErrorCode.CONNECTION_REFUSED
        server.client(LIGHT).flush()
        until(lambda: server.handshakes, "the handshake to start")
        assert usage.of(LIGHT) == 0
        assert server.client(LIGHT).connect().ask().status == 200
        assert usage.of(LIGHT) > 0


@pytest.mark.parametrize("is_proven", [True, False])
def test_failed_handshake_counts_if_its_address_is_proven(
    is_proven: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_proven:
        monkeypatch.setattr("lb.proxy.listeners.quic_listener.RETRY_FROM_HANDSHAKES", 0)
    with serving() as server:
        Backlog(server.proxy)
        server.client(HEAVY, alpn_protocols=["h2"]).wait_for_close()
        assert server.proxy.call(lambda: server.proxy.server.gate.usage.of(HEAVY)) == is_proven


@pytest.mark.parametrize(("source", "streams"), [(HEAVY, 0), (LIGHT, 1)])
def test_backlog_in_the_socket_starts_the_turns_and_drops_heavy_datagrams(source: str, streams: int) -> None:
    with serving() as server:
        client = server.client(source).connect()
        assert client.ask().status == 200
        proxy, gate = server.proxy, server.proxy.server.gate
        Backlog(proxy).make_heavy(HEAVY)

        def read_late() -> tuple[bool, int]:
            gate.is_queueing = False
            client.send()
            server.listener._backlog_since = monotonic_ns() - 10**9
            server.listener._read()
            return gate.is_queueing, len(gate._queue)

        assert proxy.call(read_late) == (True, streams)
