"""Stand-ins for single sign-on: a small server, an OpenID provider, and a client that keeps cookies."""

import base64
import http.client
import json
import socketserver
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

from harness.daemons.daemon import WAIT_TIMEOUT_S, HttpResponse

REDIRECTS_MAX = 10


class Call(NamedTuple):
    """A request that a stand-in has received."""

    target: str
    headers: Message
    body: bytes


Answer = tuple[int, list[tuple[str, str]], bytes]


@contextmanager
def stand_in(
    answer: Callable[[Call], Answer], socket_path: str = "", tls: ssl.SSLContext | None = None
) -> Iterator[str]:
    """Serve on a free port or on a Unix socket, and yield the address as `backends` takes it."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, headers, body = answer(Call(self.path, self.headers, body))
            self.send_response_only(status)
            for name, value in (*headers, ("Content-Length", str(len(body)))):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET  # noqa: N815

        def handle(self) -> None:
            with suppress(ConnectionError):  # `answer` may raise one to close the connection.
                super().handle()

    server: socketserver.ThreadingUnixStreamServer | socketserver.ThreadingTCPServer
    if socket_path:
        server, address = socketserver.ThreadingUnixStreamServer(socket_path, Handler), f"unix:{socket_path}"
    else:
        server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
        address = f"127.0.0.1:{server.server_address[1]}"
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield address
    finally:
        server.shutdown()
        server.server_close()
        thread.join(WAIT_TIMEOUT_S)


def echo_headers(call: Call) -> Answer:
    """Respond with the request's headers as JSON. The response may be cached."""
    seen = {name.lower(): value for name, value in call.headers.items()}
    return 200, [("Cache-Control", "max-age=600")], json.dumps(seen).encode()


class Provider:
    """An OpenID provider that logs every browser in immediately, as a user with `claims`."""

    def __init__(self) -> None:
        self.url = ""
        self.claims: dict[str, Any] = {}
        self.claims_by_nonce: dict[str, dict[str, Any]] = {}  # For concurrent logins of different users.
        self.logins = 0

    def answer(self, call: Call) -> Answer:
        path, _, query = call.target.partition("?")
        if path == "/authorize":
            asked = dict(parse_qsl(query))
            back = urlencode({"code": f"{asked['client_id']} {asked['nonce']}", "state": asked["state"]})
            return 302, [("Location", f"{asked['redirect_uri']}?{back}")], b""
        if path == "/token":
            self.logins += 1
            client, nonce = dict(parse_qsl(call.body.decode()))["code"].split()
            token = {"iss": self.url, "aud": client, "sub": "u1", "exp": time.time() + 600, "nonce": nonce}
            token |= self.claims_by_nonce.pop(nonce, self.claims)
            payload = base64.urlsafe_b64encode(json.dumps(token).encode()).decode().rstrip("=")
            return 200, [], json.dumps({"id_token": f"e30.{payload}.x"}).encode()
        endpoints = {"authorization_endpoint": f"{self.url}/authorize", "token_endpoint": f"{self.url}/token"}
        return 200, [], json.dumps({"issuer": self.url, **endpoints}).encode()


@contextmanager
def running_provider() -> Iterator[Provider]:
    provider = Provider()
    with stand_in(provider.answer) as address:
        provider.url = f"http://{address}"
        yield provider


class Browser:
    """A client at the address `source` with one cookie jar. A URL without a port leads to `port`."""

    def __init__(self, port: int, source: str = "127.0.0.1") -> None:
        self.port = port
        self.source = source
        self.cookies: dict[str, str] = {}

    def get(self, url: str, headers: Mapping[str, str] | None = None) -> HttpResponse:
        """Request a page, without following a redirect."""
        parts = urlsplit(url)
        sent = {"Host": parts.netloc or "wiki.example.com", "Accept": "text/html", **(headers or {})}
        if self.cookies:
            sent["Cookie"] = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        port = parts.port or self.port
        with closing(http.client.HTTPConnection("127.0.0.1", port, WAIT_TIMEOUT_S, (self.source, 0))) as link:
            link.request("GET", f"{parts.path}?{parts.query}".removesuffix("?"), headers=sent)
            response = HttpResponse(link.getresponse())
        for line in response.headers.get_all("Set-Cookie", []):
            assert len(line) <= 4096, "a browser would drop this cookie"
            name, _, value = line.partition(";")[0].partition("=")
            self.cookies[name] = value
            if not value:
                del self.cookies[name]
        return response

    def open(self, url: str) -> HttpResponse:
        """Request a page, and follow redirects."""
        for _ in range(REDIRECTS_MAX):
            response = self.get(url)
            if response.status != 302:
                return response
            url = response.headers["Location"]
        raise AssertionError("the redirects do not end")
