"""The identity in a verified client certificate reaches backends, and clients cannot forge it."""

import base64
import math
import ssl
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from harness.wire.cache import caching
from harness.wire.proxy import LISTENER, until
from harness.wire.tls import (
    CA,
    CLIENT,
    GET,
    PEM_FILES,
    REQUIRE,
    TLS,
    announced_cas,
    ask,
    connected,
    handshakes,
    serving,
    trusting_context,
)
from lb.http.message import header_values
from lb.model import ListenerTls
from lb.proxy.clients import tls_contexts

FORGED = (
    GET[:-2]
    + b"".join(
        name + b": forged\r\n"
        for name in (
            b"Client-Cert",
            b"client_cert",
            b"CLIENT-CERT-CHAIN",
            b"X-Client-Cert-SAN",
            b"X_Client_Cert_San",
        )
    )
    + b"\r\n"
)
TRUSTING = replace(LISTENER, trusted_proxies=("127.0.0.0/8",), trusted_headers=("client-cert",))
OPTIONAL = replace(REQUIRE, client_auth="request")


def without_subject(*names: x509.GeneralName) -> trustme.LeafCert:
    """Issue a certificate whose identity is only in its subject alternative names."""
    template = x509.load_pem_x509_certificate(CLIENT.cert_chain_pems[0].bytes())
    certificate = x509.CertificateBuilder(
        template.issuer,
        x509.Name([]),
        template.public_key(),
        x509.random_serial_number(),
        template.not_valid_before_utc,
        template.not_valid_after_utc,
    ).add_extension(x509.SubjectAlternativeName(names), critical=True)
    key = serialization.load_pem_private_key(CA.private_key_pem.bytes(), None)
    pem = certificate.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)  # type: ignore[arg-type]
    return trustme.LeafCert(CLIENT.private_key_pem.bytes(), pem, [])


def client_cert_value(cert: trustme.LeafCert) -> bytes:
    der = ssl.PEM_cert_to_DER_cert(cert.cert_chain_pems[0].bytes().decode())
    return b":" + base64.b64encode(der) + b":"


WORKLOAD = without_subject(x509.UniformResourceIdentifier("spiffe://shop.example/billing"))


@pytest.mark.parametrize("trusted", [False, True])
def test_certificate_without_a_subject_is_forwarded_and_cannot_be_forged(trusted: bool) -> None:
    with (
        serving(REQUIRE, TRUSTING if trusted else LISTENER) as (proxy, origin),
        connected(proxy, context=trusting_context(WORKLOAD)) as sock,
    ):
        ask(sock, FORGED)
        ask(sock, FORGED)
        ask(sock, GET[:-2] + b"Connection: Client-Cert, X-Client-Cert-SAN\r\n\r\n")
    assert len(origin.requests) == 3
    for request in origin.requests:
        assert header_values(request, b"x-client-cert-san") == [b"URI:spiffe://shop.example/billing"]
        assert header_values(request, b"client-cert") == [client_cert_value(WORKLOAD)]
        assert not header_values(request, b"x-client-cert-subject")
        assert b"forged" not in request


@pytest.mark.parametrize("trusted", [False, True])
def test_anonymous_client_gets_no_certificate_headers(trusted: bool) -> None:
    with serving(OPTIONAL, TRUSTING if trusted else LISTENER) as (proxy, origin), connected(proxy) as sock:
        ask(sock, FORGED)
    assert b"cert" not in origin.requests[0].lower()


@pytest.mark.parametrize("mutual", [False, True])
def test_trusted_proxy_supplies_client_cert_if_the_listener_does_not(mutual: bool) -> None:
    policy = replace(REQUIRE, pass_client_cert=False) if mutual else TLS
    with (
        serving(policy, TRUSTING) as (proxy, origin),
        connected(proxy, context=trusting_context(CLIENT)) as sock,
    ):
        ask(sock, FORGED)
    assert header_values(origin.requests[0], b"client-cert") == [b"forged"]
    assert header_values(origin.requests[0], b"x-client-cert-san") == [b"DNS:client.example"] * mutual


