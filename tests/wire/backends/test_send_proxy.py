"""PROXY protocol headers sent to backends, and their effect on connection reuse."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from dataclasses import replace

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    GET,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import BACKEND, PEM_FILES, tls_endpoint, trusting_context, upstream
from lb.config.sections.upstreams import Health
from lb.health.probe import ProbeResult, ProbeTarget, run_probe
from lb.model import Endpoint, Upstream
from lb.net.proxy_protocol import ProxyAddresses, encode_proxy_header, parse_proxy_header

CLOSE = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
VERSIONS = pytest.mark.parametrize("version", ["v1", "v2"])


class ProxyHeaderBackend(Origin):
    """A backend that requires a PROXY header and records it for each connection."""

    def __init__(self, then: Callable[[Connection], None] | None = None) -> None:
        self.announced: list[ProxyAddresses | None] = []
        self._then = then
        super().__init__(self._listen)

    def _listen(self, connection: Connection, number: int) -> None:
        while (header := parse_proxy_header(connection._buffer)) is None:
            more = connection.sock.recv(1)  # Do not read into the TLS ClientHello.
            if not more:
                return
            connection._buffer += more
        self.announced.append(header.addresses)
        connection._buffer = b""
        if self._then is not None:
            self._then(connection)
        response_script(response())(connection, number)


def ends_of(sock: socket.socket) -> ProxyAddresses:
    return ProxyAddresses(sock.getsockname(), sock.getpeername())


def ask(sock: socket.socket) -> None:
    sock.sendall(GET)
    assert read_response(sock)[0].startswith(b"HTTP/1.1 200 ")


@VERSIONS
def test_backend_connection_is_reused_only_for_the_same_client(version: str) -> None:
    with (
        ProxyHeaderBackend() as origin,
        Proxy([origin], upstream=Upstream("app", proxy_protocol=version)) as proxy,
        proxy.connect() as one,
        socket.create_connection(
            ("127.0.0.1", proxy.port), DEADLINE_S, source_address=("127.0.0.2", 0)
        ) as two,
    ):
        for sock in (one, two, one, two, two, one):
            ask(sock)
        assert origin.announced == [ends_of(one), ends_of(two)]
        assert proxy.idle == 2


@VERSIONS
def test_over_tls_the_header_comes_first(version: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    BACKEND.configure_cert(context)

    def shake(connection: Connection) -> None:
        connection.sock = context.wrap_socket(connection.sock, server_side=True)

    policy = replace(upstream(), proxy_protocol=version)
    with (
        ProxyHeaderBackend(shake) as origin,
        Proxy([tls_endpoint(origin)], upstream=policy, material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        ask(sock)
        ask(sock)
        assert origin.announced == [ends_of(sock)]


def test_addresses_from_an_incoming_proxy_header_are_forwarded() -> None:
    listener = replace(LISTENER, proxy_protocol=True, trusted_proxies=("127.0.0.0/8",))
    addresses = ProxyAddresses(("2001:db8::7", 99), ("2001:db8::1", 443))
    policy = Upstream("app", proxy_protocol="v2")
    with ProxyHeaderBackend() as origin, Proxy([origin], listener=listener, upstream=policy) as proxy:
        proxy.talk(encode_proxy_header("v1", addresses) + CLOSE)
        assert origin.announced == [addresses]


def test_x_forwarded_for_from_a_trusted_proxy_sets_the_source() -> None:
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",))
    request = b"GET / HTTP/1.1\r\nHost: a\r\nX-Forwarded-For: %b\r\n\r\n"
    policy = Upstream("app", proxy_protocol="v1")
    with (
        ProxyHeaderBackend() as origin,
        Proxy([origin], listener=listener, upstream=policy) as proxy,
        proxy.connect() as sock,
    ):
        for address in (b"192.0.2.1", b"192.0.2.2", b"192.0.2.1", b"2001:db8::5"):
            sock.sendall(request % address)
            read_response(sock)
        sources = [ends.source for ends in origin.announced if ends is not None]
        assert sources == [("192.0.2.1", 0), ("192.0.2.2", 0), ("2001:db8::5", 0)]


def test_stale_connection_is_replaced_with_the_same_header() -> None:
    with (
        ProxyHeaderBackend() as origin,
        Proxy([origin], upstream=Upstream("app", proxy_protocol="v1")) as proxy,
        proxy.connect() as sock,
    ):
        ask(sock)
        # Let its own thread close it, or that thread might read from a reused descriptor.
        origin.connections[0].sock.shutdown(socket.SHUT_RDWR)
        ask(sock)
        assert origin.announced == [ends_of(sock)] * 2


def test_idle_connections_of_disconnected_clients_are_evicted() -> None:
    """Otherwise they would fill the pool, and no active client's connection would be reused."""
    policy = Upstream("app", proxy_protocol="v1")
    policy = replace(policy, keepalive=replace(policy.keepalive, idle_max=2))
    with ProxyHeaderBackend() as origin, Proxy([origin], upstream=policy) as proxy:
        for _ in range(4):
            proxy.talk(CLOSE)
        with proxy.connect() as sock:
            ask(sock)
            ask(sock)
            assert len(origin.announced) == 5
        assert proxy.idle == 2


def test_changing_proxy_protocol_prevents_connection_reuse() -> None:
    """A connection opened under the old setting would misidentify the next client."""
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        proxy.talk(CLOSE)
        until(lambda: proxy.idle == 1, "a connection kept")
        policy = Upstream("app", proxy_protocol="v1")
        with ProxyHeaderBackend() as received:
            endpoint = Endpoint(received.address, received.address)
            for proxy_protocol, count in (("v1", 1), ("v2", 2), ("v2", 3)):
                upstreams = (replace(policy, proxy_protocol=proxy_protocol),)
                proxy.install(replace(proxy._plans, upstreams=upstreams), [endpoint])
                proxy.talk(CLOSE)
                assert len(received.announced) == count
        assert len(origin.connections) == 1


async def no_sockets_left() -> None:
    """Wait for closed sockets to finish. TLS first exchanges close_notify with the peer."""
    selector = asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
    async with asyncio.timeout(5):
        while len(selector.get_map()) > 1:  # noqa: ASYNC110 - one is the loop's own
            await asyncio.sleep(0)


@VERSIONS
@pytest.mark.parametrize("kind", ["http", "https"])
def test_health_check_sends_its_own_proxy_header(version: str, kind: str) -> None:
    """A backend that requires the header also requires it from health checks."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    BACKEND.configure_cert(context)

    def shake(connection: Connection) -> None:
        connection.sock = context.wrap_socket(connection.sock, server_side=True)

    check = Health.model_validate({"path": "/healthz"})
    with ProxyHeaderBackend(shake if kind == "https" else None) as origin:
        subject = ProbeTarget(
            "app", origin.address, "a", check, proxy_header=encode_proxy_header(version, None)
        )
        if kind == "https":
            address = f"https://{origin.address}"
            subject = replace(subject, address=address, tls=trusting_context(), server_name="127.0.0.1")

        async def probe() -> ProbeResult:
            try:
                return await run_probe(subject)
            finally:
                await no_sockets_left()

        result = asyncio.run(probe())
        assert result.ok, result
        until(lambda: origin.announced, "the header")
        [received] = origin.announced
        if version == "v2":
            assert received is None
        else:  # Version 1 has UNKNOWN for this, but gunicorn rejects it.
            assert received is not None
            assert received.source[0] == "127.0.0.1"
            assert "{}:{}".format(*received.target) == origin.address
