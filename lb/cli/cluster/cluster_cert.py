"""
`lb cluster cert`: create a private cluster CA and member certificates.

Members trust only the cluster CA, so no public CA is involved. Keys are generated locally and stay
in the CA directory. Importing `cryptography` takes 40 ms, so the module is loaded only when needed.
"""

import json
import os
import re
from datetime import UTC, datetime
from pathlib import Path

import click
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import (
    EllipticCurvePrivateKey,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from lb.cli.toolkit.options import output_option
from lb.cli.toolkit.output import echo, echo_err, print_json, wants_json
from lb.errors import ExistsError, OperatorError, UsageError
from lb.net.x509_builder import cert_to_pem, generate_key, key_to_pem, key_usage, new_cert_builder
from lb.storage.atomic_file import FILE_MODE, write_atomically

MEMBER_NAME = re.compile(r"[A-Za-z0-9_.-]{1,63}")  # The config's syntax for member names.
CA_NAME = "cluster-ca"
CA_DAYS = 3650
MEMBER_DAYS = 825
WORLD_READABLE = 0o644
PRIVATE_DIR_MODE = 0o700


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
    if MEMBER_NAME.fullmatch(name) is None or name == CA_NAME:
        raise UsageError(
            f'"{name}" is not a valid member name',
            f"use 1 to 63 letters, digits, underscores, hyphens or dots; {CA_NAME} is reserved",
        )
    directory = Path(ca_dir)
    ca_created = _create_ca(directory)
    expires = _create_member_cert(directory, name, days, renew)
    files = {kind: str(directory / f"{name}.{suffix}") for kind, suffix in (("cert", "pem"), ("key", "key"))}
    files["ca"] = str(directory / "cluster-ca.pem")
    if wants_json():
        print_json({"name": name, **files, "expires": expires.isoformat(), "new_ca": ca_created})
        return
    if ca_created:
        echo_err(
            f"created the cluster CA: {directory}/cluster-ca.pem and cluster-ca.key (keep this key secret)"
        )
    echo_err(f"created {files['cert']} and {files['key']}, valid until {expires:%Y-%m-%d}")
    echo_err(f"copy {name}.pem, {name}.key and cluster-ca.pem to {name}, and add this to its config file:")
    tls = ", ".join(f"{kind} = {json.dumps(os.path.basename(path))}" for kind, path in files.items())
    echo("[cluster]")
    echo(f"tls = {{ {tls} }}")


def _create_ca(directory: Path) -> bool:
    """Create the CA. Return False if it already exists."""
    pem, key = directory / "cluster-ca.pem", directory / "cluster-ca.key"
    if pem.exists() and key.exists():
        return False
    if pem.exists() or key.exists():
        missing = key if pem.exists() else pem
        raise OperatorError(
            f"{missing} is missing; the CA needs both its certificate and its key",
            "restore the file, or use another directory to create a new CA",
        )
    try:
        directory.mkdir(PRIVATE_DIR_MODE, parents=True, exist_ok=True)
    except OSError as error:
        raise OperatorError(f"cannot create {directory}: {error.strerror}") from None
    private_key = generate_key()
    certificate = _build_ca_cert(private_key)
    write_atomically(key, key_to_pem(private_key), FILE_MODE)
    write_atomically(pem, cert_to_pem(certificate), WORLD_READABLE)
    return True


def _create_member_cert(directory: Path, name: str, days: int, renew: bool) -> datetime:
    private_key = generate_key()
    ca_pem, ca_key = _load_ca(directory)
    if ca_pem.not_valid_after_utc < datetime.now(UTC):
        raise OperatorError(
            f"the CA in {directory} expired on {ca_pem.not_valid_after_utc:%Y-%m-%d}",
            "create a new CA in another directory, and add both CA certificates to each member's"
            " cluster.tls.ca file before you switch",
        )
    certificate = _build_member_cert(name, private_key, ca_pem, ca_key, days)
    contents = {
        directory / f"{name}.key": (key_to_pem(private_key), FILE_MODE),
        directory / f"{name}.pem": (cert_to_pem(certificate), WORLD_READABLE),
    }
    for path in contents:
        if path.exists() and not renew:
            raise ExistsError(f"{path} already exists", "use --renew to replace it")
    for path, (content, mode) in contents.items():
        write_atomically(path, content, mode)
    return certificate.not_valid_after_utc


def _load_ca(directory: Path) -> tuple[x509.Certificate, EllipticCurvePrivateKey]:
    try:
        certificate = x509.load_pem_x509_certificate((directory / "cluster-ca.pem").read_bytes())
        key = serialization.load_pem_private_key((directory / "cluster-ca.key").read_bytes(), None)
    except (OSError, ValueError, TypeError) as error:
        raise OperatorError(f"cannot read the CA in {directory}: {error}") from None
    if not isinstance(key, EllipticCurvePrivateKey):
        raise OperatorError(
            f"{directory}/cluster-ca.key is not an elliptic curve key",
            "use a CA that `lb cluster cert` created",
        )
    if certificate.public_key() != key.public_key():
        raise OperatorError(f"cluster-ca.pem and cluster-ca.key in {directory} do not match")
    return certificate, key


def _build_ca_cert(private_key: EllipticCurvePrivateKey) -> x509.Certificate:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Accord group")])
    builder = (
        new_cert_builder(CA_DAYS)
        .subject_name(name)
        .issuer_name(name)
        .public_key(private_key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private_key.public_key()), critical=False)
    )
    return builder.sign(private_key, hashes.SHA256())


def _build_member_cert(
    name: str,
    private_key: EllipticCurvePrivateKey,
    ca_pem: x509.Certificate,
    ca_key: EllipticCurvePrivateKey,
    days: int,
) -> x509.Certificate:
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    builder = (
        new_cert_builder(days, ca_pem.not_valid_after_utc)
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(ca_pem.subject)
        .public_key(private_key.public_key())
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private_key.public_key()), critical=False)
        .add_extension(issuer_key_id, critical=False)
    )
    return builder.sign(ca_key, hashes.SHA256())