def test_one_name_cannot_pass_for_several() -> None:
    cert = without_subject(
        x509.UniformResourceIdentifier("urn:a, DNS:b\r\n\\"),
        x509.IPAddress(ip_address("fd00::1")),
        x509.RegisteredID(x509.ObjectIdentifier("1.2.3")),
        x509.RFC822Name("a@b.example"),
    )
    with serving(REQUIRE) as (proxy, origin), connected(proxy, context=trusting_context(cert)) as sock:
        ask(sock)
    assert header_values(origin.requests[0], b"x-client-cert-san") == [
        rb"URI:urn:a\2C\20DNS:b\0D\0A\5C, IP:fd00::1, email:a@b.example"
    ]


def test_response_for_a_certificate_without_a_subject_is_not_shared() -> None:
    cacheable = b"HTTP/1.1 200 OK\r\nCache-Control: max-age=600\r\nContent-Length: 0\r\n\r\n"
    with caching(cacheable, listener=replace(LISTENER, tls=OPTIONAL), material=PEM_FILES) as (proxy, origin):
        for cert in (WORKLOAD, None, None):
            with connected(proxy, context=trusting_context(cert)) as sock:
                ask(sock)
    assert [b"spiffe" in request for request in origin.requests] == [True, False]


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_resumed_session_has_the_identity_until_the_certificate_expires(
    version: ssl.TLSVersion, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    context = trusting_context(WORKLOAD)
    context.maximum_version = version
    with serving(REQUIRE) as (proxy, origin):
        with connected(proxy, context=context) as sock:
            ask(sock)
            session = sock.session
        with connected(proxy, context=context, session=session) as sock:
            ask(sock)
            assert sock.session_reused
        assert header_values(origin.requests[1], b"client-cert") == [client_cert_value(WORKLOAD)]

        monkeypatch.setattr(tls_contexts, "time", lambda: math.inf)
        with connected(proxy, context=context, session=session) as sock, suppress(OSError):
            sock.sendall(GET)
            assert not sock.recv(1)
        until(lambda: handshakes(proxy, "failed") == 1, "the refusal")
        assert len(origin.requests) == 2
        assert "the client certificate of the resumed TLS session has expired" in caplog.text

        with connected(proxy, context=context, session=session) as sock:
            assert not sock.session_reused, "the client can present a renewed certificate"


@pytest.mark.parametrize(
    ("policy", "vary", "expected"),
    [
        (OPTIONAL, b"Accept, client-cert", [b"*"]),
        (OPTIONAL, b"X-Client-Cert-SAN,Accept", [b"*"]),
        (OPTIONAL, b"My-Client-Cert", [b"Origin", b"My-Client-Cert"]),
        (TLS, b"Client-Cert", [b"Origin", b"Client-Cert"]),  # A proxy in front may set this header.
    ],
)
def test_client_cannot_reuse_a_response_that_varies_by_certificate(
    policy: ListenerTls, vary: bytes, expected: list[bytes]
) -> None:
    response = b"HTTP/1.1 200 OK\r\nVary: Origin\r\nVary: %b\r\nContent-Length: 0\r\n\r\n" % vary
    with caching(response, listener=replace(LISTENER, tls=policy), material=PEM_FILES) as (proxy, _):
        for cert in (WORKLOAD, None):
            with connected(proxy, context=trusting_context(cert)) as sock:
                sock.sendall(GET)
                assert header_values(sock.recv(4096), b"vary") == expected


@pytest.mark.needs("openssl")
@pytest.mark.parametrize("version", ["-tls1_2", "-tls1_3"])
def test_the_certificate_request_names_every_ca(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    bundle = PEM_FILES["ca"] + PEM_FILES["other"]
    monkeypatch.setitem(PEM_FILES, "both", bundle)
    names = sorted(each.subject.rfc4514_string() for each in x509.load_pem_x509_certificates(bundle))
    with serving(replace(REQUIRE, client_ca="both")) as (proxy, _):
        for server_name in (["-servername", "shop.wild.example"], ["-noservername"]):
            assert announced_cas(proxy.port, version, *server_name) == names


def test_more_ca_names_than_a_handshake_can_carry_do_not_break_it(monkeypatch: pytest.MonkeyPatch) -> None:
    many = b"".join(trustme.CA(organization_name="x" * 4000).cert_pem.bytes() for _ in range(20))
    monkeypatch.setitem(PEM_FILES, "many", many + PEM_FILES["ca"])
    with (
        serving(replace(REQUIRE, client_ca="many")) as (proxy, _),
        connected(proxy, context=trusting_context(CLIENT)) as sock,
    ):
        assert ask(sock)[0].startswith(b"HTTP/1.1 200")
