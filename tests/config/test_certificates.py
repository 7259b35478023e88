"""Certificates that load successfully but would fail in use."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import AuthorityInformationAccessOID, ExtendedKeyUsageOID, NameOID

from config.harness import ConfigDir
from lb.config.values.match_values import MatchedHeaderName
from lb.net.tls import client_context

SITE = """
[listener.web]
address = "127.0.0.1:8443"
upstream = "app"
tls = {{ cert = "{cert}.pem", key = "a.key" }}
[upstream.app]
backends = ["127.0.0.1:1"]
"""


def as_certbot_leaves_them(
    workdir: Path,
    issuer_at: str = "http://r1.example/",
    usages: Sequence[x509.ObjectIdentifier] = (ExtendedKeyUsageOID.SERVER_AUTH,),
) -> None:
    """Write a certificate that links to its issuer, both alone and with the full chain."""
    key = ec.generate_private_key(ec.SECP256R1())
    issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "R1")])
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "a.example")])
    there = x509.UniformResourceIdentifier(issuer_at)
    access = x509.AccessDescription(AuthorityInformationAccessOID.CA_ISSUERS, there)
    now = datetime.now(UTC)
    signed = [
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.AuthorityInformationAccess([access]), critical=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(Encoding.PEM)
        for name in (subject, issuer)
    ]
    (workdir / "cert.pem").write_bytes(signed[0])
    (workdir / "fullchain.pem").write_bytes(b"".join(signed))
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (workdir / "a.key").write_bytes(secret)
    (workdir / "a.key").chmod(0o600)


def test_certificate_without_its_chain_causes_a_warning(workdir: ConfigDir) -> None:
    as_certbot_leaves_them(workdir.path)

    (warning,) = workdir.load(SITE.format(cert="cert")).warnings
    assert 'cert.pem lacks the intermediate certificate of "CN=R1"' in warning
    assert not workdir.load(SITE.format(cert="fullchain")).warnings


def test_root_from_a_ca_directory_is_trusted_by_clients(workdir: ConfigDir) -> None:
    as_certbot_leaves_them(workdir.path, "ldap:///CN=R1,CN=AIA,CN=Services")

    assert not workdir.load(SITE.format(cert="cert")).warnings


@pytest.mark.parametrize("usage", [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
def test_client_certificate_without_client_auth_causes_a_warning(
    workdir: ConfigDir, usage: x509.ObjectIdentifier
) -> None:
    as_certbot_leaves_them(workdir.path, usages=[usage])
    site = SITE.format(cert="fullchain").replace('"127.0.0.1:1"', '"https://127.0.0.1:1"')

    warnings = workdir.load(site + 'tls = { cert = "fullchain.pem", key = "a.key" }').warnings
    expected = "of upstream.app.tls, but its extendedKeyUsage lacks clientAuth"
    assert [expected in each for each in warnings] == [True] * (usage == ExtendedKeyUsageOID.SERVER_AUTH)


@pytest.mark.parametrize("name", ["Client-Cert", "X-Client-Cert-SAN", "x-client-cert-subject"])
def test_route_cannot_match_a_client_certificate_header(name: str) -> None:
    with pytest.raises(ValueError, match="any client could send this header"):
        MatchedHeaderName().parse(name)


@pytest.mark.parametrize("fault", ["another certificate", "indented"])
def test_chain_is_complete_only_with_the_issuer(workdir: ConfigDir, fault: str) -> None:
    as_certbot_leaves_them(workdir.path)
    leaf, whole = ((workdir.path / f"{name}.pem").read_text() for name in ("cert", "fullchain"))
    rest = " " + whole.removeprefix(leaf) if fault == "indented" else leaf
    (workdir.path / "bundle.pem").write_text(leaf + rest)

    (warning,) = workdir.load(SITE.format(cert="bundle")).warnings

    assert "lacks the intermediate certificate" in warning


@pytest.mark.parametrize(
    ("content", "remedy"),
    [
        (b"\x30\x82\x01\x00", "openssl x509 -inform der -in other.pem"),
        (b"-----BEGIN PKCS7-----\n", "openssl pkcs7 -print_certs"),
        (b"-----BEGIN CERTIFICATE REQUEST-----\n", "signing request"),
        ("-----BEGIN CERTIFICATE-----\n".encode("utf-16"), "save it as UTF-8"),
    ],
)
def test_certificate_in_another_format_is_explained(workdir: ConfigDir, content: bytes, remedy: str) -> None:
    as_certbot_leaves_them(workdir.path)
    workdir.write(content, "other.pem")

    assert remedy in workdir.errors(SITE.format(cert="other"))[0].hint


def test_byte_order_marks_of_joined_files_are_harmless(workdir: ConfigDir) -> None:
    as_certbot_leaves_them(workdir.path)
    whole = (workdir.path / "fullchain.pem").read_text().replace("-----BEGIN", "\ufeff-----BEGIN")
    workdir.write(whole.encode(), "joined.pem")

    assert not workdir.load(SITE.format(cert="joined")).warnings
    assert client_context(ca_certs=whole.encode()).cert_store_stats()["x509"] == 2
