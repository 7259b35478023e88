"""Responses arrive whatever packet size the path to the client allows."""

import pytest

from harness.wire.proxy import Connection
from quic.harness import Client, serving

pytestmark = pytest.mark.http3

TUNNEL_BYTES = 1232  # The UDP payload that fits into IPv6's minimum MTU.
BODY = bytes(20_000)


def large_responses(connection: Connection, _: int) -> None:
    """Respond to `/head` with a large header, and to other requests with a large body."""
    while received := connection.request():
        padding, body = (b"~" * 5000, b"") if b"/head" in received else (b"~", BODY)
        connection.send(b"HTTP/1.1 200 OK\r\nX-A: %b\r\nContent-Length: %d\r\n\r\n" % (padding, len(body)))
        connection.send(body)


def uses_large_packets(client: Client) -> bool:
    """Download a body, and return whether it came mostly in packets that a tunnel would drop."""
    client.received.clear()
    assert client.ask().body == BODY
    return sum(size for size in map(len, client.received) if size > TUNNEL_BYTES) > len(BODY) / 2


@pytest.mark.parametrize(("path", "body"), [(b"/", BODY), (b"/head", b"")], ids=["body", "head"])
def test_response_survives_a_smaller_path_mtu(
    path: bytes, body: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(large_responses) as server:
        client = server.connect()
        client.run_until(lambda: uses_large_packets(client))
        receive = client.receive

        def through_tunnel(datagram: bytes, now: float) -> None:
            if len(datagram) <= TUNNEL_BYTES:
                receive(datagram, now)

        monkeypatch.setattr(client, "receive", through_tunnel)
        reply = client.ask(path)
        assert (reply.body, reply.ended) == (body, True)
        assert not uses_large_packets(client)
