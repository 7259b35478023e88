"""A listener asks for a client certificate only for the names that need one, and those stay closed."""

import ssl
from contextlib import suppress
from dataclasses import replace

import pytest

from harness.wire.tls import CLIENT, GET, REQUIRE, UNTRUSTED_CERT, ask, connected, serving, trusting_context
from http2.harness import Client
from lb.model import Route

SHOP, PARTNERS = "shop.wild.example", "partners.wild.example"  # They share a server certificate.
OPTIONAL = replace(REQUIRE, client_auth="request")
PUBLIC = Route("shop", hosts=(SHOP,), upstream="app")


def protected(*hosts: str) -> Route:
    return Route("partners", hosts=hosts, upstream="app", requires_client_cert=True)


ROUTES = [PUBLIC, protected(PARTNERS)]


def status(sock: ssl.SSLSocket, host: str) -> int:
    return int(ask(sock, b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % host.encode())[0][9:12])


@pytest.mark.parametrize("name", [SHOP, "unknown.example", None])
def test_other_names_are_not_asked_and_cannot_reach_the_protected_host(name: str | None) -> None:
    with serving(OPTIONAL, routes=ROUTES) as (proxy, origin):
        for certificate in (None, UNTRUSTED_CERT, CLIENT):
            with connected(proxy, name, trusting_context(certificate)) as sock:
                assert [status(sock, host) for host in (SHOP, PARTNERS, SHOP)] == [200, 421, 200]
        assert len(origin.requests) == 6


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("has_certificate", [True, False])
def test_a_session_is_resumed_only_with_the_same_check(
    version: ssl.TLSVersion, has_certificate: bool
) -> None:
    context = trusting_context(CLIENT if has_certificate else None)
    context.maximum_version = version
    expected = {SHOP: 421, PARTNERS.upper(): 200 if has_certificate else 403}
    with serving(OPTIONAL, routes=ROUTES) as (proxy, _):
        for first in expected:
            for second, wanted in expected.items():
                with connected(proxy, first, context) as sock:
                    assert status(sock, SHOP) == 200
                    session = sock.session
                with connected(proxy, second, context, session) as sock:
                    assert (status(sock, PARTNERS), sock.session_reused) == (wanted, first == second)


@pytest.mark.parametrize("name", [SHOP, None])
def test_a_listener_that_requires_certificates_does_so_for_every_name(name: str | None) -> None:
    with serving(REQUIRE, routes=ROUTES) as (proxy, _):
        with connected(proxy, name) as sock, pytest.raises(ssl.SSLError, match="certificate required"):
            sock.recv(1)
        with connected(proxy, name, trusting_context(CLIENT)) as sock:
            assert status(sock, PARTNERS) == 200


def test_a_shared_http2_connection_gets_421_and_stays_usable() -> None:
    context = trusting_context(CLIENT)
    context.set_alpn_protocols(["h2"])
    with serving(OPTIONAL, routes=ROUTES) as (proxy, _):
        for name, expected in ((PARTNERS, 200), (SHOP, 421)):
            with connected(proxy, name, context) as sock, Client(sock) as client:
                for host, wanted in ((PARTNERS, expected), (SHOP, 200)):
                    client.authority = host.encode()
                    assert client.wait(client.send()).status == wanted


def test_a_connection_is_closed_once_its_own_name_needs_a_certificate() -> None:
    with serving(OPTIONAL, routes=ROUTES) as (proxy, _):
        with connected(proxy, SHOP, trusting_context(CLIENT)) as sock:
            assert status(sock, SHOP) == 200
            proxy.install(replace(proxy._plans, routes=(protected(SHOP),)))
            assert (status(sock, SHOP), sock.recv(1)) == (421, b"")
        with connected(proxy, SHOP, trusting_context(CLIENT)) as sock:
            assert status(sock, SHOP) == 200


def test_an_http2_connection_is_closed_once_its_own_name_needs_a_certificate() -> None:
    context = trusting_context(CLIENT)
    context.set_alpn_protocols(["h2"])
    with (
        serving(OPTIONAL, routes=ROUTES) as (proxy, _),
        connected(proxy, SHOP, context) as sock,
        Client(sock) as client,
    ):
        client.authority = SHOP.encode()
        assert client.wait(client.send()).status == 200
        proxy.install(replace(proxy._plans, routes=(protected(SHOP),)))
        assert client.wait(client.send()).status == 421
        while sock.recv(4096):  # This times out if the connection stays open.
            pass


def test_the_client_hello_may_arrive_in_pieces() -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    context = trusting_context(UNTRUSTED_CERT)
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # Its handshake fails if the certificate is sent.
    client = context.wrap_bio(incoming, outgoing, server_hostname=SHOP)
    with serving(OPTIONAL, routes=ROUTES) as (proxy, _), proxy.connect() as sock:
        while True:
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
                break
            while piece := outgoing.read(50):
                sock.sendall(piece)
                proxy.call(lambda: None)
            assert incoming.write(sock.recv(65536))


def test_plain_http_still_gets_an_explanation() -> None:
    with serving(OPTIONAL, routes=ROUTES) as (proxy, _):
        assert b"this port requires TLS" in proxy.talk(GET)
