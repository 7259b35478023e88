"""
Create a self-signed certificate for a name that public CAs do not issue for.

`lb run --tls` runs this as a subprocess, because that command becomes the instance and would otherwise keep
`cryptography` in memory permanently.
"""

import ipaddress
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lb.errors import OperatorError, format_cli_error
from lb.net.x509_builder import cert_to_pem, generate_key, key_to_pem, key_usage, new_cert_builder
from lb.storage.atomic_file import write_atomically
from lb.storage.certificate_backup import SELF_SIGNED_DAYS_LEFT_MIN

VALIDITY_DAYS = 397  # Browsers reject longer lifetimes.
WORLD_READABLE = 0o644
LOOPBACK = ("127.0.0.1", "::1")


def ensure_self_signed_cert(name: str, cert: Path, key: Path) -> None:
    """
    Create the certificate and key, unless a valid pair exists, which browsers may trust already.
    """
    if _can_reuse_cert_and_key(cert, key):
        return
    private_key = generate_key()
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    names = [name, *(LOOPBACK if name == "localhost" else ())]
    certificate = (
        new_cert_builder(VALIDITY_DAYS)
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(private_key.public_key())
        .add_extension(x509.SubjectAlternativeName(list(map(_to_subject_alt_name, names))), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private_key.public_key()), critical=False)
        # Each member has a certificate with this subject. Without this, OpenSSL tries only the first one.
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(private_key.public_key()), critical=False
        )
        .sign(private_key, hashes.SHA256())
    )
    write_atomically(key, key_to_pem(private_key))
    write_atomically(cert, cert_to_pem(certificate), WORLD_READABLE)


def _can_reuse_cert_and_key(cert: Path, key: Path) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(cert.read_bytes())
        key_matches = load_pem_private_key(key.read_bytes(), None).public_key() == certificate.public_key()
    except OSError, ValueError, TypeError:
        return False
    remaining = certificate.not_valid_after_utc - datetime.now(UTC)
    return key_matches and remaining > timedelta(days=SELF_SIGNED_DAYS_LEFT_MIN)


def _to_subject_alt_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


if __name__ == "__main__":
    try:
        ensure_self_signed_cert(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
    except OperatorError as error:
        sys.exit(format_cli_error(error))
