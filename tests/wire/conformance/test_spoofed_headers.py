"""
Identity headers from untrusted clients never reach a backend.

This covers HTTP/1.1 and HTTP/2 on both sides, headers and trailers, and look-alike spellings.
"""

import random
import re
import socket
from dataclasses import replace
from typing import Final

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, RequestReceived, StreamEnded, TrailersReceived

from harness.wire.plugin import install
from harness.wire.proxy import Connection, Origin, Proxy, read_response, response, response_script
from http2.harness import connect, send_ok
from lb.http.header_policy import IDENTITY_HEADERS, IDENTITY_PREFIXES
from lb.http.headers import HeaderNames
from lb.http.message import RequestFields, name_hash_bits
from lb.http1 import fast_parser
from lb.model import Listener, Route, Upstream, UpstreamTimeouts

FAMILIAR: Final = (
    "X-Forwarded-User", "X-Forwarded-Groups", "X-Forwarded-Prefix", "X-Forwarded-Client-Cert",
    "X-Forwarded-Tls-Client-Cert-Info", "X-Forwarded-Port", "Forwarded", "X-Real-IP",
    "X-Client-Cert-Subject",
    "Remote-User", "Remote-Groups", "X-Remote-User", "X-Remote-Extra-Scope",
    "X-Forwarded", "Forwarded-For", "Script-Name", "X-Host", "X-Middleware-Subrequest",
    "X-Auth-Request-Email", "X-SSL-Client-Verify", "X-WEBAUTH-USER", "X-Request-ID",
)  # fmt: skip
STRANGE: Final = [
    *FAMILIAR,
    *(f"{each.decode()}z" for each in IDENTITY_PREFIXES),
    *map(bytes.decode, IDENTITY_HEADERS),
]
SPELLINGS: Final = [
    spelt
    for name in STRANGE
    for spelt in (name, name.lower(), name.replace("-", "_"), name.replace("-", ".", 1))
]
# Headers of legitimate clients, such as tokens and signed object store metadata.
HONEST: Final = (
    "x-requested-with", "x-auth-token", "x-user-id", "x-auth-user", "x-client-data", "x-api-key",
    "x-amz-meta-my_key", "x-odd.name", "x-remotely", "x-csrf-token",
)  # fmt: skip
LISTENER: Final = Listener("web", ("127.0.0.1:0",), upstream="app")


def reading(seen: list[tuple[bytes, bytes]]) -> Origin:
    """Return an HTTP/2 backend that records all headers and trailers."""

    def script(connection: Connection, number: int) -> None:
        asked: RequestReceived | None = None
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while data := connection.sock.recv(65536):
            for event in h2.receive_data(data):
                if isinstance(event, RequestReceived):
                    asked = event
                if isinstance(event, RequestReceived | TrailersReceived):
                    seen.extend(event.headers or ())
                elif isinstance(event, DataReceived):
                    h2.acknowledge_received_data(event.flow_controlled_length or 0, event.stream_id or 0)
                elif isinstance(event, StreamEnded) and asked is not None:
                    send_ok(h2, asked)
            connection.send(h2.data_to_send())

    return Origin(script)


def with_trailers(connection: Connection, number: int) -> None:
    """Respond to chunked requests that have trailers, and record them."""
    while (head := connection._until(b"\r\n\r\n")) is not None:
        body, trailers = connection._until(b"\r\n0\r\n"), connection._until(b"\r\n\r\n")
        connection._requests.append(head + (body or b"") + (trailers or b""))
        connection.send(response())


def arrived(names: list[str], *, client: int, backend: int, listener: Listener = LISTENER) -> str:
    """Send the names as headers and trailers; return what the backend got, in lower case."""
    seen: list[tuple[bytes, bytes]] = []
    upstream = Upstream("app")
    if backend == 2:
        upstream = replace(upstream, protocol="h2", timeouts=UpstreamTimeouts(connect=30.0))
    origin = reading(seen) if backend == 2 else Origin(with_trailers)
    with origin, Proxy([origin], upstream=upstream, listener=listener) as proxy:
        for first in range(0, len(names), 50):
            some = names[first : first + 50]
            if client == 2:
                fields = [(name.lower().encode(), b"made-up") for name in some]
                with connect(proxy) as http2:
                    announced = (b"trailer", b"x-trailed")
                    stream = http2.send(b"/", announced, *fields, method=b"POST", end=False)
                    http2.send_body(stream, b"abc", end=False)
                    http2.h2.send_headers(stream, [*fields, (b"x-trailed", b"1")], end_stream=True)
                    http2.flush()
                    assert http2.wait(stream).status == 200
            else:
                lines = "".join(f"{name}: made-up\r\n" for name in some)
                raw = (
                    "POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nTrailer: x-trailed\r\n"
                    f"Transfer-Encoding: chunked\r\n{lines}\r\n"
                    f"3\r\nabc\r\n0\r\n{lines}X-Trailed: 1\r\n\r\n"
                )
                assert proxy.talk(raw.encode()).startswith(b"HTTP/1.1 200")
        got = b"\r\n".join(b"%b: %b" % field for field in seen) or b"".join(origin.requests)
    return got.decode("latin-1").lower()


