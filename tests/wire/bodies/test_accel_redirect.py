"""Responses with X-Accel-Redirect: their headers, framing and connections."""

import gzip
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote_from_bytes

import pytest
from h2.connection import H2Connection
from h2.events import RequestReceived
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.wire.cache import age_cache, await_background
from harness.wire.plugin import install
from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, read_response, response, response_script
from http2.harness import connect, h2_script
from lb.model import Files, Respond, Route, RouteCache, Upstream
from wire.bodies.test_static_files import WATCHING, ask

CONTENT = random.Random(6).randbytes(300_000)
REDIRECT = b"X-Accel-Redirect: /protected/a.pdf"


@pytest.fixture
def routes(tmp_path: Path) -> list[Route]:
    (tmp_path / "a.pdf").write_bytes(CONTENT)
    return [
        Route("app", upstream="app", x_accel_redirect=("files",)),
        Route("files", path="/protected/", respond=Respond(404), internal_files=Files(str(tmp_path))),
    ]


@contextmanager
def redirecting(routes: list[Route], *headers: bytes, status: bytes = b"200 OK") -> Iterator[Proxy]:
    """Run a proxy whose backend redirects every request to a.pdf."""
    script = response_script(response(b"", REDIRECT, *headers, status=status))
    with Origin(script) as origin, Proxy([origin], routes=routes) as proxy:
        yield proxy


@pytest.mark.parametrize(
    ("name", "sent", "expected"),
    [
        ("a.pdf", "text/html", "application/pdf"),
        ("a.png", "Text/HTML;charset=UTF-8", "image/png"),
        ("a.png", "text/html-fragment", "text/html-fragment"),
        ("a.html", "text/html; charset=big5", "text/html; charset=big5"),
        ("a1b2", "text/html; charset=big5", "text/html; charset=big5"),
        ("release-1.2", "text/html", "text/html"),
        ("mail.eml", "text/html", "application/octet-stream"),
        ("a.док", "text/html", "application/octet-stream"),
        ("part.1.3DS", "text/html", "application/octet-stream"),
        ("mail.eml", "message/rfc822", "message/rfc822"),
    ],
)
def test_html_gives_way_to_the_extension_of_a_file(
    routes: list[Route], tmp_path: Path, name: str, sent: str, expected: str
) -> None:
    (tmp_path / name).write_bytes(b"<script>")
    lines = f"X-Accel-Redirect: /protected/{name}".encode(), f"content-type: {sent}".encode()
    with Origin(response_script(response(b"", *lines))) as origin, Proxy([origin], routes=routes) as proxy:
        assert ask(proxy, "/")[1]["content-type"] == expected


def test_backend_headers_are_kept_except_those_about_its_own_body(routes: list[Route]) -> None:
    preserved = {
        "content-disposition": "attachment; filename=a.pdf",
        "content-type": "application/x-report",
        "cache-control": "no-store",
        "set-cookie": "a=b",
        "content-security-policy": "sandbox",
    }
    dropped = (b'ETag: "empty"', b"Content-Encoding: gzip", b"X-Accel-Buffering: no")
    with redirecting(routes, *(f"{k}: {v}".encode() for k, v in preserved.items()), *dropped) as proxy:
        status, fields, body = ask(proxy, "/")
    assert (status, body == CONTENT) == (200, True)
    assert preserved.items() <= fields.items()
    assert fields["etag"] != '"empty"'
    assert not {"content-encoding", "x-accel-buffering", "x-accel-redirect"} & fields.keys()


def test_download_is_private_and_has_the_type_of_the_file_by_default(routes: list[Route]) -> None:
    with redirecting(routes, b"Content-Type: ") as proxy:
        fields = ask(proxy, "/")[1]
    assert (fields["content-type"], fields["cache-control"]) == ("application/pdf", "private")


def test_ranges_and_preconditions_apply_to_the_file(routes: list[Route]) -> None:
    with redirecting(routes, b"Content-Disposition: attachment") as proxy:
        status, fields, body = ask(proxy, "/", "HEAD")
        assert (status, fields["content-length"], body) == (200, str(len(CONTENT)), b"")
        tag = fields["etag"]
        status, fields, body = ask(proxy, "/", Range="bytes=10-19", If_Range=tag)
        assert (status, body, fields["content-disposition"]) == (206, CONTENT[10:20], "attachment")
        assert ask(proxy, "/", If_None_Match=tag)[::2] == (304, b"")
        assert ask(proxy, "/", Range="bytes=999999-")[0] == 416
        assert ask(proxy, "/", "POST", If_Match='"other"', Content_Length="0")[::2] == (200, CONTENT)


