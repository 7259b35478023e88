"""
Check whether any spelling of a path can bypass a route that denies `/admin`.

Accord applies the rule in front of aiohttp, Python's file server and Flask.
Each backend reports whether it treated the path as being under /admin.
"""

import asyncio
import re
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final

import pytest
from aiohttp import web

from harness.daemons.daemon import free_ports
from harness.needs import program
from harness.wire.proxy import DEADLINE_S, Origin, Proxy, response, response_script
from harness.wire.reference_proxies import running
from lb.model import Endpoint, Listener, Respond, Route

ROUTE: Final = Route("admin", path="/admin", respond=Respond(403, body="nobody's"))
LISTENER: Final = Listener("web", ("127.0.0.1:0",), upstream="app")

PATHS: Final = (
    "/admin", "/admin/", "/admin/x", "/admin?x", "/administrator", "/ADMIN/x", "/other",
    "//admin/x", "/admin//x", "///admin", "/./admin/x", "/a/../admin/x", "/a/./../admin/x",
    "/a/b/../../admin/x", "/admin/../other", "/admin/./x", "/admin/.", "/admin/..", "/../admin/x",
    "/%61dmin/x", "/%61%64%6d%69%6e/x", "/%2561dmin/x", "/admin%2Fx", "/admin%2fx", "/%2Fadmin/x",
    "/a/%2e%2e/admin/x", "/a/.%2e/admin/x", "/%2e/admin/x", "/a%2F..%2Fadmin/x", "/a/..%2Fadmin/x",
    "/a/..%5Cadmin/x", "/admin\\x", "/\\admin/x", "/a\\..\\admin/x", "/admin%5Cx", "/admin;a=b/x",
    "/admin;/x", "/;/admin/x", "/a/..;/admin/x", "/admin%3Bx", "/admin%00/x", "/admin%20/x",
    "/admin./x", "/admin%09/x", "/admin%3Fx", "/admin%23x", "/admin#x", "/admin%", "/admin/%zz",
    "/admin%C0%AFx", "/a//../admin/x", "/admin~/x", "/admin/x?y=/../z",
)  # fmt: skip

FRAMEWORKS: Final = ("aiohttp", "http.server", pytest.param("flask", marks=pytest.mark.needs("flask")))
FLASK_APP: Final = """
from flask import Flask

app = Flask("paths")
app.add_url_rule("/admin", "a", lambda: "admin")
app.add_url_rule("/admin/", "b", lambda: "admin")
app.add_url_rule("/admin/<path:tail>", "c", lambda tail: "admin")
app.add_url_rule("/", "d", lambda: "other")
app.add_url_rule("/<path:tail>", "e", lambda tail: "other")
"""
# Rejected because some backends decode them; see
# docs/design/decisions/0013-ambiguous-paths-are-rejected.md.
SLASHES: Final = ("/admin%2Fx", "/admin%2fx", "/%2Fadmin/x")
AMBIGUOUS: Final = (
    "/admin%2Fx", "/admin%2fx", "/%2Fadmin/x", "/a%2F..%2Fadmin/x", "/a/..%2Fadmin/x",
    "/a/..%5Cadmin/x", "/a\\..\\admin/x", "/a/..;/admin/x", "/%2561dmin/x", "/admin\\x", "/\\admin/x",
    "/admin%5Cx", "/admin%3Bx", "/admin%20/x", "/admin./x", "/admin%09/x", "/admin%C0%AFx",
    "/admin%3Fx", "/admin%23x", "/admin#x", "/a//../admin/x",
)  # fmt: skip
WITH_PARAMETERS: Final = ("/admin;a=b/x", "/admin;/x", "/;/admin/x")
# A backend that does not resolve dot segments would serve these from /admin.
NORMALISED: Final = {"/admin/../other": "/other", "/admin/..": "/"}


@contextmanager
def aiohttp_server() -> Iterator[int]:
    """Run an aiohttp application with /admin routes and a catch-all route."""

    async def admin(request: web.Request) -> web.Response:
        return web.Response(text="admin")

    async def other(request: web.Request) -> web.Response:
        return web.Response(text="other")

    app = web.Application()
    app.router.add_route("*", "/admin", admin)
    app.router.add_route("*", "/admin/{tail:.*}", admin)
    app.router.add_route("*", "/{tail:.*}", other)
    loop = asyncio.new_event_loop()
    runner = web.AppRunner(app)
    loop.run_until_complete(runner.setup())
    site = web.TCPSite(runner, "127.0.0.1", 0)
    loop.run_until_complete(site.start())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield runner.addresses[0][1]
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(DEADLINE_S)
        loop.run_until_complete(runner.cleanup())
        loop.close()


