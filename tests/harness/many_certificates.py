"""Thousands of certificates, and a config that serves them. A benchmark uses this too."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def site_name(number: int) -> str:
    return f"s{number}.example.com"


def issue(directory: Path, number: int) -> bytes:
    """Create or replace a site's file, which holds a certificate and its key. Return the DER certificate."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, site_name(number))])
    validity = now - timedelta(days=1), now + timedelta(days=60)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *validity)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(site_name(number))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    draft = directory / "draft"
    draft.touch(0o600)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    draft.write_bytes(certificate.public_bytes(Encoding.PEM) + secret)
    os.replace(draft, directory / f"s{number}.pem")
    return certificate.public_bytes(Encoding.DER)


def sites_config(directory: Path, port: object, sites: int, routes: int, status: int = 200) -> str:
    """Return a listener for the sites, and routes `/pN/` that all respond with `status`."""
    files = (directory / f"s{number}.pem" for number in range(sites))
    pairs = ",\n".join(f'{{ cert = "{each}", key = "{each}" }}' for each in files)
    return f'[listener.web]\naddress = "127.0.0.1:{port}"\ntls = [{pairs}]\n' + "".join(
        f'[route.r{number}]\nhost = "{site_name(number % sites)}"\npath = "/p{number}/"\n'
        f"respond.status = {status}\n"
        for number in range(routes)
    )