SIDES: Final = pytest.mark.parametrize(("client", "backend"), [(1, 1), (1, 2), (2, 1), (2, 2)])


@SIDES
def test_identity_headers_from_clients_are_removed(client: int, backend: int) -> None:
    got = arrived(SPELLINGS, client=client, backend=backend)
    assert [line for line in got.splitlines() if "made-up" in line] == []
    assert "x-trailed: 1" in got


@SIDES
def test_legitimate_headers_are_forwarded(client: int, backend: int) -> None:
    got = arrived(list(HONEST), client=client, backend=backend)
    assert [name for name in HONEST if f"{name}: made-up" not in got] == []


@SIDES
def test_identity_headers_from_a_trusted_proxy_are_forwarded(client: int, backend: int) -> None:
    """Only the listed ones pass, and only in the spelling that the proxy overwrites."""
    listed = ("remote-user", "x-forwarded-port", "x-forwarded-prefix", "x-forwarded-user", "x-login")
    listener = replace(LISTENER, trusted_proxies=("127.0.0.1",), trusted_headers=listed)
    names = [*dict.fromkeys([*SPELLINGS, "X-Login", "X.Login", "X_Login"])]
    got = arrived(names, client=client, backend=backend, listener=listener)
    assert {line.partition(":")[0] for line in got.splitlines() if "made-up" in line} == set(listed)


@SIDES
def test_headers_that_a_listener_names_are_removed_from_other_peers(client: int, backend: int) -> None:
    listener = replace(
        LISTENER,
        trusted_proxies=("192.0.2.1",),
        trusted_headers=("remote-user", "x-login"),
        client_ip_header="x-visitor",
        scheme_header="x-secure",
    )
    names = ["Remote-User", "X-Login", "X.Login", "X_Login", "X-Visitor", "X-Secure", "CF-Connecting-IP"]
    assert "made-up" not in arrived(names, client=client, backend=backend, listener=listener)


def test_a_client_that_repeats_a_trusted_request_gains_no_trust(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fast parser reuses the headers of another connection's first request."""
    monkeypatch.setattr(fast_parser, "COMPILED", True)
    listener = replace(LISTENER, trusted_proxies=("127.0.0.1",), trusted_headers=("remote-user",))
    with Origin(response_script(response())) as origin, Proxy([origin], listener=listener) as proxy:
        for line in (b"Remote-User: ann", b"X-Forwarded-For: 203.0.113.5"):
            for source in ("127.0.0.1", "127.0.0.2"):
                with socket.create_connection(("127.0.0.1", proxy.port), 30, (source, 0)) as sock:
                    sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n%b\r\n\r\n" % line)
                    read_response(sock)
                assert (line in origin.requests[-1]) == (source == "127.0.0.1")


KNOWS = """
def start(self): self.private_cookies = ("door",)
def on_request(self, req):
    req.headers.set("X-Door", req.cookie("door") or "")
"""


def test_private_plugin_cookie_is_removed_on_other_routes() -> None:
    ask = "GET {} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nCookie: {}\r\n\r\n"
    routes = [Route("own", path="/own", upstream="app")]
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=routes) as proxy,
    ):
        install(proxy, {"one": KNOWS}, route="own")
        for path in ("/own", "/other"):
            for cookies in ("a=1; door=open; doors=2", "door=open"):
                assert proxy.talk(ask.format(path, cookies).encode()).startswith(b"HTTP/1.1 200")
        header_blocks = [each.lower() for each in origin.requests]
        assert b"x-door: open" in header_blocks[0]
        assert b"cookie: a=1; doors=2\r\n" in header_blocks[2]
        assert b"door" not in header_blocks[3]


TELLS = """
def start(self): self.identity_headers = ("x-who",)
def on_request(self, req):
    if req.path != "/open":
        req.headers.set("X-Who", "eve")
"""