@pytest.mark.parametrize(
    ("sent", "status"), [(b"302 Found", 200), (b"204 None", 200), (b"410 Gone", 410), (b"600 Invalid", 500)]
)
def test_only_an_error_status_is_kept(routes: list[Route], sent: bytes, status: int) -> None:
    with redirecting(routes, status=sent) as proxy:
        assert ask(proxy, "/")[::2] == (status, CONTENT)


def test_precompressed_copy_is_used(routes: list[Route], tmp_path: Path) -> None:
    (tmp_path / "a.pdf.gz").write_bytes(gzip.compress(CONTENT))
    with redirecting(routes) as proxy:
        _, fields, body = ask(proxy, "/", Accept_Encoding="gzip")
    assert (fields["content-encoding"], gzip.decompress(body) == CONTENT) == ("gzip", True)


@pytest.mark.parametrize(
    ("rest", "connections"),
    [
        (b"Content-Length: 0\r\n\r\n", 1),
        (b"Content-Length: 4\r\n\r\nbody", 1),
        (b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 1),
        (b"Content-Length: 300000\r\n\r\n", 3),  # The backend announces the file's length.
        (b"Transfer-Encoding: chunked\r\n\r\n", 3),
        (b"\r\n", 3),
    ],
)
@pytest.mark.parametrize("plugins", [{}, {"one": WATCHING}], ids=["plain", "async plugin"])
def test_backend_body_is_discarded(
    routes: list[Route], rest: bytes, connections: int, plugins: dict[str, str]
) -> None:
    script = response_script(b"HTTP/1.1 200 OK\r\n%b\r\n%b" % (REDIRECT, rest))
    with Origin(script) as origin, Proxy([origin], routes=routes) as proxy, proxy.connect_slowly() as sock:
        install(proxy, plugins)
        for _ in range(3):
            sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nab")
            assert read_response(sock)[1] == CONTENT
        assert len(origin.connections) == connections


@pytest.mark.parametrize("end_stream", [True, False])
def test_http2_works_on_both_sides(routes: list[Route], end_stream: bool) -> None:
    def handle(h2: H2Connection, event: object, _: int) -> None:
        if isinstance(event, RequestReceived):
            headers = [(":status", "200"), ("x-accel-redirect", "/protected/a.pdf")]
            h2.send_headers(event.stream_id, headers, end_stream=end_stream)
            if not end_stream:
                h2.send_data(event.stream_id, b"body", end_stream=True)

    with (
        Origin(h2_script(handle)) as origin,
        Proxy([origin], routes=routes, upstream=Upstream("app", protocol="h2")) as proxy,
        connect(proxy) as client,
    ):
        assert [client.ask(b"/").body == CONTENT for _ in range(2)] == [True, True]


def test_repeated_header_is_refused(routes: list[Route]) -> None:
    with redirecting(routes, REDIRECT) as proxy:
        assert ask(proxy, "/")[0] == 502


def test_trusted_proxy_receives_the_header_unless_the_route_handles_it(routes: list[Route]) -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",))
    passing = Route("passing", path="/passing", upstream="app", cache=RouteCache())
    script = response_script(response(b"", REDIRECT, b"Cache-Control: public, max-age=600"))
    with Origin(script) as origin, Proxy([origin], listener=listener, routes=[*routes, passing]) as proxy:
        proxy.install(replace(proxy._plans, cache_memory=1 << 20))
        for _ in range(2):
            status, fields, _ = ask(proxy, "/passing")
            assert (status, fields["x-accel-redirect"]) == (200, "/protected/a.pdf")
        assert len(origin.requests) == 2
        assert ask(proxy, "/")[2] == CONTENT


