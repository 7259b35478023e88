"""Accepting connections: the PROXY protocol and per-client connection limits."""

import json
import logging
import socket
import ssl
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    LISTENER,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import PEM_FILES, TLS, trusting_context
from lb.http.header_policy import AUTH_CHECK_HEADER, AUTH_CHECK_VIA
from lb.model import Listener, ListenerLimits, ListenerTimeouts
from lb.net.proxy_protocol import LOCAL, V2_SIGNATURE, ProxyAddresses, encode_proxy_header
from lb.proxy.sockets import deadlines

GET = b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n"
CLOSE = b"GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n"
ENDS = ProxyAddresses(("192.0.2.7", 4711), ("198.51.100.1", 443))
V1, V2 = encode_proxy_header("v1", ENDS), encode_proxy_header("v2", ENDS)
LOOPBACK = ("127.0.0.0/8",)
PROXIED = replace(LISTENER, proxy_protocol=True, trusted_proxies=LOOPBACK)


@pytest.fixture(autouse=True)
def _quick_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


@contextmanager
def serving(listener: Listener, log: str = "off") -> Iterator[tuple[Proxy, Origin]]:
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=listener, log=log, material=PEM_FILES) as proxy,
    ):
        yield proxy, origin
        until(lambda: proxy.clients == 0, "every client gone")


def refused(proxy: Proxy, reason: str) -> float:
    name = "lb_connections_refused_total"
    return proxy.reading.refresh().sum_by(name, "reason").get((reason,), 0)


def limit_met(proxy: Proxy, limit: str) -> float:
    return proxy.reading.refresh().sum_by("lb_limit_rejections_total", "limit").get((limit,), 0)


# --- PROXY protocol -------------------------------------------------------------------------------