def test_clients_cannot_spoof_a_plugin_identity_header() -> None:
    """This holds even on paths for which the plugin does not set the header."""
    routes = [Route("open", path="/open", upstream="app")]
    ask = (
        "POST {} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nTrailer: x\r\n"
        "Transfer-Encoding: chunked\r\nX-Who: admin\r\nX.Who: admin\r\nX_Who: admin\r\n\r\n"
        "3\r\nabc\r\n0\r\nX-Who: admin\r\nX: 1\r\n\r\n"
    )
    with Origin(with_trailers) as origin, Proxy([origin], listener=LISTENER, routes=routes) as proxy:
        install(proxy, {"one": TELLS})
        for path in ("/", "/open"):
            assert proxy.talk(ask.format(path).encode()).startswith(b"HTTP/1.1 200")
        assert b"admin" not in b"".join(origin.requests)
        assert origin.requests[0].count(b"\r\nX-Who: eve\r\n") == 1


@pytest.mark.parametrize("declared", ["X-Who", "x_who", "x.who"])
def test_identity_header_is_removed_on_every_route_in_every_spelling(declared: str) -> None:
    routes = [Route("own", path="/own", upstream="private")]
    upstream = Upstream("app", underscores_in_headers=True)
    ask = "GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{}: admin\r\n"
    ask += "Authorization: mine\r\nCookie: a=mine\r\n\r\n"
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=routes, upstream=upstream) as proxy,
    ):
        proxy._plans = replace(proxy._plans, upstreams=(*proxy._plans.upstreams, Upstream("private")))
        hooks = TELLS.replace('"x-who",', f'"{declared}", "authorization", "cookie", "x_real_ip", "no name"')
        install(proxy, {"one": hooks}, route="own")
        for name in ("X-Who", "x-wHO", "X_Who", "X.Who", "X~Who"):
            assert proxy.talk(ask.format(name).encode()).startswith(b"HTTP/1.1 200")
            assert b"admin" not in origin.requests[-1]
            assert origin.requests[-1].count(b"mine") == 2


@pytest.mark.parametrize(("name", "found"), [("X-Who", True), ("x-user", True), ("X-Whom", False)])
def test_declared_names_are_found_with_the_mask_of_the_fast_parser(name: str, found: bool) -> None:
    fields = RequestFields(f"\r\n{name}: a\r\n".encode())
    fields.plain, fields.names = True, name_hash_bits(ord(name[0]), ord(name[-1]), len(name))

    assert HeaderNames(["x-user", "x-who"]).occur_in(fields) is found


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_plugin_can_read_an_identity_header_that_no_backend_receives(kind: str) -> None:
    hooks = f"""
    identity_headers = credential_headers = ("x-who",)
    {kind} on_request(self, req):
        if req.headers.get("x-who") != "code":
            return reply(401)
        if req.path == "/replace":
            req.headers.set("X-Who", "eve")
    """
    ask = b"GET %b HTTP/1.1\r\nHost: a\r\nConnection: close\r\nX-Who: code\r\nX.Who: code\r\n\r\n"
    with Origin(response_script(response())) as origin, Proxy([origin], listener=LISTENER) as proxy:
        install(proxy, {"one": hooks})
        for path in (b"/replace", b"/"):
            assert proxy.talk(ask % path).startswith(b"HTTP/1.1 200")
        assert b"X-Who: eve" in origin.requests[0]
        assert b"code" not in b"".join(origin.requests)


@pytest.mark.parametrize("underscores", [False, True])
def test_route_without_plugins_forwards_the_same_with_and_without_its_shortcut(underscores: bool) -> None:
    """The route must remove the header and the cookie of another route's plugins."""
    lines = ["X-Who: admin", "x-who: admin", "X_Who: admin", "X.Who: admin", "X-Why: 1", "X_Why: 1"]
    lines += ["Cookie: door=admin", "Cookie: doors=1", "Content-Type: application/grpc", "Accept: */*"]
    rng = random.Random(1)
    blocks = ["".join(f"{each}\r\n" for each in rng.sample(lines, rng.randrange(4))) for _ in range(60)]
    routes = [Route("own", path="/own", upstream="app")]
    upstream = Upstream("app", underscores_in_headers=underscores)
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=routes, upstream=upstream) as proxy,
    ):
        install(proxy, {"one": KNOWS, "two": TELLS}, route="own")
        chain = proxy.call(lambda: proxy.server.config.route_context("web", None, "app").chain)
        assert chain is not None
        assert chain.only_strips
        for shortcut in (True, False):
            chain.only_strips = shortcut
            for block in blocks:
                request = f"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{block}\r\n"
                assert proxy.talk(request.encode()).startswith(b"HTTP/1.1 200")
    forwarded = [re.sub(rb"(?i)x-request-id: \w+", b"", each) for each in origin.requests]
    assert forwarded[: len(blocks)] == forwarded[len(blocks) :]
    assert b"admin" not in b"".join(forwarded)
