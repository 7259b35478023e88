"""Built-in plugins in a running daemon: in combination, across workers and across reloads."""

import base64
import contextlib
import gzip
import hashlib
import hmac
import http.server
import json
import signal
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from email.message import Message

import bcrypt
import pytest

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, until

pytestmark = pytest.mark.core

PAGE = b"It is all the same to me. " * 200


@dataclass
class ReceivedRequest:
    """A request that a server received."""

    method: str
    path: str
    headers: Message
    body: bytes


@dataclass
class Recorder:
    """A server that records requests and returns configured responses."""

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    asked: list[ReceivedRequest] = field(default_factory=list)
    address: str = ""


class Keeper(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    recorder: Recorder

    def answer(self) -> None:
        length = int(self.headers.get("Content-Length") or 0)
        body = self.rfile.read(length)
        if self.headers.get("Transfer-Encoding"):
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()
        request = ReceivedRequest(self.command, self.path, self.headers, body)
        recorder = self.recorder
        recorder.asked.append(request)
        self.send_response(recorder.status)
        for name, value in recorder.headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(recorder.body)))
        self.end_headers()
        self.wfile.write(recorder.body)

    do_GET = do_POST = do_PUT = answer  # noqa: N815

    def log_message(self, *words: object) -> None:
        pass


@contextlib.contextmanager
def recording(recorder: Recorder) -> Iterator[Recorder]:
    handler = type("Own", (Keeper,), {"recorder": recorder})
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    server.daemon_threads = True
    recorder.address = f"127.0.0.1:{server.server_address[1]}"
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield recorder
    finally:
        server.shutdown()
        server.server_close()
        thread.join(WAIT_TIMEOUT_S)


def with_route(to: str, plugins: str) -> str:
    return (
        '[listener.web]\naddress = "127.0.0.1:{port}"\n'
        f'[upstream.app]\nbackends = ["{to}"]\n'
        f'[route.all]\nupstream = "app"\nplugins = [{plugins}]\n'
    )


def clean(daemon: Daemon) -> None:
    """Check that the log shows no plugin errors or leaked resources."""
    for word in ("Traceback", "Unclosed", "never awaited", "failed in"):
        assert word not in daemon.log(), daemon.log()


def test_all_workers_count_together(daemon: Make, backends: list[Backend]) -> None:
    uses = '[plugins]\nuse = [{ use = "rate_limit", rate = "1/m", burst = 10 }]\n'
    made = daemon(config_of(backends) + uses, workers=2).start()

    responses = [made.ask() for _ in range(40)]  # Each request uses a new connection.

    statuses = [response.status for response in responses]
    assert (statuses.count(200), statuses.count(429)) == (10, 30)
    assert 50 <= int(responses[-1].headers["Retry-After"]) <= 60
    assert responses[-1].headers["RateLimit-Policy"] == '"default";q=10;w=600'
    made.admin("/v1/config/reload", "POST", body={})
    assert made.ask().status == 429, "a reload forgets nothing"


def sent_raw(port: int, raw_bytes: bytes) -> bytes:
    """Send a complete request in one write, over a single-use connection."""
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(raw_bytes)
        got = b""
        while piece := sock.recv(65536):
            got += piece
    return got


def test_a_refused_request_is_not_mirrored(shared: Shared) -> None:
    with (
        recording(Recorder(status=403)) as auth_server,
        recording(Recorder()) as shadow,
        recording(Recorder()) as app,
    ):
        made = shared(f"""
            [listener.web]
            address = "127.0.0.1:{{port}}"
            plugins = {{ use = "mirror", url = "http://{shadow.address}" }}
            [site.shop]
            host = "*"
            tls = false
            backends = "{app.address}"
            deny = "/denied/"
            [site.shop.route.office]
            path = "/office/"
            plugins = {{ use = "ip_filter", allow = "192.0.2.0/24" }}
            [site.shop.route.login]
            path = "/login/"
            plugins = {{ use = "forward_auth", url = "http://{auth_server.address}/" }}
        """)
        for path in ("/denied/", "/office/", "/login/"):
            assert made.ask(path).status == 403
            assert made.ask(path, "POST", body={"a": 1}).status == 403
        auth_server.status = 200
        assert made.ask("/login/get").status == 200
        assert made.ask("/login/post", "POST", body={"a": 1}).status == 200
        until(lambda: len(shadow.asked) >= 2, "the copies of the admitted requests")

        assert {each.path: each.body for each in shadow.asked} == {each.path: each.body for each in app.asked}


