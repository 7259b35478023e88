"""Creates keys and certificates. Importing `cryptography` is slow, so import this module only when needed."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import (
    SECP256R1,
    EllipticCurvePrivateKey,
    generate_private_key,
)

CLOCK_SKEW = timedelta(hours=1)  # Backdate certificates to allow for clock skew.


def new_cert_builder(days: int, not_after: datetime | None = None) -> x509.CertificateBuilder:
    """
    Return a builder for a certificate that expires in `days`, or at `not_after` if that is earlier.
    """
    now = datetime.now(UTC)
    end = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(end if not_after is None else min(end, not_after))
    )


def key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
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


def generate_key() -> EllipticCurvePrivateKey:
    """Generate a P-256 private key."""
    return generate_private_key(SECP256R1())


def key_to_pem(key: EllipticCurvePrivateKey) -> bytes:
    """Encode a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def cert_to_pem(certificate: x509.Certificate) -> bytes:
    """Encode a certificate as PEM."""
    return certificate.public_bytes(serialization.Encoding.PEM)
