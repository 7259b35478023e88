"""A scripted admin API, for responses that a real one rarely returns."""

import contextlib
import json
import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

WAIT_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class ReceivedRequest:
    """A received request."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    plain: Any


@dataclass(frozen=True)
class Page:
    """A file of the dashboard."""

    content_type: str
    body: bytes


@dataclass
class FakeAdmin:
    """Responds by method and path. The last of several scripted responses repeats."""

    address: str = ""
    headers: dict[str, str] = field(default_factory=dict)  # Sent with every response.
    asked: list[ReceivedRequest] = field(default_factory=list)
    answers: dict[tuple[str, str], list[tuple[int, Any]]] = field(default_factory=dict)

    def respond(self, words: str, *plain: Any, status: int = 200) -> None:
        """
        Script the responses for `words`, such as `GET /v1/cluster`.

        A string is sent as a finite event stream, a `Page` unchanged, and anything else as JSON.
        """
        method, path = words.split()
        self.answers[method, path] = [(status, each) for each in plain]

    def refuses(self, words: str, status: int, code: str, detail: str, **more: Any) -> None:
        """Script a problem response for a request."""
        problem = {"code": code, "status": status, "detail": detail, "hint": "", **more}
        self.respond(words, problem, status=status)

    def answer(self, asked: ReceivedRequest) -> tuple[int, Any]:
        """Record the request, and return its response."""
        self.asked.append(asked)
        left = self.answers.get((asked.method, asked.path))
        if not left:
            return 404, {"code": "not-found", "detail": f"there is no {asked.path}"}
        return left.pop(0) if len(left) > 1 else left[0]

    def last(self, method: str) -> ReceivedRequest:
        """Return the newest request with this method."""
        return [each for each in self.asked if each.method == method][-1]


class _Server(ThreadingHTTPServer):
    """A server that ignores client disconnects."""

    def handle_error(self, *_: object) -> None:
        """Suppress error output."""


class _Handler(BaseHTTPRequestHandler):
    """Passes requests to the script, and sends its responses."""

    fake: FakeAdmin

    def log_message(self, *_: object) -> None:
        """Suppress logging; tests inspect `asked` instead."""

    def _serve(self) -> None:
        parts = urlsplit(self.path)
        raw = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        query = {name: values[-1] for name, values in parse_qs(parts.query).items()}
        request = ReceivedRequest(
            self.command, parts.path, query, dict(self.headers), json.loads(raw) if raw else None
        )
        status, plain = self.fake.answer(request)
        body, content_type = _encoded(plain)
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        for name, value in self.fake.headers.items():
            self.send_header(name, value)
        if not isinstance(plain, str):
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = _serve  # noqa: N815


def _encoded(plain: Any) -> tuple[bytes, str]:
    match plain:
        case Page():
            return plain.body, plain.content_type
        case str():
            return plain.encode(), "text/event-stream"
        case _:
            return json.dumps(plain).encode(), "application/json"


@contextlib.contextmanager
def fake_admin(tls: ssl.SSLContext | None = None, kind: type[FakeAdmin] = FakeAdmin) -> Iterator[FakeAdmin]:
    """Run a fake admin API for the duration of a test."""
    fake = kind()
    handler = type("Handler", (_Handler,), {"fake": fake})
    with _Server(("127.0.0.1", 0), handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        fake.address = f"127.0.0.1:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield fake
        finally:
            server.shutdown()
            thread.join(WAIT_TIMEOUT_S)