def test_forward_auth_mirroring_and_compression_combine(daemon: Make) -> None:
    """The body arrives with the headers, before any of the three plugins has finished."""
    body = bytes(range(256)) * 20
    head = b"POST /x HTTP/1.1\r\nHost: a\r\nConnection: close\r\nAccept-Encoding: gzip\r\n"
    by_length = head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    in_chunks = head + b"Transfer-Encoding: chunked\r\n\r\n" + chunks
    with (
        recording(Recorder(headers={"X-User": "alice"})) as auth_server,
        recording(Recorder()) as shadow,
        recording(Recorder(headers={"Content-Type": "text/plain"}, body=PAGE)) as app,
    ):
        plugins = (
            f'{{ use = "forward_auth", url = "http://{auth_server.address}/verify",'
            ' backend_headers = ["x-user"] },'
            f'{{ use = "mirror", url = "http://{shadow.address}" }},'
            '{ use = "compress", encodings = "gzip" }'
        )
        made = daemon(with_route(app.address, plugins), node='shutdown_delay = "0s"').start()
        for whole in (by_length, in_chunks, by_length, in_chunks):
            response = sent_raw(made.port, whole)
            assert response.startswith(b"HTTP/1.1 200 "), response
            assert b"Content-Encoding: gzip\r\n" in response
        until(lambda: len(shadow.asked) == 4, lambda: f"four copies: {shadow.asked}")

        assert [each.body for each in app.asked] == [body] * 4
        assert [each.body for each in shadow.asked] == [body] * 4
        assert [each.body for each in auth_server.asked] == [b""] * 4
        assert {each.headers["X-User"] for each in app.asked} == {"alice"}
        assert {each.headers["X-Mirrored"] for each in shadow.asked} == {"1"}
        # Small chunks that have all arrived are forwarded with a Content-Length.
        assert [each.headers["Content-Length"] for each in app.asked] == [str(len(body))] * 4
        got = made.ask(fields={"Accept-Encoding": "gzip"})
        assert gzip.decompress(got.body) == PAGE
        auth_server.status, auth_server.body = 403, b"no"
        refused = made.ask("/x", "POST", body={"a": 1})
        assert (refused.status, refused.body) == (403, b"no")

        auth_server.status = 200
        before = made.config
        made.write(with_route(app.address, ""))
        assert made.admin("/v1/config/reload", "POST", body={}).status == 200
        assert made.ask(fields={"Accept-Encoding": "gzip"}).body == PAGE
        made.write(before)
        assert made.admin("/v1/config/reload", "POST", body={}).status == 200
        assert made.ask("/x", "POST", body={"a": 1}).status == 200
        made.send(signal.SIGTERM)
        assert made.wait() == 0
        clean(made)


def part(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def token(secret: str, seconds: float) -> str:
    claims = json.dumps({"sub": "alice", "exp": int(time.time() + seconds)}).encode()
    signed = part(b'{"alg":"HS256","typ":"JWT"}') + b"." + part(claims)
    mac = hmac.digest(secret.encode(), signed, hashlib.sha256)
    return (signed + b"." + part(mac)).decode()


def test_authentication_plugins_control_access(daemon: Make) -> None:
    """One route uses a password and the other a token. Changed files are reread."""
    with recording(Recorder(body=b"in")) as app:
        made = daemon("", workers=1)
        users = made.directory / "users"
        users.write_bytes(b"alice:" + bcrypt.hashpw(b"one", bcrypt.gensalt(4)) + b"\n")
        secret = "s" * 32
        made.write(
            '[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f'[upstream.app]\nbackends = ["{app.address}"]\n'
            '[route.password]\npath = "/password"\nupstream = "app"\n'
            f'plugins = [{{ use = "basic_auth", file = "{users}", user_header = "x-user" }}]\n'
            '[route.token]\npath = "/token"\nupstream = "app"\n'
            f'plugins = [{{ use = "jwt", algorithms = "HS256", secret = "{secret}",'
            ' claims = { sub = "x-user" } }]\n'
        )
        made.start()

        def password(word: str) -> int:
            given = base64.b64encode(f"alice:{word}".encode()).decode()
            return made.ask("/password", fields={"Authorization": f"Basic {given}"}).status

        assert [password("one"), password("one"), password("two")] == [200, 200, 401]
        users.write_bytes(b"alice:" + bcrypt.hashpw(b"two", bcrypt.gensalt(4)) + b"\n")
        until(lambda: password("two") == 200, "the file to be read again")
        assert password("one") == 401

        def bearer(text: str) -> int:
            return made.ask("/token", fields={"Authorization": f"Bearer {text}"}).status

        good = token(secret, 60)
        assert [bearer(good), bearer(good), bearer(good[:-2] + "xx")] == [200, 200, 401]
        assert bearer(token(secret, -60)) == 401
        assert {each.headers["X-User"] for each in app.asked} == {"alice"}
        asked = made.ask("/token")
        assert asked.status == 401
        assert asked.headers["WWW-Authenticate"].startswith("Bearer")
        assert secret not in made.admin("/v1/config").text
        clean(made)
