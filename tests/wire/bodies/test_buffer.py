"""`upstream.buffer`: request and response buffering shields backends from slow clients."""

import random
from collections.abc import Callable, Iterator

import pytest

from harness.wire.plugin import install, plugin
from harness.wire.proxy import (
    GET,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Buffer, Retries, Upstream
from lb.proxy.bodies.buffer_store import ByteCounts

EXPECTS = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n"
KIB = 1024
BIG = random.Random(5).randbytes(3_000_000)  # More than sockets and transports hold.

MEMORY = Buffer(8 * KIB * KIB, 8 * KIB * KIB)
DISK = Buffer(16 * KIB, 16 * KIB, 8 * KIB * KIB)
SMALL = Buffer(100 * KIB, 100 * KIB)
SMALL_ON_DISK = Buffer(KIB, KIB, 400 * KIB)


def buffered(buffer: Buffer, attempts: int = 2) -> Upstream:
    return Upstream("app", buffer=buffer, retries=Retries(attempts))


def held(proxy: Proxy) -> int:
    """Return the number of buffered bytes plus the number of buffer files."""
    space = proxy.server.worker.buffers
    return space.used.memory + space.used.disk + space.files


# --- Uploads --------------------------------------------------------------------------------------


@pytest.mark.parametrize("buffer", [MEMORY, DISK], ids=["memory", "disk"])
@pytest.mark.parametrize("chunked", [False, True])
def test_upload_is_forwarded_only_once_complete(buffer: Buffer, chunked: bool) -> None:
    """Regression: one slow upload occupied an application's only process."""
    framing = b"Transfer-Encoding: chunked" if chunked else b"Content-Length: %d" % len(BIG)
    data = b"%x\r\n%b\r\n0\r\n\r\n" % (len(BIG), BIG) if chunked else BIG
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], upstream=buffered(buffer)) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\n%b\r\n\r\n%b" % (framing, data[:-1]))
        until(lambda: held(proxy) >= len(BIG) - 1, "all but its last octet")
        assert not origin.connections
        sock.sendall(data[-1:])
        assert read_response(sock)[1] == b"ok"
        head, _, body = origin.requests[0].partition(b"\r\n\r\n")
        assert b"Content-Length: %d" % len(BIG) in head
        assert b"chunked" not in head
        assert body == BIG
        until(lambda: held(proxy) == 0, "nothing held")


@pytest.mark.parametrize("buffer", [SMALL, SMALL_ON_DISK], ids=["memory", "disk"])
def test_upload_larger_than_the_buffer_is_streamed(buffer: Buffer) -> None:
    head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(BIG)
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], upstream=buffered(buffer)) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(head + BIG[:-1])
        until(lambda: origin.connections, "a backend before the end")
        sock.sendall(BIG[-1:])
        assert read_response(sock)[1] == b"ok"
        assert origin.requests[0].endswith(b"\r\n\r\n" + BIG)
        until(lambda: held(proxy) == 0, "nothing held")


def test_upload_with_expect_100_continue_is_buffered() -> None:
    """The proxy sends 100 Continue itself, so that the backend gets the body without delay."""
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], upstream=buffered(MEMORY)) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(EXPECTS)
        assert sock.recv(KIB) == b"HTTP/1.1 100 Continue\r\n\r\n"
        assert not origin.connections
        sock.sendall(b"body")
        assert read_response(sock)[1] == b"ok"
        assert origin.requests[0].endswith(b"\r\n\r\nbody")


@pytest.mark.parametrize("buffer", [MEMORY, DISK], ids=["memory", "disk"])
def test_buffered_upload_can_be_retried(buffer: Buffer) -> None:
    """Without a buffer, only small uploads can be retried."""

    def fail(connection: Connection, number: int) -> None:
        connection.request()
        connection.reset()

    with (
        Origin(fail) as first,
        Origin(response_script(response())) as second,
        Proxy([first, second], upstream=buffered(buffer)) as proxy,
    ):
        for _ in range(2):  # One of the two requests reaches the failing backend.
            head = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n" % len(BIG)
            reply = proxy.talk(head + b"Connection: close\r\n\r\n" + BIG)
            assert reply.startswith(b"HTTP/1.1 200"), reply[:200]
        assert first.requests
        assert all(each.endswith(b"\r\n\r\n" + BIG) for each in second.requests)


# --- Downloads ------------------------------------------------------------------------------------


def in_chunks(connection: Connection, number: int) -> None:
    while connection.request() is not None:
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        connection.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(BIG), BIG))