@pytest.mark.parametrize("header", [V1, V2])
def test_client_address_comes_from_the_proxy_header(header: bytes, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    with serving(PROXIED, str(log)) as (proxy, origin):
        assert proxy.talk(header + CLOSE).startswith(b"HTTP/1.1 200 ")
        assert b"\r\nX-Forwarded-For: 192.0.2.7\r\n" in origin.requests[0]
    [line] = map(json.loads, log.read_text().splitlines())
    assert line["client"] == "192.0.2.7"


def with_fields(header: bytes, fields: bytes) -> bytes:
    size = len(header) - 16 + len(fields)
    return header[:14] + size.to_bytes(2, "big") + header[16:] + fields


OTHER_PORT = ProxyAddresses(ENDS.source, ("198.51.100.1", 8443))


@pytest.mark.parametrize(
    ("header", "scheme"),
    [
        (V1, "https"),
        (V2, "https"),
        (encode_proxy_header("v1", OTHER_PORT), "http"),
        (encode_proxy_header("v2", OTHER_PORT), "http"),
        (with_fields(encode_proxy_header("v2", OTHER_PORT), b"\x20\x00\x05\x01\x00\x00\x00\x00"), "https"),
    ],
)
def test_scheme_is_https_if_the_front_proxy_terminated_tls(
    header: bytes, scheme: str, tmp_path: Path
) -> None:
    """Regression: applications saw http and redirected browsers to https in a loop."""
    log = tmp_path / "access.log"
    with serving(PROXIED, str(log)) as (proxy, origin):
        proxy.talk(header + CLOSE)
        assert b"\r\nX-Forwarded-Proto: %b\r\n" % scheme.encode() in origin.requests[0]
    [line] = map(json.loads, log.read_text().splitlines())
    assert line["scheme"] == scheme


@pytest.mark.parametrize("header", [b"PROXY UNKNOWN\r\n", LOCAL])
def test_proxy_header_without_an_address_has_an_unknown_client(header: bytes) -> None:
    with serving(PROXIED) as (proxy, origin):
        assert proxy.talk(header + CLOSE).startswith(b"HTTP/1.1 200 ")
        assert b"\r\nX-Forwarded-For: 0.0.0.0, 127.0.0.1\r\n" in origin.requests[0]


@pytest.mark.parametrize("header", [b"PROXY UNKNOWN\r\n", LOCAL])
def test_proxy_header_without_an_address_does_not_make_a_visitor_trusted(
    header: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """A TCP proxy sends such a header for a client without an IP address, and relays all that it sends."""
    forged = b"\r\nX-Forwarded-For: 203.0.113.9\r\nX-Forwarded-Proto: https\r\nRemote-User: mallory\r\n\r\n"
    with serving(replace(PROXIED, trusted_headers=("remote-user",))) as (proxy, origin):
        proxy.talk(header + CLOSE.rstrip() + forged)
        [request] = origin.requests

    assert b"\r\nX-Forwarded-For: 0.0.0.0, 127.0.0.1\r\n" in request
    assert b"\r\nX-Forwarded-Proto: http\r\n" in request
    assert b"mallory" not in request
    assert "trusted_headers" not in caplog.text, "the key already lists the header"


@pytest.mark.parametrize(
    ("header", "status"), [(b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", 200), (V1, 508), (LOCAL, 508)]
)
def test_a_check_of_forward_auth_passes_only_if_its_url_is_trusted(header: bytes, status: int) -> None:
    check = CLOSE.rstrip() + b"\r\nVia: 1.1 other %b\r\n\r\n" % AUTH_CHECK_VIA
    with serving(replace(PROXIED, trusted_headers=(AUTH_CHECK_HEADER,))) as (proxy, _):
        assert proxy.talk(header + check).startswith(b"HTTP/1.1 %d " % status)


@pytest.mark.parametrize("header", [V1, V2])
def test_proxy_header_may_arrive_byte_by_byte(header: bytes) -> None:
    with serving(PROXIED) as (proxy, origin), proxy.connect() as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in header:
            sock.sendall(bytes([byte]))
            proxy.call(lambda: None)
        for _ in range(3):  # One header applies to all requests on the connection.
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")
        assert len(origin.requests) == 3


def test_client_in_the_proxy_header_is_not_trusted() -> None:
    """Otherwise any client of a trusted proxy could spoof X-Forwarded-For."""
    raw_request = b"GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.9\r\nConnection: close\r\n\r\n"
    with serving(PROXIED) as (proxy, origin):
        proxy.talk(V1 + raw_request)
        assert b"\r\nX-Forwarded-For: 192.0.2.7\r\n" in origin.requests[0]


def test_trusted_proxy_chain_starts_at_the_proxy_header() -> None:
    raw_request = b"GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: 203.0.113.9\r\nConnection: close\r\n\r\n"
    trusts = replace(PROXIED, trusted_proxies=(*LOOPBACK, "192.0.2.7/32"))
    with serving(trusts) as (proxy, origin):
        proxy.talk(V1 + raw_request)
        assert b"\r\nX-Forwarded-For: 203.0.113.9, 192.0.2.7\r\n" in origin.requests[0]


@pytest.mark.parametrize("header", [V1, V2])
@pytest.mark.parametrize("together", [True, False])
def test_tls_starts_after_the_proxy_header(header: bytes, together: bool) -> None:
    """The handshake must not hang if the ClientHello is in the same segment as the header."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = trusting_context().wrap_bio(incoming, outgoing, server_hostname="a.example")
    with serving(replace(PROXIED, tls=TLS)) as (proxy, origin), proxy.connect() as sock:

        def step[T](what: Callable[[], T]) -> T:
            while True:
                try:
                    return what()
                except ssl.SSLWantReadError:
                    sock.sendall(outgoing.read())
                    incoming.write(sock.recv(65_536))

        with pytest.raises(ssl.SSLWantReadError):
            tls.do_handshake()
        if together:
            sock.sendall(header + outgoing.read())
        else:
            sock.sendall(header)
            proxy.call(lambda: None)
        step(tls.do_handshake)
        tls.write(CLOSE)
        assert step(lambda: tls.read(65_536)).startswith(b"HTTP/1.1 200 ")
        assert b"\r\nX-Forwarded-For: 192.0.2.7\r\nX-Forwarded-Proto: https\r\n" in (origin.requests[0])


def test_untrusted_peer_is_always_refused(caplog: pytest.LogCaptureFixture) -> None:
    strict = replace(PROXIED, trusted_proxies=("203.0.113.0/24",))
    with caplog.at_level(logging.WARNING), serving(strict) as (proxy, origin):
        for data in (V1 + GET, V2 + GET, GET, b""):
            assert proxy.talk(data) == b""
        assert refused(proxy, "proxy_untrusted") == 4
        assert not origin.connections
    assert caplog.text.count("the address is not in trusted_proxies") == 1, "once a minute"


@pytest.mark.parametrize(
    ("raw_bytes", "reason", "words"),
    [
        (GET, "proxy_header", "did not start with a PROXY header"),
        (b"\x16\x03\x01\x02\x00\x01", "proxy_header", "did not start with a PROXY header"),
        (V2_SIGNATURE + b"\x11\x11\0\0", "proxy_header", "version 1"),
        (V2_SIGNATURE + b"\x31\x11\0\0", "proxy_header", "version 3"),
        (b"PROXY TCP4 192.0.2.1 oops 1 2\r\n", "proxy_header", "malformed PROXY line"),
        (V1[:20], "proxy_truncated", "closed before the PROXY header was complete"),
        (V2[:20], "proxy_truncated", "closed before the PROXY header was complete"),
    ],
)
def test_invalid_proxy_header_is_refused_counted_and_logged(
    raw_bytes: bytes, reason: str, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING), serving(PROXIED) as (proxy, origin):
        with proxy.connect() as sock:
            sock.sendall(raw_bytes)
            sock.shutdown(socket.SHUT_WR)
            assert read_all(sock) == b""
        until(lambda: refused(proxy, reason) == 1, "the refusal counted")
        assert not origin.connections
    assert words in caplog.text
    assert "listener web: refused a connection from 127.0.0.1" in caplog.text


@pytest.mark.parametrize("reset", [True, False])
def test_port_probe_is_not_counted_as_a_refusal(reset: bool, caplog: pytest.LogCaptureFixture) -> None:
    """Other load balancers probe every second; after a reset the peer address is unknown."""

    def look() -> None:
        with proxy.connect() as sock:
            if reset:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    with caplog.at_level(logging.WARNING), serving(PROXIED) as (proxy, _):
        proxy.call(look)  # Blocks the loop, so the client has left before accept.
        assert proxy.talk(V1 + CLOSE).startswith(b"HTTP/1.1 200 ")
        for reason in ("proxy_untrusted", "proxy_truncated"):
            assert refused(proxy, reason) == 0
    assert "refused" not in caplog.text


def test_incomplete_proxy_header_times_out() -> None:
    patient = replace(PROXIED, timeouts=ListenerTimeouts(header=0.2))
    with serving(patient) as (proxy, _), proxy.connect() as sock:
        sock.sendall(V1[:-2])
        assert read_all(sock) == b""
        assert refused(proxy, "proxy_timeout") == 1


def test_shutdown_closes_connections_awaiting_a_proxy_header() -> None:
    with serving(PROXIED) as (proxy, _), proxy.connect() as sock:
        until(lambda: proxy.clients, "the client accepted")
        proxy.call(lambda: proxy.listeners.drain(0.0))
        assert read_all(sock) == b""


# --- Per-client connection limits -----------------------------------------------------------------

LIMITED = replace(LISTENER, limits=ListenerLimits(connections_per_client=3))


def test_connections_per_client_are_limited() -> None:
    with serving(LIMITED) as (proxy, _), ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(3)]
        for sock in socks:
            sock.sendall(GET)
            read_response(sock)
        reply = proxy.talk(b"")
        assert reply.startswith(b"HTTP/1.1 429 "), reply
        assert b"limits.connections_per_client is 3" in reply
        assert refused(proxy, "connections_per_client") == limit_met(proxy, "connections_per_client") == 1
        with socket.create_connection(  # Another address is another client.
            ("127.0.0.1", proxy.port), DEADLINE_S, source_address=("127.0.0.2", 0)
        ) as other:
            other.sendall(GET)
            assert read_response(other)[0].startswith(b"HTTP/1.1 200 ")
        socks[0].close()
        until(lambda: proxy.talk(CLOSE).startswith(b"HTTP/1.1 200 "), "room again")
    # `serving` waited for all clients to close, so no state may remain.
    [limits] = proxy.server._limits.values()
    assert (len(limits._by_network), limits.open, limits.rejected) == (0, 0, 0)


def test_limited_client_is_logged_as_client_limited(tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    listener = replace(LISTENER, limits=ListenerLimits(connections_per_client=1))
    with serving(listener, str(log)) as (proxy, _), proxy.connect():
        until(lambda: proxy.clients, "the first in")
        proxy.talk(b"")
    [line] = map(json.loads, log.read_text().splitlines())
    assert (line["status"], line["outcome"]) == (429, "client_limited")


def test_rejected_request_is_logged_with_its_method_and_path(tmp_path: Path) -> None:
    """Tools that count or ban vulnerability scanners need both."""
    log = tmp_path / "access.log"
    asked = {
        b"GET /a/../../b?c=d HTTP/1.1\r\nHost: a\r\n\r\n": ("GET", "/a/../../b", "c=d"),
        b"POST /a b HTTP/1.1\r\nHost: a\r\n\r\n": ("POST", "/a b", ""),
        b"GET /" + b"x" * 9000: ("GET", "/" + "x" * 251, ""),
        b"hello there\r\n\r\n": ("", "hello there", ""),
        b"GET http://me:p@ss@a/@b?c=@ HTTP/1.1\r\nHost: a\r\n\r\n": ("GET", "http://***@a/@b", "c=@"),
        b"CONNECT me:pass@a:443 HTTP/1.1\r\nHost: a\r\n\r\n": ("CONNECT", "***@a:443", ""),
    }
    with serving(LISTENER, str(log)) as (proxy, _):
        for data in asked:
            assert proxy.talk(data).startswith((b"HTTP/1.1 4", b"HTTP/1.1 501"))
    lines = map(json.loads, log.read_text().splitlines())
    assert [(each["method"], each["path"], each["query"]) for each in lines] == [*asked.values()]


def test_limit_uses_the_address_in_the_proxy_header() -> None:
    listener = replace(PROXIED, limits=ListenerLimits(connections_per_client=1))
    with serving(listener) as (proxy, _), ExitStack() as stack:
        for last in range(3):
            sock = stack.enter_context(proxy.connect())
            ends = ProxyAddresses((f"192.0.2.{last}", 1), ("198.51.100.1", 443))
            sock.sendall(encode_proxy_header("v2", ends) + GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")
        again = ProxyAddresses(("192.0.2.1", 2), ("198.51.100.1", 443))
        assert proxy.talk(encode_proxy_header("v1", again) + GET).startswith(b"HTTP/1.1 429 ")


def test_hosts_of_one_ipv6_network_are_one_client() -> None:
    listener = replace(PROXIED, limits=ListenerLimits(connections_per_client=1))

    def header(address: str) -> bytes:
        return encode_proxy_header("v1", ProxyAddresses((address, 1), ("2001:db8::1", 443)))

    with serving(listener) as (proxy, _), proxy.connect() as sock:
        sock.sendall(header("2001:db8:1:2::3") + GET)
        read_response(sock)
        assert proxy.talk(header("2001:db8:1:2:ffff::1") + CLOSE).startswith(b"HTTP/1.1 429 ")
        assert proxy.talk(header("2001:db8:1:3::3") + CLOSE).startswith(b"HTTP/1.1 200 ")


def test_trusted_proxy_is_exempt_from_the_per_client_limit() -> None:
    listener = replace(LIMITED, trusted_proxies=LOOPBACK)
    with serving(listener) as (proxy, _), ExitStack() as stack:
        for _ in range(6):
            sock = stack.enter_context(proxy.connect())
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")


def test_limit_counts_connections_in_the_tls_handshake() -> None:
    listener = replace(LISTENER, tls=TLS, limits=ListenerLimits(connections_per_client=2))
    with serving(listener) as (proxy, _), ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(proxy.connect())  # Sends no ClientHello.
        until(lambda: proxy.clients == 2, "two of them in")
        with proxy.connect() as raw, trusting_context().wrap_socket(raw, server_hostname="a.example") as sock:
            assert read_all(sock).startswith(b"HTTP/1.1 429 ")


def test_connections_reset_before_accept_are_not_counted() -> None:
    """Concurrent port probes must not look like one client with many connections."""

    def look() -> None:
        for _ in range(10):
            with proxy.connect() as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    listener = replace(LISTENER, limits=ListenerLimits(connections_per_client=1))
    with serving(listener) as (proxy, _):
        proxy.call(look)
        assert proxy.talk(CLOSE).startswith(b"HTTP/1.1 200 ")
        assert refused(proxy, "connections_per_client") == 0


def test_total_and_per_client_limits_have_separate_metrics() -> None:
    limits = ListenerLimits(connections=1, connections_per_client=5)
    with serving(replace(LISTENER, limits=limits)) as (proxy, _), proxy.connect() as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n")  # Never completes.
        until(lambda: proxy.backends[0].active_requests == 1, "the first at work")
        assert proxy.talk(b"").startswith(b"HTTP/1.1 503 ")
        assert (limit_met(proxy, "connections"), limit_met(proxy, "connections_per_client")) == (1, 0)


def test_client_reset_leaks_no_limit_state() -> None:
    listener = replace(PROXIED, limits=ListenerLimits(connections_per_client=2))
    with serving(listener) as (proxy, _):
        for data in (b"", V1[:9], V1, V1 + GET[:9], V1 + GET):
            for _ in range(5):
                with proxy.connect() as sock:
                    sock.sendall(data)
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert proxy.talk(V1 + CLOSE).startswith(b"HTTP/1.1 200 ")
        until(lambda: proxy.clients == 0, "all gone")
        [limits] = proxy.server._limits.values()
        assert (len(limits._by_network), limits.open, limits.rejected) == (0, 0, 0)
