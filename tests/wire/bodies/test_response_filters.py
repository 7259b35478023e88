"""Response stages and retry buffers are released once they are no longer needed."""

import random
import threading

import pytest

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import Connection, Origin, Proxy, read_response, response, response_script, until
from lb.proxy.bodies.splice_download import DOWNLOAD_SPLICE_MIN, Splice
from lb.proxy.worker_state import BUFFERED_BYTES_MAX

pytestmark = pytest.mark.core

GET = b"GET /file HTTP/1.1\r\nHost: a\r\n\r\n"
BODY = random.Random(3).randbytes(DOWNLOAD_SPLICE_MIN * 12 + 4321)
AT_ONCE = """
    def on_response(self, req, res):
        res.headers.set("X-Seen", "yes")
"""
LATER = """
    async def on_response(self, req, res):
        await asyncio.sleep(0.05)
        res.headers.set("X-Seen", "yes")
"""


@pytest.mark.parametrize("hooks", [AT_ONCE, LATER])
def test_header_only_plugin_does_not_prevent_splicing(hooks: str) -> None:
    with (
        Origin(response_script(response(BODY))) as origin,
        proxy_with_hooks([origin], {"one": hooks, "two": hooks}) as proxy,
        proxy.connect_slowly() as sock,
    ):
        buffer = bytearray()
        for _ in range(2):
            sock.sendall(GET)
            until(lambda: proxy.call(lambda: Splice.active_count), "a splice")
            head, body = read_response(sock, buffer)
            assert body == BODY
            assert b"X-Seen: yes" in head


def test_retry_buffer_is_released_once_the_response_starts() -> None:
    done = threading.Event()

    def answer(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")  # A response before the request would be rejected.
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab")
        done.wait(30)
        connection.send(b"cd")

    with Origin(answer) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9000\r\n\r\n" + bytes(9000))
        assert sock.recv(1000).startswith(b"HTTP/1.1 200 ")
        room = proxy.call(lambda: proxy.server.worker.buffer_budget)
        done.set()
        assert room == BUFFERED_BYTES_MAX
