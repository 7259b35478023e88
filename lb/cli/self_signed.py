"""
Create a self-signed certificate for a name that public CAs do not issue for.

This runs as a subprocess, because `lb run` becomes the instance and would otherwise keep
`cryptography` in memory permanently.
"""

from __future__ import annotations

import ipaddress
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lb.cli.atomic_write import OWNER_ONLY, save
from lb.cli.cluster_cert import READABLE, dated, key_pem, new_key, pem_of, usage
from lb.errors import OperatorError, told

DAYS = 397  # Browsers reject longer lifetimes.
DAYS_LEFT_MIN = 30  # Renew early, because an instance may run for a long time.
LOOPBACK = ("127.0.0.1", "::1")


def make(name: str, cert: Path, key: Path) -> None:
    """
    Create the certificate and key, unless a valid pair exists, which browsers may trust already.
    """
    if _is_good(cert, key):
        return
    own = new_key()
    whose = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    names = [name, *(LOOPBACK if name == "localhost" else ())]
    made = (
        dated(DAYS)
        .subject_name(whose)
        .issuer_name(whose)
        .public_key(own.public_key())
        .add_extension(x509.SubjectAlternativeName(list(map(_general, names))), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(own.public_key()), critical=False)
        .sign(own, hashes.SHA256())
    )
    save(key, key_pem(own), OWNER_ONLY)
    save(cert, pem_of(made), READABLE)


def _is_good(cert: Path, key: Path) -> bool:
    try:
        found = x509.load_pem_x509_certificate(cert.read_bytes())
        fits = load_pem_private_key(key.read_bytes(), None).public_key() == found.public_key()
    except (OSError, ValueError, TypeError):
        return False
    left = found.not_valid_after_utc - datetime.now(UTC)
    return fits and left > timedelta(days=DAYS_LEFT_MIN)


def _general(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


if __name__ == "__main__":
    try:
        make(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
    except OperatorError as error:
        sys.exit(told(error))