class Files(SimpleHTTPRequestHandler):
    """Reports whether the standard library maps the path to a file under /admin."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        inside = Path(self.translate_path(self.path)).relative_to(self.directory).parts
        body = b"admin" if inside[:1] == ("admin",) else b"other"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002  # As inherited.
        """Disable logging."""


@contextmanager
def threaded(server: Any) -> Iterator[int]:
    """Run a `socketserver`-style server in a thread."""
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield int(server.server_address[1])
    finally:
        server.shutdown()
        thread.join(DEADLINE_S)
        server.server_close()


@contextmanager
def flask_server() -> Iterator[int]:
    """Run the equivalent Flask application in its own process, because Flask is in another environment."""
    [port] = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "app.py").write_text(FLASK_APP)
        with running([program("flask"), "run", "--port", str(port)], port, Path(directory)):
            yield port


@contextmanager
def backend(name: str) -> Iterator[int]:
    if name == "aiohttp":
        with aiohttp_server() as port:
            yield port
    elif name == "http.server":
        with threaded(ThreadingHTTPServer(("127.0.0.1", 0), Files)) as port:
            yield port
    else:
        with flask_server() as port:
            yield port


def asked(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n".encode("latin-1")


def result(reply: bytes) -> str:
    """Return the redirect target, the backend's reading of the path, or the status."""
    head, _, body = reply.partition(b"\r\n\r\n")
    status = head[9:12].decode()
    if status in ("301", "302", "308"):
        where = re.search(rb"(?i)\r\nlocation: ([^\r]*)", head)
        return f"sent to {where[1].decode() if where else ''}"
    return body.decode() if body in (b"admin", b"other") else status


def got_through(name: str) -> tuple[str, ...]:
    """Return the paths that bypass the route and that the framework treats as /admin."""
    with backend(name) as port:
        endpoint = Endpoint("framework", f"127.0.0.1:{port}")
        with Proxy([endpoint], listener=LISTENER, routes=[ROUTE]) as proxy:
            through = {path: result(proxy.talk(asked(path))) for path in PATHS}
    assert through["/other"] == "other"
    assert through["/admin/x"] == "403"
    return tuple(path for path, what in through.items() if what == "admin")


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_no_path_bypasses_a_route(name: str) -> None:
    assert got_through(name) == ()


def test_encoded_slash_is_forwarded_if_it_cannot_affect_routing() -> None:
    with (
        Origin(response_script(response(b"passed on"))) as origin,
        Proxy([origin], listener=LISTENER, routes=[ROUTE]) as proxy,
    ):
        assert [outcome_of(proxy.talk(asked(path))) for path in SLASHES] == ["400"] * 3
        for path in ("/files/a%2Fb", "/a%2fadmin", "/other?to=/admin%2Fx"):
            assert outcome_of(proxy.talk(asked(path))) == "passed on"
            assert origin.requests[-1].startswith(b"GET " + path.encode() + b" ")


def test_accepted_paths_are_forwarded_unchanged_unless_they_pass_through_the_route() -> None:
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=[ROUTE]) as proxy,
    ):
        for path in PATHS:
            before = len(origin.requests)
            reply = proxy.talk(asked(path))
            if reply.startswith(b"HTTP/1.1 200 "):
                line = origin.requests[-1].partition(b"\r\n")[0]
                assert line == f"GET {NORMALISED.get(path, path)} HTTP/1.1".encode()
            else:
                assert len(origin.requests) == before


def test_ambiguous_paths_are_rejected_and_parameters_are_ignored() -> None:
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=[ROUTE]) as proxy,
    ):
        seen = {path: outcome_of(proxy.talk(asked(path))) for path in AMBIGUOUS + WITH_PARAMETERS}

    assert seen == dict.fromkeys(AMBIGUOUS, "400") | dict.fromkeys(WITH_PARAMETERS, "403 by the rule")


def outcome_of(reply: bytes) -> str:
    status = reply[9:12].decode()
    return {"200": "passed on", "403": "403 by the rule"}.get(status, status)
