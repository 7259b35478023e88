"""`health.close_streams` ends what the ordinary timeouts would leave on a frozen backend."""

import pytest

from harness.wire.proxy import Connection, Origin, Proxy, until
from lb.model import Health, Upstream

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
UPGRADE = b"Connection: upgrade\r\nUpgrade: websocket\r\n"


@pytest.mark.parametrize(
    ("target", "headers", "begun", "is_ended"),
    [
        (b"/api/v1/pods?watch=1", b"", CHUNKED, True),
        (b"/", UPGRADE, b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE + b"\r\n", True),
        (b"/v1/kv/a?index=7", b"", b"", True),
        (b"/download", b"", CHUNKED, False),
        (b"/page", b"", b"", False),
    ],
    ids=["watch", "WebSocket", "long poll", "download", "page"],
)
def test_only_long_lived_requests_end(target: bytes, headers: bytes, begun: bytes, is_ended: bool) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(begun)
        while connection.sock.recv(4096):
            pass

    policy = Upstream("app", checked=True)
    with Origin(script) as origin, Proxy([origin], upstream=policy) as proxy, proxy.connect() as sock:
        sock.sendall(b"GET %b HTTP/1.1\r\nHost: a\r\n%b\r\n" % (target, headers))
        until(lambda: sock.recv(4096) if begun else origin.requests, "the request")

        for health, ends in ((Health.UNHEALTHY, False), (Health.UNRESPONSIVE, is_ended)):
            proxy.install(verdicts={proxy.backends[0].id: health})
            proxy.await_ticks(2)
            assert [each.end for each in proxy.server.worker.failed] == ["backend_unhealthy"] * ends
