"""A malicious or impersonated CA cannot install bad certificates or reach other services."""

import json
import signal
import ssl
import threading
from collections.abc import Callable, Iterator
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import trustme
from acme import errors
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from josepy.b64 import b64decode

from lb.certificates.account import AcmeAccount
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order import RESPONSE_BYTES_MAX, order_certificate
from lb.certificates.order.order_server import _raise_timeout

NAME = "shop.example"
RawResponse = tuple[int, dict[str, str], bytes]


class FaultyCa(ThreadingHTTPServer):
    """A CA that accepts every request; `overrides` overrides its responses by path."""

    daemon_threads = True

    def __init__(self, workdir: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.overrides: dict[str, Callable[[], RawResponse]] = {}
        self.asked: list[str] = []
        self.authority = trustme.CA()
        self.ca = workdir / "ca.pem"
        self.authority.cert_pem.write_to_path(self.ca)
        self.url = f"https://127.0.0.1:{self.server_port}"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.authority.issue_cert("127.0.0.1").configure_cert(context)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.names = [NAME]
        self.key: Any = None  # A key that differs from the order's.
        self.chain = b""

    def handle_error(self, *_: object) -> None:
        """Ignore clients that disconnect during a response."""

    def say(self, path: str, body: bytes) -> RawResponse:
        if path in self.overrides:
            return self.overrides[path]()
        if path == "/finalize":
            payload = json.loads(b64decode(json.loads(body)["payload"]))
            self.chain = self.signed(x509.load_der_x509_csr(b64decode(payload["csr"])))
        place = {name: f"{self.url}/{name}" for name in ("order", "cert", "authz", "finalize")}
        ours = {"type": "dns", "value": NAME}
        placed = {
            "status": "valid",
            "identifiers": [ours],
            "authorizations": [place["authz"]],
            "finalize": place["finalize"],
            "certificate": place["cert"],
        }
        names = {"newNonce": "nonce", "newAccount": "account", "newOrder": "order"}
        order = answer(placed, 201, Location=place["order"])
        known = {
            "/dir": answer({name: f"{self.url}/{at}" for name, at in names.items()}),
            "/account": answer({"status": "valid"}, 201, Location=f"{self.url}/account/1"),
            "/authz": answer({"status": "valid", "identifier": ours, "challenges": []}),
            "/order": order,
            "/finalize": order,
            "/cert": (200, {}, self.chain),
        }
        return known.get(path, (200, {}, b""))

    def signed(self, csr: x509.CertificateSigningRequest) -> bytes:
        """Return a certificate for the names and key that the test chose."""
        issued = self.authority.issue_cert(*self.names)
        found = x509.load_pem_x509_certificate(issued.cert_chain_pems[0].bytes())
        builder = x509.CertificateBuilder(
            found.issuer, found.subject, self.key or csr.public_key(), found.serial_number
        )
        builder = builder.not_valid_before(found.not_valid_before_utc)
        builder = builder.not_valid_after(found.not_valid_after_utc)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        key = ec.generate_private_key(ec.SECP256R1())
        return (
            builder.add_extension(names, critical=False).sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
        )


class Handler(BaseHTTPRequestHandler):
    server: FaultyCa
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.asked.append(self.path)
        status, fields, content = self.server.say(self.path, body)
        self.send_response(status)
        named = {"Replay-Nonce": "bm9uY2U", "Content-Length": str(len(content)), **fields}
        for name, value in named.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_POST = do_HEAD = do_GET  # noqa: N815 - their names

    def log_message(self, *_: object) -> None:
        """Suppress logging."""


def answer(plain: object, status: int = 200, **fields: str) -> RawResponse:
    return status, {"Content-Type": "application/json", **fields}, json.dumps(plain).encode()


@pytest.fixture
def faulty_ca(tmp_path: Path) -> Iterator[FaultyCa]:
    with FaultyCa(tmp_path) as made:
        thread = threading.Thread(target=made.serve_forever, args=(0.05,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@cache
def account() -> AcmeAccount:
    """Return an account that tests share, because deriving its key is slow on purpose."""
    return AcmeAccount(b"a secret of the tests, 0123456789")


def order_request(faulty_ca: FaultyCa) -> msg.OrderRequest:
    return msg.OrderRequest(NAME, account().pem, f"{faulty_ca.url}/dir", str(faulty_ca.ca))


def ordered(faulty_ca: FaultyCa) -> str:
    result = order_certificate(order_request(faulty_ca), lambda _: None)
    assert isinstance(result, msg.Issued)
    return result.pem


def test_ordered_certificate_is_stored(faulty_ca: FaultyCa) -> None:
    pem = ordered(faulty_ca)

    assert pem.count("BEGIN CERTIFICATE") == pem.count("PRIVATE KEY") / 2 == 1


def test_certificate_that_does_not_match_the_order_is_rejected(faulty_ca: FaultyCa) -> None:
    """It would replace a valid certificate."""
    faulty_ca.names = ["other.example"]
    with pytest.raises(Exception, match="for a different hostname"):
        ordered(faulty_ca)
    faulty_ca.names, faulty_ca.key = [NAME], ec.generate_private_key(ec.SECP256R1()).public_key()
    with pytest.raises(Exception, match="for a different key"):
        ordered(faulty_ca)
    for chain in (b"", b"hello", b"-----BEGIN PRIVATE KEY-----\nx\n"):
        faulty_ca.overrides["/cert"] = lambda chain=chain: (200, {}, chain)  # type: ignore[misc]
        with pytest.raises(Exception, match="invalid certificate"):
            ordered(faulty_ca)


@pytest.mark.parametrize("how", ["a redirect", "an address"])
def test_no_request_is_sent_to_an_unauthenticated_server(faulty_ca: FaultyCa, how: str) -> None:
    """For example, a cloud service or an admin API that only this machine can reach."""
    with ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as inside:
        inside.timeout = 0.2
        place = f"http://127.0.0.1:{inside.server_port}/latest/meta-data"
        if how == "a redirect":
            faulty_ca.overrides["/order"] = lambda: (307, {"Location": place}, b"")
        else:
            names = ("newNonce", "newAccount", "newOrder")
            faulty_ca.overrides["/dir"] = lambda: answer(dict.fromkeys(names, place))
        with pytest.raises(Exception, match="No connection adapters"):
            ordered(faulty_ca)


def test_redirects_are_limited(faulty_ca: FaultyCa) -> None:
    faulty_ca.overrides["/order"] = lambda: (307, {"Location": "/order"}, b"")

    with pytest.raises(Exception, match="30 redirects"):
        ordered(faulty_ca)


@pytest.mark.parametrize("path", ["/dir", "/order", "/cert"])
def test_endless_response_is_not_read(faulty_ca: FaultyCa, path: str) -> None:
    faulty_ca.overrides[path] = lambda: (200, {}, b" " * (RESPONSE_BYTES_MAX + 1))

    with pytest.raises(Exception, match="larger than 1048576 bytes"):
        ordered(faulty_ca)


def test_waiting_for_the_ca_is_limited(faulty_ca: FaultyCa) -> None:
    """A CA may ask for a retry in a year."""
    order_of = faulty_ca.say
    order = json.loads(order_of("/order", b"")[2]) | {"status": "processing"}
    place = {"Location": f"{faulty_ca.url}/order", "Retry-After": "31536000"}
    faulty_ca.overrides["/order"] = lambda: answer(order, 201, **place)
    before = signal.signal(signal.SIGALRM, _raise_timeout)
    signal.alarm(4)
    try:
        with pytest.raises(errors.TimeoutError):
            ordered(faulty_ca)
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)
