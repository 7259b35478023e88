"""Routing by SNI: passthrough on TCP and HTTPS listeners, bad ClientHellos, and PostgreSQL's preamble."""

import base64
import hashlib
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives import serialization
from playwright.sync_api import sync_playwright

from harness.client_hellos import extension, hello_message, in_records, openssl_hello, server_name
from harness.needs import program
from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, response, response_script, until
from harness.wire.tcp import TCP, echo, ending, greeting, logged, read_to_end, receive, tcp_proxy
from harness.wire.tls import (
    CA,
    PEM_FILES,
    REQUIRE,
    TLS,
    ask,
    connected,
    peer_dns_names,
    tls_endpoint,
    tls_origin,
    trusting_context,
)
from http2.harness import Client
from lb.model import ListenerLimits, ListenerTimeouts, Outlier, Route, Upstream
from lb.net import postgres
from lb.proxy.listeners.drain import ConnectionDrainer
from lb.proxy.sockets import deadlines
from lb.proxy.sockets.raw_socket import has_unread_data
from lb.proxy.tcp.client import TcpConnection

pytestmark = pytest.mark.core

VAULT = "vault.wild.example"  # The listener's wildcard certificate covers this name too.
VAULT_CERT = CA.issue_cert(VAULT)
PASS = Route("vault", ("web",), (VAULT,), upstream="vault", passthrough=True)
HTTPS = replace(LISTENER, tls=TLS)
NO_DEFAULT = replace(TCP, upstream=None)
HELLO = openssl_hello(VAULT)
CANCEL = b"\0\0\0\x10\x04\xd2\x16\x2e" + bytes(8)
PROXY_HEADER = b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 443\r\n"
HTML = b"Content-Type: text/html"


@pytest.fixture(autouse=True)
def _fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


@contextmanager
def shared_port(route: Route = PASS, **options: object) -> Iterator[Proxy]:
    """Run an HTTPS listener whose default upstream returns `site`, with a passthrough route to `vault`."""
    with (
        Origin(response_script(response(b"site", HTML))) as site,
        tls_origin(response_script(response(b"vault", HTML)), VAULT_CERT) as vault,
        tcp_proxy(site, others={"vault": [vault]}, routes=[route], **{"listener": HTTPS, **options}) as proxy,
    ):
        yield proxy


@contextmanager
def by_name(**options: object) -> Iterator[Proxy]:
    """Run a TCP listener whose backends send `d` (the default) or `v`, and then echo."""
    with (
        greeting(b"d") as default,
        greeting(b"v") as vault,
        tcp_proxy(default, others={"vault": [vault]}, **{"routes": [PASS], **options}) as proxy,
    ):
        yield proxy


def relay_once(proxy: Proxy, data: bytes) -> bytes:
    """Send `data`, half-close, and return everything that comes back."""
    with proxy.connect() as client:
        client.sendall(data)
        client.shutdown(socket.SHUT_WR)
        return read_to_end(client)[0]


def get(host: str) -> bytes:
    return b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % host.encode()


def test_passthrough_shares_a_port_with_terminated_sites() -> None:
    with shared_port() as proxy:
        with connected(proxy, VAULT.upper()) as client:
            assert peer_dns_names(client) == {VAULT}
            assert ask(client)[1] == b"vault"
        [line] = logged(proxy)
        assert (line["host"], line["route"], line["scheme"]) == (VAULT, "vault", "tcp")
        for name in ("www.wild.example", None):
            with connected(proxy, name) as client:
                assert ask(client)[1] == b"site"
        assert b"this port requires TLS" in proxy.talk(get("a.example"))


def test_request_for_a_passthrough_host_on_a_terminated_connection_gets_421() -> None:
    context = trusting_context()
    context.set_alpn_protocols(["h2"])
    with shared_port() as proxy:
        with connected(proxy, "www.wild.example", context) as sock, Client(sock) as client:
            for host, status in ((b"www.wild.example", 200), (VAULT.encode(), 421), (b"b.wild.example", 200)):
                client.authority = host
                assert client.wait(client.send()).status == status
        with connected(proxy, "www.wild.example") as sock:
            absolute = b"GET https://%b/ HTTP/1.1\r\nHost: a.example\r\n\r\n" % VAULT.encode()
            for request in (get(VAULT), get(VAULT), get(f"{VAULT.upper()}.:443"), absolute):
                assert ask(sock, request)[0].startswith(b"HTTP/1.1 421 ")


