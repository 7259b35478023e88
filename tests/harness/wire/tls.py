"""Certificates, TLS clients and TLS backends for the wire tests."""

import ssl
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import trustme
from cryptography import x509

from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, read_response, response, response_script
from lb.model import CertificateRef, Endpoint, Listener, ListenerTls, Upstream, UpstreamTls

GET = b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n"
CA = trustme.CA()
OTHER_CA = trustme.CA()


def pem_of(cert: trustme.LeafCert) -> bytes:
    return cert.private_key_and_cert_chain_pem.bytes()


CLIENT = CA.issue_cert("client.example", common_name='me, "I" é')
UNTRUSTED_CERT = OTHER_CA.issue_cert("client.example")
BACKEND = CA.issue_cert("127.0.0.1", "backend.example")
PEM_FILES = {
    "a": pem_of(CA.issue_cert("a.example")),
    "wild": pem_of(CA.issue_cert("*.wild.example")),
    "new": pem_of(CA.issue_cert("new.example", "a.example")),
    "client": pem_of(CLIENT),
    "ca": CA.cert_pem.bytes(),
    "other": OTHER_CA.cert_pem.bytes(),
}
TLS = ListenerTls((CertificateRef("a", ("a.example",)), CertificateRef("wild", ("*.wild.example",))))
REQUIRE = replace(TLS, client_auth="require", client_ca="ca")


class Served(NamedTuple):
    proxy: Proxy
    origin: Origin


@contextmanager
def serving(tls: ListenerTls = TLS, listener: Listener = LISTENER, **more: object) -> Iterator[Served]:
    """Run a TLS listener in front of a backend that returns `ok`."""
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=replace(listener, tls=tls), material=PEM_FILES, **more) as proxy,  # type: ignore[arg-type]
    ):
        yield Served(proxy, origin)


def trusting_context(cert: trustme.LeafCert | None = None) -> ssl.SSLContext:
    """Return a client context that trusts the test CA, with an optional client certificate."""
    context = ssl.create_default_context(cadata=PEM_FILES["ca"].decode())
    if cert is not None:
        cert.configure_cert(context)
    return context


@contextmanager
def connected(
    proxy: Proxy,
    name: str | None = "a.example",
    context: ssl.SSLContext | None = None,
    session: ssl.SSLSession | None = None,
) -> Iterator[ssl.SSLSocket]:
    context = context or trusting_context()
    context.check_hostname = False
    with proxy.connect() as raw, context.wrap_socket(raw, server_hostname=name, session=session) as sock:
        yield sock


def peer_dns_names(sock: ssl.SSLSocket) -> set[str]:
    """Return the DNS names in the peer's certificate."""
    der = sock.getpeercert(binary_form=True)
    assert der is not None
    names = x509.load_der_x509_certificate(der).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    return set(names.value.get_values_for_type(x509.DNSName))


def announced_cas(port: int, *options: str) -> list[str]:
    """Return the CA names in a server's request for a client certificate, using `openssl s_client`."""
    command = ["openssl", "s_client", "-connect", f"127.0.0.1:{port}", "-nameopt", "RFC2253", *options]
    output = subprocess.run(command, input="", capture_output=True, text=True, timeout=60, check=False).stdout
    assert "Server certificate" in output
    lines = output.partition("Acceptable client certificate CA names")[2].splitlines()
    return sorted(line for line in lines if line.startswith("OU="))


def handshakes(proxy: Proxy, result: str) -> float:
    by_result = proxy.reading.refresh().sum_by("lb_tls_handshakes_total", "result")
    return by_result.get((result,), 0)


def ask(sock: ssl.SSLSocket, raw_bytes: bytes = GET) -> tuple[bytes, bytes]:
    sock.sendall(raw_bytes)
    return read_response(sock)


def tls_origin(
    script: Callable[[Connection, int], None],
    cert: trustme.LeafCert = BACKEND,
    *,
    asks: bool = False,
    alpn: Iterable[str] = (),
) -> Origin:
    """Make a TLS backend. With `asks`, it requires a client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    cert.configure_cert(context)
    if alpn:
        context.set_alpn_protocols(alpn)
    if asks:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=PEM_FILES["ca"].decode())

    def secured(connection: Connection, number: int) -> None:
        connection.sock = context.wrap_socket(connection.sock, server_side=True)
        script(connection, number)

    return Origin(secured)


def tls_endpoint(origin: Origin, host: str = "127.0.0.1", key: str = "") -> Endpoint:
    address = f"https://{origin.address}"
    return Endpoint(key or address, address, host=host)


def upstream(**tls: object) -> Upstream:
    return Upstream("app", tls=UpstreamTls(**({"ca": "ca"} | tls)))  # type: ignore[arg-type]