@pytest.mark.parametrize("length", [b"0", b"300000"])
def test_background_revalidation_does_not_store_the_file(routes: list[Route], length: bytes) -> None:
    policy = b"Cache-Control: public, max-age=60, stale-while-revalidate=99999"
    redirect = b"HTTP/1.1 200 OK\r\n%b\r\n%b\r\nContent-Length: %b\r\n\r\n" % (policy, REDIRECT, length)
    responses = [response(b"page", policy), redirect, response(b"denied", status=b"403 Forbidden")]

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            connection.send(responses.pop(0))

    routes[0] = replace(routes[0], cache=RouteCache())
    with Origin(script) as origin, Proxy([origin], routes=routes) as proxy:
        proxy.install(replace(proxy._plans, cache_memory=64 << 20))
        assert ask(proxy, "/")[2] == b"page"
        age_cache(proxy, 120)
        assert ask(proxy, "/")[2] == b"page"
        await_background(proxy)
        assert ask(proxy, "/")[::2] == (403, b"denied")


@pytest.mark.parametrize("status", [b"200 OK", b"304 Not Modified"])
def test_range_applies_to_the_file_when_a_cached_page_becomes_a_redirect(
    routes: list[Route], status: bytes
) -> None:
    policy = (b"Cache-Control: public, max-age=60", b'ETag: "a"')
    redirect = response(b"", REDIRECT, *policy, status=status)
    responses = [response(b"page", *policy), redirect, response(b"denied", status=b"403 Forbidden")]

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            connection.send(responses.pop(0))

    routes[0] = replace(routes[0], cache=RouteCache())
    with Origin(script) as origin, Proxy([origin], routes=routes) as proxy:
        proxy.install(replace(proxy._plans, cache_memory=64 << 20))
        assert ask(proxy, "/")[2] == b"page"
        age_cache(proxy, 120)
        assert ask(proxy, "/", Range="bytes=10-19")[::2] == (206, CONTENT[10:20])
        assert ask(proxy, "/")[::2] == (403, b"denied")


PIECES = [
    *rb"/ / / . .. % %2 %25 2e 2F %2e %00 %0a %20 ; \ ? # @ %C0%AE a.pdf staff outside link".split(),
    *(b" ", b"\t", b"\xff"),
]
VALUES = st.builds(
    lambda start, pieces: start + b"".join(pieces),
    st.sampled_from([b"/protected/", b"%2Fprotected%2F", b"/protected/staff", b""]),
    st.lists(
        st.sampled_from(PIECES)
        | st.sampled_from(PIECES).map(lambda each: quote_from_bytes(each, "").encode()),
        max_size=6,
    ),
)
BACKEND_STATUSES = st.sampled_from([200, 204, 206, 302, 304, 404, 412, 416, 499]) | st.integers(200, 999)
CONDITIONS = st.sampled_from([{}, {"Range": "bytes=1-2"}, {"Range": "bytes=99-"}, {"If_None_Match": "*"}])


def test_no_response_causes_an_internal_error_or_reaches_a_protected_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    root = tmp_path / "root"
    (root / "staff").mkdir(parents=True)
    (root / "a.pdf").write_text("public")
    for name in ("outside", "root/staff/a.pdf", "root/.a.pdf"):
        (tmp_path / name).write_text("secret")
    (root / "link").symlink_to(tmp_path)
    routes = [
        Route("app", upstream="app", x_accel_redirect=("files",)),
        Route("files", path="/protected/", respond=Respond(404), internal_files=Files(str(root))),
        Route("staff", path="/protected/staff/", respond=Respond(403)),
    ]
    responses: list[bytes] = []

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None:
            connection.send(responses[-1])

    @settings(max_examples=300)
    @given(VALUES.filter(bytes.strip) | st.just(b"/protected/a.pdf"), BACKEND_STATUSES, CONDITIONS)
    def check(value: bytes, sent: int, conditions: dict[str, str]) -> None:
        responses.append(response(b"", b"X-Accel-Redirect: " + value, status=b"%d Any" % sent))

        status, _, body = ask(proxy, "/", **conditions)

        assert status in (200, 206, 304, 404, 416, 500, 502, sent)
        assert body not in (b"secret", b"ec")
        assert not proxy.errors
        assert not [each.getMessage() for each in caplog.records if each.exc_info]

    with Origin(script) as origin, Proxy([origin], routes=routes) as proxy:
        check()