def test_allow_on_a_passthrough_route_does_not_affect_the_other_sites() -> None:
    with shared_port(replace(PASS, allow=("192.0.2.0/24",))) as proxy:
        assert proxy.talk(HELLO) == b""
        assert ending(logged(proxy)[0]) == (403, "denied", "proxy")
        with connected(proxy) as client:
            assert ask(client)[1] == b"site"


def test_allow_from_a_reload_applies_to_a_client_that_delays_its_hello() -> None:
    with by_name() as proxy, proxy.connect() as client:
        until(lambda: proxy.server.worker.deadlines.watched, "the wait for the ClientHello")
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, allow=("192.0.2.1",)),)))
        client.sendall(HELLO)

        assert read_to_end(client)[0] == b""
        assert ending(logged(proxy)[0]) == (403, "denied", "proxy")


def test_per_client_limit_covers_both_kinds_of_connection() -> None:
    listener = replace(HTTPS, limits=ListenerLimits(connections_per_client=1))
    with shared_port(listener=listener) as proxy, connected(proxy, VAULT):
        assert proxy.talk(HELLO) == b""
        with connected(proxy) as client:
            assert ask(client)[0].startswith(b"HTTP/1.1 429 ")


def test_silent_connection_is_evicted_from_a_full_listener() -> None:
    listener = replace(TCP, limits=ListenerLimits(connections=1), timeouts=ListenerTimeouts(header=600.0))
    with by_name(listener=listener) as proxy, proxy.connect() as silent:
        until(lambda: proxy.clients)
        assert relay_once(proxy, HELLO) == b"v" + HELLO
        assert read_to_end(silent)[0] == b""


def test_hello_in_many_records_and_segments_is_forwarded_unchanged() -> None:
    hello = in_records(hello_message(extension(51, bytes(1500)) + server_name(VAULT.encode())), 300)
    with by_name() as proxy, proxy.connect() as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        until(lambda: proxy.clients)
        [connection] = proxy.server.clients
        assert isinstance(connection, TcpConnection)
        for start, end in ((0, 1), (1, 7), (7, 306), (306, 1460)):
            client.sendall(hello[start:end])
            until(lambda end=end: connection._hello and len(connection._hello.data) == end)  # type: ignore[misc]
        client.sendall(hello[1460:] + b"early data")

        assert receive(client, len(hello) + 11) == b"v" + hello + b"early data"


@pytest.mark.parametrize(
    "data",
    [openssl_hello("other"), openssl_hello(None), b"PING\r\n", CANCEL],
    ids=["other", "none", "text", "cancel"],
)
def test_unmatched_connection_goes_to_the_default_or_is_closed_immediately(data: bytes) -> None:
    with by_name() as proxy:
        assert relay_once(proxy, data) == b"d" + data
    with by_name(listener=replace(NO_DEFAULT, timeouts=ListenerTimeouts(header=600.0))) as proxy:
        assert proxy.talk(data) == b""
        assert ending(logged(proxy)[0]) == (404, "no_route", "proxy")
        assert proxy.reading.refresh().total("lb_connections_refused_total", reason="no_route") == 1


