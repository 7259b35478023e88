"""`replace_errors`: custom error pages replace error responses from backends."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest
from h2.connection import H2Connection
from h2.events import RequestReceived

from harness.wire.plugin import install
from harness.wire.proxy import Connection, Origin, Proxy, read_response, response, response_script, until
from http2.harness import connect, h2_script
from lb.model import Upstream, UpstreamTimeouts
from lb.plugin.loader import source_digest
from lb.proxy.exchanges.plugin_hooks import REPLACED_BYTES_MAX

PAGE = b"<h1>Soon</h1> {status} {upstream} {detail}"
GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
DOWN = b"503 Service Unavailable"
CHUNKED = b"HTTP/1.1 503 No\r\nRetry-After: 7\r\nTransfer-Encoding: chunked\r\n\r\n"


@contextmanager
def paged(
    origin: Origin, plugins: dict[str, str] | None = None, upstream: Upstream | None = None
) -> Iterator[Proxy]:
    """Run a proxy with error pages for 500 and 503. Only 503 replaces backend responses."""
    with Proxy([origin], upstream=upstream) as proxy:
        mark = source_digest(PAGE)
        listener = replace(proxy.listener, error_pages=((500, mark), (503, mark)), replace_errors=(503,))
        proxy._plans = replace(proxy._plans, listeners=(listener,))
        proxy.call(lambda: proxy.server.config.install(proxy._plans, None, None, None, None, {mark: PAGE}))
        if plugins:
            install(proxy, plugins, more={mark: PAGE})
        yield proxy


def in_parts(*parts: bytes) -> Callable[[Connection, int], None]:
    """Make a script that responds to every request with these parts, in order."""

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            for part in parts:
                connection.send(part)

    return script


@pytest.mark.parametrize(
    "parts",
    [
        (response(b"trace", b"Retry-After: 7", b"Set-Cookie: a=b", status=DOWN),),
        (b"HTTP/1.1 503 No\r\nRetry-After: 7\r\nContent-Length: 5\r\n\r\n", b"tra", b"ce"),
        (CHUNKED, b"5\r\ntrace\r\n", b"0\r\n\r\n"),
    ],
)
def test_page_replaces_the_error_and_the_backend_connection_is_reused(parts: tuple[bytes, ...]) -> None:
    with Origin(in_parts(*parts)) as origin, paged(origin) as proxy:
        with proxy.connect() as sock:
            for _ in range(2):
                sock.sendall(GET)
                head, body = read_response(sock)
                assert head.startswith(b"HTTP/1.1 503 Service Unavailable\r\n")
                assert b"\r\nContent-Type: text/html; charset=utf-8\r\n" in head
                assert b"\r\nRetry-After: 7\r\n" in head
                assert b"Set-Cookie" not in head
                assert body == b"<h1>Soon</h1> 503 app "
        with connect(proxy) as client:
            reply = client.ask()
            assert (reply.status, reply.body) == (503, b"<h1>Soon</h1> 503 app ")
            assert len(origin.connections) == 1
            assert client.ask(method=b"HEAD").body == b""


def test_page_replaces_an_error_from_an_http2_backend() -> None:
    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        stream = event.stream_id or 0
        h2.send_headers(stream, [(b":status", b"503")])
        h2.send_data(stream, b"trace", end_stream=True)

    # Connecting includes waiting for a test thread's SETTINGS, slow on a busy machine.
    upstream = Upstream("app", protocol="h2", timeouts=UpstreamTimeouts(connect=30.0))
    with (
        Origin(h2_script(handle)) as origin,
        paged(origin, upstream=upstream) as proxy,
        connect(proxy) as client,
        proxy.connect() as sock,
    ):
        for _ in range(2):
            assert client.ask().body.startswith(b"<h1>Soon</h1>")
            sock.sendall(GET)
            assert read_response(sock)[1].startswith(b"<h1>Soon</h1>")
        assert len(origin.connections) == 1


def test_unlisted_statuses_are_not_replaced() -> None:
    for status in (b"500 No", b"404 Not Found", b"200 OK"):
        with (
            Origin(response_script(response(b"its own", status=status))) as origin,
            paged(origin) as proxy,
            proxy.connect() as sock,
        ):
            sock.sendall(GET)
            assert read_response(sock)[1] == b"its own"


@pytest.mark.parametrize(
    "reply",
    [
        b"HTTP/1.1 503 No\r\n\r\nuntil the end",
        b"HTTP/1.1 503 No\r\nContent-Length: 9000000\r\n\r\nx",
        CHUNKED + b"%x\r\n" % (4 * REPLACED_BYTES_MAX) + b"x" * (3 * REPLACED_BYTES_MAX),
    ],
)
def test_long_error_body_is_not_drained(reply: bytes) -> None:
    with Origin(response_script(reply)) as origin, paged(origin) as proxy, proxy.connect() as sock:
        for _ in range(2):
            sock.sendall(GET)
            assert read_response(sock)[1].startswith(b"<h1>Soon</h1>")
        assert len(origin.connections) == 2
        until(lambda: proxy.busy == 0, "no connection left")


def test_plugins_see_the_error_page() -> None:
    hooks = """
    def on_response(self, req, res):
        res.headers.set("X-Seen", f"{res.status} {res.backend or 'ours'}")
    """
    with (
        Origin(response_script(response(b"trace", status=DOWN))) as origin,
        paged(origin, {"one": hooks}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        head, body = read_response(sock)
        assert b"\r\nX-Seen: 503 ours\r\n" in head
        assert body.startswith(b"<h1>Soon</h1>")
