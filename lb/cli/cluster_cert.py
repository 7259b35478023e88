"""
`lb cluster cert`: create a private cluster CA and member certificates.

Members trust only the cluster CA, so no public CA is involved. Keys are generated locally and stay
in the CA directory. Importing `cryptography` takes 40 ms, so the module is loaded only when needed.
"""

from __future__ import annotations

import json
import os
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import (
    SECP256R1,
    EllipticCurvePrivateKey,
    generate_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lb.cli.atomic_write import OWNER_ONLY, ExistsError, save
from lb.cli.options import output_option
from lb.cli.output import print_json, put, say, wants_json
from lb.errors import OperatorError, UsageError
from lb.renames import CA_FILES, renamed

NAME = re.compile(r"[A-Za-z0-9_.-]{1,63}")  # The config's syntax for member names.
AUTHORITY = "cluster-ca"
CA_DAYS = 3650
MEMBER_DAYS = 825
CLOCKS_DIFFER = timedelta(hours=1)  # Backdate certificates to allow for clock skew.
READABLE = 0o644
PRIVATE_FOLDER = 0o700


@click.command()
@output_option
@click.option(
    "--ca-dir",
    required=True,
    metavar="DIR",
    help="Directory of the cluster CA. It is created if it does not exist.",
)
@click.option(
    "--days",
    type=click.IntRange(1, CA_DAYS),
    default=MEMBER_DAYS,
    show_default=True,
    help="Number of days for which the certificate is valid.",
)
@click.option("--renew", is_flag=True, help="Replace the member's existing certificate and key.")
@click.argument("name")
def cert(name: str, ca_dir: str, days: int, renew: bool) -> None:
    """Create a TLS certificate for a cluster member.

    Writes NAME.pem and NAME.key to the CA directory. If the directory has no cluster CA yet, the CA
    is created first.

    Do not copy cluster-ca.key to the instances: anyone who has that key can create a member
    certificate.

    \b
    Examples:
      lb cluster cert a --ca-dir cluster-ca
      lb cluster cert a --ca-dir cluster-ca --renew
    """
    if NAME.fullmatch(name) is None or name == AUTHORITY:
        raise UsageError(
            f'"{name}" is not a valid member name',
            f"use 1 to 63 letters, digits, underscores, hyphens or dots; {AUTHORITY} is reserved",
        )
    folder = Path(ca_dir)
    made = _make_authority(folder)
    expires = _make_member(folder, name, days, renew)
    files = {word: str(folder / f"{name}.{end}") for word, end in (("cert", "pem"), ("key", "key"))}
    files["ca"] = str(folder / "cluster-ca.pem")
    if wants_json():
        print_json({"name": name, **files, "expires": expires.isoformat(), "new_ca": made})
        return
    if made:
        say(
            f"created the cluster CA: {folder}/cluster-ca.pem and cluster-ca.key (keep this key"
            " secret)"
        )
    say(f"created {files['cert']} and {files['key']}, valid until {expires:%Y-%m-%d}")
    say(
        f"copy {name}.pem, {name}.key and cluster-ca.pem to {name}, and add this to its config"
        " file:"
    )
    tls = ", ".join(
        f"{word} = {json.dumps(os.path.basename(path))}" for word, path in files.items()
    )
    put("[cluster]")
    put(f"tls = {{ {tls} }}")


def _make_authority(folder: Path) -> bool:
    """Create the CA. Return False if it already exists."""
    pem, key = folder / "cluster-ca.pem", folder / "cluster-ca.key"
    if pem.exists() and key.exists():
        return False
    for old, new in CA_FILES.items():
        if (folder / old).exists():  # Existing members would not trust a new CA.
            raise OperatorError(renamed(old, new), f"rename {folder / old} to {new}, and try again")
    if pem.exists() or key.exists():
        missing = key if pem.exists() else pem
        raise OperatorError(
            f"{missing} is missing; the CA needs both its certificate and its key",
            "restore the file, or use another directory to create a new CA",
        )
    try:
        folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
    except OSError as error:
        raise OperatorError(f"cannot create {folder}: {error.strerror}") from None
    own = new_key()
    certificate = _authority(own)
    save(key, key_pem(own), OWNER_ONLY)
    save(pem, pem_of(certificate), READABLE)
    return True


def _make_member(folder: Path, name: str, days: int, renew: bool) -> datetime:
    own = new_key()
    ca_pem, ca_key = _load_authority(folder)
    if ca_pem.not_valid_after_utc < datetime.now(UTC):
        raise OperatorError(
            f"the CA in {folder} expired on {ca_pem.not_valid_after_utc:%Y-%m-%d}",
            "create a new CA in another directory, and add both CA certificates to each member's"
            " cluster.tls.ca file before you switch",
        )
    certificate = _member(name, own, ca_pem, ca_key, days)
    contents = {
        folder / f"{name}.key": (key_pem(own), OWNER_ONLY),
        folder / f"{name}.pem": (pem_of(certificate), READABLE),
    }
    for path in contents:
        if path.exists() and not renew:
            raise ExistsError(f"{path} already exists", "use --renew to replace it")
    for path, (content, mode) in contents.items():
        save(path, content, mode)
    return certificate.not_valid_after_utc


def _load_authority(folder: Path) -> tuple[x509.Certificate, EllipticCurvePrivateKey]:
    try:
        certificate = x509.load_pem_x509_certificate((folder / "cluster-ca.pem").read_bytes())
        key = serialization.load_pem_private_key((folder / "cluster-ca.key").read_bytes(), None)
    except (OSError, ValueError, TypeError) as error:
        raise OperatorError(f"cannot read the CA in {folder}: {error}") from None
    if not isinstance(key, EllipticCurvePrivateKey):
        raise OperatorError(
            f"{folder}/cluster-ca.key is not an elliptic curve key",
            "use a CA that `lb cluster cert` created",
        )
    if certificate.public_key() != key.public_key():
        raise OperatorError(f"cluster-ca.pem and cluster-ca.key in {folder} do not match")
    return certificate, key


def _authority(own: EllipticCurvePrivateKey) -> x509.Certificate:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Accord group")])
    builder = (
        dated(CA_DAYS)
        .subject_name(name)
        .issuer_name(name)
        .public_key(own.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(own.public_key()), critical=False)
    )
    return builder.sign(own, hashes.SHA256())


def _member(
    name: str,
    own: EllipticCurvePrivateKey,
    ca_pem: x509.Certificate,
    ca_key: EllipticCurvePrivateKey,
    days: int,
) -> x509.Certificate:
    both_ways = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    builder = (
        dated(days, ca_pem.not_valid_after_utc)
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(ca_pem.subject)
        .public_key(own.public_key())
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(both_ways), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(own.public_key()), critical=False)
        .add_extension(authority, critical=False)
    )
    return builder.sign(ca_key, hashes.SHA256())


def dated(days: int, last: datetime | None = None) -> x509.CertificateBuilder:
    """
    Return a builder for a certificate that expires in `days`, or at `last` if that is earlier.
    """
    now = datetime.now(UTC)
    end = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCKS_DIFFER)
        .not_valid_after(end if last is None else min(end, last))
    )


def usage(*, signs_certificates: bool) -> x509.KeyUsage:
    """Return the key usage extension for a CA or for a leaf certificate."""
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def new_key() -> EllipticCurvePrivateKey:
    """Generate a P-256 private key."""
    return generate_private_key(SECP256R1())


def key_pem(key: EllipticCurvePrivateKey) -> bytes:
    """Encode a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def pem_of(certificate: x509.Certificate) -> bytes:
    """Encode a certificate as PEM."""
    return certificate.public_bytes(serialization.Encoding.PEM)
