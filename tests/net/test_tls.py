"""Which certificates TLS contexts trust, regardless of Python's defaults."""

import datetime
import os
import ssl
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from lb.cli.toolkit.admin_client import make_tls_context
from lb.net.tls import client_context, load_cert_and_key

NOW = datetime.datetime.now(datetime.UTC)
DAY = datetime.timedelta(days=1)


def home_made() -> tuple[bytes, bytes]:
    """
    Return a CA and a server key pair like those from `openssl req -x509` and `x509 -req`.

    They lack the key usage and authority key identifier extensions that RFC 5280 requires.
    """
    keys = [ec.generate_private_key(ec.SECP256R1()) for _ in range(2)]
    names = [x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, each)]) for each in ("ca", "a")]
    extensions: list[x509.ExtensionType] = [
        x509.BasicConstraints(ca=True, path_length=None),
        x509.SubjectAlternativeName([x509.DNSName("a.example")]),
    ]
    ca, server = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(names[0])
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOW - DAY)
        .not_valid_after(NOW + DAY)
        .add_extension(extension, critical=False)
        .sign(keys[0], hashes.SHA256())
        .public_bytes(serialization.Encoding.PEM)
        for name, key, extension in zip(names, keys, extensions, strict=True)
    )
    key = keys[1].private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return ca, server + key


@pytest.fixture
def strict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each new context as strict as Python's default one."""
    make: Callable[..., ssl.SSLContext] = ssl.SSLContext.__new__

    def made(*terms: Any) -> ssl.SSLContext:
        context = make(*terms)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl.SSLContext, "__new__", made)


def shake_hands(client: ssl.SSLContext, pair: bytes) -> None:
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_cert_and_key(server, pair)
    one, other = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        client.wrap_bio(one, other, server_hostname="a.example"),
        server.wrap_bio(other, one, server_side=True),
    ]
    for _ in range(4):
        for side in sides:
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    assert sides[0].version() == "TLSv1.3"


def by_file(ca: bytes, workdir: Path) -> ssl.SSLContext:
    (workdir / "ca.pem").write_bytes(ca)
    return make_tls_context("", str(workdir / "ca.pem"))


@pytest.mark.usefixtures("strict")
@pytest.mark.parametrize("context", [by_file, lambda authority, _: client_context(ca_certs=authority)])
def test_home_made_ca_is_trusted(context: Callable[[bytes, Path], ssl.SSLContext], tmp_path: Path) -> None:
    ca, pair = home_made()
    shake_hands(context(ca, tmp_path), pair)

    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context(home_made()[0], tmp_path), pair)


POLICY = """\
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = policy
[policy]
CipherString = ECDHE-RSA-AES256-GCM-SHA384:@SECLEVEL=3
"""
DESCRIBE_CLIENT = """
from lb.net.tls import client_context
context = client_context()
print(context.security_level, *(each["name"] for each in context.get_ciphers() if "TLS_" not in each["name"]))
"""


def describe_client(openssl_config: Path) -> list[str]:
    """Return a client's security level and TLS 1.2 suites. OpenSSL reads its config once per process."""
    environ = {**os.environ, "OPENSSL_CONF": str(openssl_config)}
    return subprocess.check_output([sys.executable, "-c", DESCRIBE_CLIENT], env=environ, text=True).split()


def test_client_offers_the_suites_of_older_backends() -> None:
    assert {"ECDHE-RSA-AES128-SHA", "AES128-GCM-SHA256"} <= set(describe_client(Path(os.devnull)))


def test_client_follows_the_policy_of_the_system(tmp_path: Path) -> None:
    (tmp_path / "openssl.cnf").write_text(POLICY)

    assert describe_client(tmp_path / "openssl.cnf") == ["3", "ECDHE-RSA-AES256-GCM-SHA384"]
