"""Responses that clients receive from backends, plugins and traffic splits."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest
from h2.connection import H2Connection
from h2.events import RequestReceived

from harness.wire.plugin import install, proxy_with_hooks
from harness.wire.proxy import DEADLINE_S, Origin, Proxy, read_response, response, response_script
from http2.harness import connect, h2_script
from lb.model import Endpoint, Listener, Route, Upstream, UpstreamTimeouts

ADDED_HEADERS = {b"alt-svc": b'h3=":8443"; ma=2592000', b"x-a": b"1"}
SETS = """
def on_response(self, req, res):
    res.headers.set("Alt-Svc", "ours")
"""
GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"


def speak(h2: H2Connection, event: RequestReceived, number: int) -> None:
    fields = [(b":status", b"200"), *ADDED_HEADERS.items()]
    h2.send_headers(event.stream_id, fields, end_stream=True)


def fields_by(client: int, proxy: Proxy) -> dict[bytes, bytes]:
    """Request a page and return the response headers, with lower-case names."""
    if client == 2:
        with connect(proxy) as http2:
            return http2.ask().fields
    with proxy.connect() as sock:
        sock.sendall(GET)
        lines = read_response(sock)[0].split(b"\r\n")[1:]
        return {name.lower(): value for name, _, value in (each.partition(b": ") for each in lines)}


@pytest.mark.parametrize(("client", "backend"), [(1, 1), (1, 2), (2, 1), (2, 2)])
def test_backend_alt_svc_is_removed_but_a_plugin_can_set_it(client: int, backend: int) -> None:
    upstream, lines = Upstream("app"), [b"%b: %b" % field for field in ADDED_HEADERS.items()]
    script = response_script(response(b"ok", *lines))
    if backend == 2:
        upstream = replace(upstream, protocol="h2", timeouts=UpstreamTimeouts(connect=30.0))
        script = h2_script(speak)
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        fields = fields_by(client, proxy)
        assert (fields.get(b"alt-svc"), fields[b"x-a"]) == (None, b"1")
        install(proxy, {"one": SETS})
        assert fields_by(client, proxy)[b"alt-svc"] == b"ours"


def test_plugin_reply_has_one_date_and_preserves_non_ascii_bytes() -> None:
    """A UTF-8 value is decoded as latin-1 and must be encoded back to the same bytes."""
    hooks = """
    def on_request(self, req):
        named = {"Date": "Thu, 01 Jan 2026 00:00:00 GMT", "X-Name": req.headers.get("x-name")}
        return reply(200, named)
    def on_response(self, req, res):
        res.headers.set("X-Again", res.headers.get("x-name"))
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        name = "größe €".encode()
        head = proxy.talk(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\nX-Name: " + name + b"\r\n\r\n"))
    assert head.count(b"Date: ") == 1
    assert b"\r\nX-Name: " + name + b"\r\n" in head
    assert b"\r\nX-Again: " + name + b"\r\n" in head


def test_watching_a_body_preserves_content_length() -> None:
    hooks = """
    def start(self): self.read = b""
    def chunk(self, data): self.read += data
    def end(self): pass
    def on_response(self, req, res): res.watch_body(self)
    """
    with (
        Origin(response_script(response(b"x" * 5000))) as origin,
        proxy_with_hooks([origin], {"one": hooks}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        head, body = read_response(sock)
        assert b"\r\nContent-Length: 5000\r\n" in head
        assert body == b"x" * 5000


@pytest.mark.parametrize("waits", ["", "async "])
@pytest.mark.parametrize(
    "raw_bytes", [b"HTTP/1.1 304 Not Modified\r\nContent-Length: 0\r\n\r\n", response(b"short")]
)
def test_replacing_a_response_keeps_the_backend_connection(raw_bytes: bytes, waits: str) -> None:
    hooks = f"""
    {waits}def on_response(self, req, res):
        return reply(410) if res.backend else None
    """
    with (
        Origin(response_script(raw_bytes)) as origin,
        proxy_with_hooks([origin], {"one": hooks}) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(3):
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 410 ")
        assert len(origin.connections) == 1


@pytest.mark.parametrize("cookie", ["a=1", "uid=", 'uid=""'])
def test_clients_without_the_split_cookie_are_split_by_address(cookie: str) -> None:
    """Without the cookie, the split behaves as with `client_ip`."""
    split = Route("all", split=(("app", 0.5), ("none", 0.5)), split_by="cookie:uid")
    listener = Listener("web", ("127.0.0.1:0",))
    with (
        Origin(response_script(response())) as origin,
        Proxy([Endpoint("a", origin.address)], listener=listener, routes=[split]) as proxy,
    ):
        statuses = []
        for number in range(1, 41):
            ours = (f"127.0.1.{number}", 0)
            where = ("127.0.0.1", proxy.port)
            with socket.create_connection(where, DEADLINE_S, source_address=ours) as sock:
                sock.sendall(GET[:-2] + f"Cookie: {cookie}\r\n\r\n".encode())
                statuses.append(read_response(sock)[0][9:12])
    assert 8 <= statuses.count(b"200") <= 32


def test_unix_socket_clients_are_spread_across_backends(tmp_path: Path) -> None:
    """They have no address, so hashing it would send them all to one upstream and backend."""
    split, file = Route("all", split=(("app", 0.5), ("none", 0.5))), f"{tmp_path}/web"
    with (
        Origin(response_script(response(b"a"))) as one,
        Origin(response_script(response(b"b"))) as other,
        Proxy([one, other], upstream=Upstream("app", balance="hash"), routes=[split]) as proxy,
        socket.socket(socket.AF_UNIX) as listening,
    ):
        listening.bind(file)
        listener = replace(proxy.listener, addresses=(*proxy.listener.addresses, f"unix:{file}"))
        proxy.install(replace(proxy._plans, listeners=(listener,)))
        proxy.call(lambda: proxy.listeners.open(f"unix:{file}", 0, listening.dup()))
        responses = []
        for _ in range(40):
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(DEADLINE_S)
                sock.connect(file)
                sock.sendall(GET)
                head, body = read_response(sock)[:2]
                responses.append(body if head[9:12] == b"200" else b"")
    assert all(5 <= responses.count(each) <= 30 for each in (b"", b"a", b"b")), responses