@pytest.mark.parametrize("buffer", [MEMORY, DISK], ids=["memory", "disk"])
@pytest.mark.parametrize("script", [response_script(response(BIG)), in_chunks], ids=["length", "chunks"])
def test_buffered_download_releases_the_backend_before_it_is_read(
    buffer: Buffer, script: Callable[[Connection, int], None]
) -> None:
    """Regression: one slow reader occupied an application's only process."""
    with (
        Origin(script) as origin,
        Proxy([origin], upstream=buffered(buffer), narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        until(lambda: proxy.idle == 1, "the backend's connection back in its pool")
        assert proxy.is_write_blocked
        reply = read_all(sock)
        head, _, body = reply.partition(b"\r\n\r\n")
        if b"chunked" in head:
            body = unchunked(body)
        assert body == BIG
        until(lambda: held(proxy) == 0 and proxy.running == 0, "nothing held")


def unchunked(data: bytes) -> bytes:
    pieces: list[bytes] = []
    while True:
        line, _, data = data.partition(b"\r\n")
        size = int(line, 16)
        if not size:
            return b"".join(pieces)
        pieces.append(data[:size])
        data = data[size + 2 :]


@pytest.mark.parametrize("buffer", [SMALL, SMALL_ON_DISK], ids=["memory", "disk"])
def test_download_larger_than_the_buffer_uses_backpressure(buffer: Buffer) -> None:
    with (
        Origin(response_script(response(BIG))) as origin,
        Proxy([origin], upstream=buffered(buffer), narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(GET)
        until(lambda: held(proxy) >= 100 * KIB, "as much as there is room for")
        assert read_response(sock)[1] == BIG
        until(lambda: held(proxy) == 0, "nothing held")
        assert proxy.idle == 1


@pytest.mark.parametrize(
    "field", [b"Content-Type: text/event-stream; charset=utf-8", b"X-Accel-Buffering: no"]
)
def test_streaming_responses_are_not_buffered(field: bytes) -> None:
    with (
        Origin(response_script(response(BIG, field))) as origin,
        Proxy([origin], upstream=buffered(MEMORY), narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(GET)
        until(lambda: proxy.is_write_blocked, "more than it takes")
        assert held(proxy) == 0
        assert read_response(sock)[1] == BIG


def test_client_disconnect_frees_the_buffer() -> None:
    with (
        Origin(response_script(response(BIG))) as origin,
        Proxy([origin], upstream=buffered(DISK), narrow=True) as proxy,
    ):
        with proxy.connect_slowly() as sock:
            sock.sendall(GET)
            until(lambda: proxy.idle == 1, "the backend done")
        until(lambda: held(proxy) == 0 and proxy.running == 0, "nothing held")


def test_bodies_are_streamed_if_the_disk_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full or missing temporary directory must not fail the request."""
    monkeypatch.setenv("TMPDIR", "/nowhere")
    head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(BIG)
    with (
        Origin(response_script(response(BIG))) as origin,
        Proxy([origin], upstream=buffered(DISK), narrow=True) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(head + BIG)
        assert read_response(sock)[1] == BIG
        assert origin.requests[0].endswith(b"\r\n\r\n" + BIG)
        until(lambda: held(proxy) == 0, "nothing held")


def test_body_received_during_an_async_hook_releases_its_memory() -> None:
    hooks = """
        ready = False

        async def on_request(self, req):
            while not self.ready:
                await asyncio.sleep(0)
    """
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], upstream=buffered(MEMORY)) as proxy,
        proxy.connect() as sock,
    ):
        install(proxy, {"one": hooks})
        room = proxy.server.worker.buffer_budget
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 50000\r\n\r\n" + b"x" * 40_000)
        until(lambda: proxy.server.worker.buffer_budget <= room - 40_000, "what comes early")
        plugin(proxy).ready = True
        until(lambda: held(proxy) >= 40_000, "what was buffered")
        sock.sendall(b"x" * 10_000)
        assert read_response(sock)[1] == b"ok"
        until(lambda: proxy.server.worker.buffer_budget == room, "all room")


# --- Buffer space exhausted -----------------------------------------------------------------------


@pytest.fixture
def full() -> Iterator[Proxy]:
    """A proxy with no buffer space left, in front of a backend with a large response."""
    with (
        Origin(response_script(response(BIG))) as origin,
        Proxy([origin], upstream=buffered(MEMORY), narrow=True) as proxy,
    ):
        proxy.server.worker.buffers.limits = ByteCounts(0, 0)
        yield proxy


def test_download_resumes_when_the_client_catches_up(full: Proxy) -> None:
    with full.connect_slowly() as sock:
        sock.sendall(GET)
        until(lambda: full.is_write_blocked, "more than it takes")
        assert read_response(sock)[1] == BIG


def test_100_continue_is_sent_if_the_body_cannot_be_buffered(full: Proxy) -> None:
    with full.connect() as sock:
        sock.sendall(EXPECTS)
        assert sock.recv(25) == b"HTTP/1.1 100 Continue\r\n\r\n"
        sock.sendall(b"body")
        assert read_response(sock)[1] == BIG


def test_http10_client_gets_no_100_continue() -> None:
    """An HTTP/1.0 client would treat a 100 as the final response (RFC 9110 10.1.1)."""
    with Origin(response_script(response())) as origin, Proxy([origin], upstream=buffered(MEMORY)) as proxy:
        reply = proxy.talk(EXPECTS.replace(b"HTTP/1.1", b"HTTP/1.0") + b"body")
        assert reply.startswith(b"HTTP/1.1 200 ")


def test_connection_with_a_partly_sent_request_is_not_reused() -> None:
    """The backend would read the next client's request as the rest of the body."""

    def early(connection: Connection, number: int) -> None:
        connection._until(b"\r\n\r\n")
        connection.send(response(b"no", status=b"403 Forbidden"))
        while connection.sock.recv(65536):
            pass

    body = BIG[: 300 * KIB]
    head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(body)
    with Origin(early) as origin, Proxy([origin], upstream=buffered(DISK)) as proxy, proxy.connect() as sock:
        space, late = proxy.server.worker.buffers, []
        sock.sendall(head + body[:-1])
        until(lambda: held(proxy) == len(body), "all but its last octet, and a file")
        do, space.submit = space.submit, lambda job, on_done: late.append((job, on_done))
        sock.sendall(body[-1:])
        assert read_response(sock)[1] == b"no"
        assert proxy.idle == 0
        space.submit = do
        for job, then in late:
            space.submit(job, then)
        until(lambda: held(proxy) == 0, "nothing held")


def test_a_large_buffer_disk_enlarges_the_disk_budget() -> None:
    upstream = buffered(Buffer(KIB, KIB, 10 * KIB**3))
    with Origin(response_script(response())) as origin, Proxy([origin], upstream=upstream) as proxy:
        assert proxy.server.worker.buffers.limits.disk == 20 * KIB**3