@pytest.mark.parametrize("listener", [TCP, HTTPS], ids=["tcp", "https"])
@pytest.mark.parametrize(
    ("data", "status", "outcome", "warning"),
    [
        (b"\x16\3\1\0\4\1\0\0\0", 400, "client_error", "a field of the ClientHello is truncated"),
        (b"\x16\3\1\xff\xff", 400, "too_large", "the ClientHello is larger than"),
        (HELLO[:-1], 408, "client_timeout", "listener.web.timeouts.header expired"),
    ],
    ids=["malformed", "oversized", "slow"],
)
def test_bad_hello_is_closed_and_logged(
    listener: object, data: bytes, status: int, outcome: str, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    timeouts = ListenerTimeouts(header=0.1 if status == 408 else 600.0)
    with by_name(listener=replace(listener, timeouts=timeouts)) as proxy:  # type: ignore[type-var]
        assert proxy.talk(data) == b""

        assert ending(logged(proxy)[0]) == (status, outcome, "proxy")
        assert warning in caplog.text


def test_tcp_listener_terminates_some_names_and_passes_others_through() -> None:
    routes = [PASS, Route("plain", ("web",), ("*.wild.example",), upstream="vault")]
    with by_name(listener=replace(TCP, tls=TLS), routes=routes) as proxy:
        assert relay_once(proxy, HELLO) == b"v" + HELLO
        for name, backend in (("db.wild.example", b"v"), ("a.example", b"d")):
            with connected(proxy, name) as client:
                assert receive(client, 1) == backend


def test_https_backend_of_a_passthrough_route_gets_no_second_layer_of_tls() -> None:
    with (
        tls_origin(echo, VAULT_CERT) as origin,
        tcp_proxy(tls_endpoint(origin), routes=[replace(PASS, hosts=(), upstream="app")]) as proxy,
        connected(proxy, VAULT) as client,
    ):
        client.sendall(b"x")
        assert (receive(client, 1), peer_dns_names(client)) == (b"x", {VAULT})


def test_server_name_cannot_forge_log_fields() -> None:
    name = b'a","closed_by":"x\\'
    with by_name() as proxy:
        relay_once(proxy, in_records(hello_message(server_name(name))))

        [line] = logged(proxy)
        assert (line["host"], line["closed_by"]) == (name.decode(), "client")


@pytest.mark.parametrize("reply", [b"S", b"N", b"Sinjected", b""])
def test_postgres_ssl_request_is_answered_and_replayed(reply: bytes) -> None:
    def server(connection: Connection, number: int) -> None:
        if receive(connection.sock, 8) == postgres.SSL_REQUEST and reply:
            connection.send(reply)
            echo(connection, number)

    with Origin(server) as origin, tcp_proxy(origin, routes=[replace(PASS, upstream="app")]) as proxy:
        with proxy.connect() as client:
            for request, received in ((postgres.GSS_REQUEST, b"N"), (postgres.SSL_REQUEST, b"S")):
                client.sendall(request)
                assert receive(client, 1) == received
            client.sendall(HELLO)
            client.shutdown(socket.SHUT_WR)

            assert read_to_end(client)[0] == (HELLO if reply == b"S" else b"")
        assert logged(proxy)[0]["status"] == (200 if reply == b"S" else 502)


def test_postgres_gss_request_is_answered_only_once() -> None:
    """Otherwise a client that does not read could fill the write buffer with answers."""
    with by_name() as proxy, proxy.connect() as client:
        client.sendall(postgres.GSS_REQUEST)
        assert receive(client, 1) == postgres.DECLINED

        client.sendall(postgres.GSS_REQUEST)

        assert receive(client, 1) == b"d"


@pytest.mark.parametrize(
    ("proxy_protocol", "read", "unread"),
    [(False, b"", HELLO), (False, HELLO[:20], b""), (True, b"", PROXY_HEADER + HELLO), (False, b"", b"")],
    ids=["unread", "partial", "unread PROXY header", "silent"],
)
def test_drain_closes_a_new_connection_only_if_it_has_sent_nothing(
    proxy_protocol: bool, read: bytes, unread: bytes
) -> None:
    listener = replace(TCP, proxy_protocol=proxy_protocol, trusted_proxies=("127.0.0.1",))
    with by_name(listener=listener) as proxy, proxy.connect() as client:
        [connection] = until(lambda: proxy.call(lambda: tuple(proxy.server.clients)), "the connection")
        assert isinstance(connection, TcpConnection)
        client.sendall(read)
        until(lambda: connection.transport is not None and bool(connection._hello) == bool(read), "a read")

        def send_and_drain() -> None:  # This blocks the event loop, so the data stays unread.
            client.sendall(unread)
            until(lambda: not unread or has_unread_data(connection.transport), "the data to arrive")
            ConnectionDrainer(0.0, 1.0, 1.0).close_due_connections([connection], 1.0)

        proxy.call(send_and_drain)

        if read:
            client.sendall(HELLO[len(read) :])
        assert client.recv(1) == (b"v" if read or unread else b"")


@pytest.mark.parametrize("reply", [b"\x15\x03\x03\x00\x02\x02\x46", b""], ids=["alert", "close"])
def test_client_cannot_eject_a_backend_by_pretending_to_use_postgres(reply: bytes) -> None:
    def tls_server(connection: Connection, number: int) -> None:
        receive(connection.sock, len(postgres.SSL_REQUEST))
        connection.send(reply)

    policy, route = Upstream("app", outlier=Outlier(errors=1, eject=600.0)), replace(PASS, upstream="app")
    with (
        Origin(tls_server) as a,
        Origin(tls_server) as b,
        tcp_proxy(a, b, routes=[route], upstream=policy) as proxy,
    ):
        with proxy.connect() as client:
            client.sendall(postgres.SSL_REQUEST)
            assert receive(client, 1) == postgres.ACCEPTED
            client.sendall(HELLO)
            assert logged(proxy)[0]["status"] == 502

        assert proxy.failure_runs() == [0, 0]


def test_client_of_a_removed_listener_does_not_reach_the_only_remaining_upstream() -> None:
    with by_name(listener=NO_DEFAULT) as proxy, proxy.connect() as client:
        clients = proxy.server.clients
        until(lambda: proxy.call(lambda: any(each.idle for each in clients)), "the wait for a ClientHello")
        proxy.install(replace(proxy._plans, listeners=(), routes=(), upstreams=(Upstream("app"),)))
        client.sendall(HELLO)

        assert client.recv(1) == b""
        assert ending(logged(proxy)[0]) == (404, "no_route", "proxy")


def test_terminating_listener_relays_a_cancel_request_unless_it_authenticates_clients() -> None:
    with by_name(listener=replace(TCP, tls=TLS), routes=[]) as proxy:
        assert proxy.talk(CANCEL) == b"", "the backend's greeting is not relayed"
        assert logged(proxy)[0]["bytes_in"] == len(CANCEL)
        assert b"PING" not in relay_once(proxy, b"PING PING\r\n")
    with by_name(listener=replace(TCP, tls=REQUIRE), routes=[]) as proxy:
        assert CANCEL not in relay_once(proxy, CANCEL)


def test_data_that_is_read_after_a_reset_can_end_the_relay() -> None:
    with Origin(echo) as origin, tcp_proxy(origin) as proxy, proxy.connect() as client:
        client.sendall(b"PING")
        assert client.recv(1) == b"P"
        (connection,) = proxy.server.clients
        assert isinstance(connection, TcpConnection)
        relay = connection._relay
        assert relay is not None

        def lose_connection() -> None:
            relay.client.forward = relay._on_data_after_cancel_request
            client.sendall(b"more")
            until(lambda: has_unread_data(relay.client.transport), "the data to arrive")
            relay.client.connection_lost(ConnectionResetError())

        proxy.call(lose_connection)
        assert logged(proxy)[0]["outcome"] == "client_error"


def test_name_that_becomes_passthrough_during_the_handshake_is_not_decrypted() -> None:
    with by_name(listener=replace(TCP, tls=TLS), routes=[]) as proxy, proxy.connect() as client:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = trusting_context().wrap_bio(incoming, outgoing, server_hostname=VAULT)
        while True:
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                client.sendall(outgoing.read())
                incoming.write(client.recv(65536))
        proxy.install(replace(proxy._plans, routes=(PASS,)))
        client.sendall(outgoing.read())

        assert ending(logged(proxy)[0]) == (404, "no_route", "proxy")


def trusted_keys() -> str:
    """Return the key hashes for Chromium to trust. It coalesces only with a valid certificate."""
    hashes = []
    for pem in (PEM_FILES["wild"], VAULT_CERT.private_key_pem.bytes()):
        key = serialization.load_pem_private_key(pem, None).public_key()
        info = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
        hashes.append(base64.b64encode(hashlib.sha256(info).digest()).decode())
    return ",".join(hashes)


@pytest.mark.needs("chromium")
def test_chromium_reaches_a_passthrough_host_after_a_coalesced_request() -> None:
    """Chromium sends its large ClientHello, and first tries the HTTP/2 connection that it already has."""
    options = ["--no-sandbox", "--host-resolver-rules=MAP *.wild.example 127.0.0.1", "--no-proxy-server"]
    with shared_port() as proxy, sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=program("chromium"),
            args=[*options, f"--ignore-certificate-errors-spki-list={trusted_keys()}"],
        )
        page = browser.new_page()
        for host, text in (("www.wild.example", "site"), (VAULT, "vault")):
            page.goto(f"https://{host}:{proxy.port}/")
            assert page.inner_text("body") == text
        browser.close()
        until(lambda: not proxy.clients, "the browser's connections to close")

        seen = {(each["host"].partition(":")[0], each["proto"], each["status"]) for each in logged(proxy)}
        assert {(VAULT, "HTTP/2", 421), (VAULT, "TCP", 200)} <= seen
