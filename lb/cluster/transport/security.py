"""
TLS contexts and credentials for peer connections: a shared secret or CA-signed certificates.

This module loads the files and extracts the names from certificates. It does not decide which peers
are admitted.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from lb.cluster.transport.handshake import Mode
from lb.config.certificates import BadCertificateError, Bundle, Pair, read_bundle, read_pair
from lb.config.schema import Group as GroupConfig
from lb.errors import OperatorError
from lb.net.tls import load_pair, new_context

SECRETS_MAX: Final = 2
_UNVOUCHED: Final = (18, 19)  # X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT and .._IN_CHAIN.
_NO_MEMBER: Final = "the peer does not support TLS 1.3, so it is not a cluster member"
_WORDS: Final = {  # Keyed by OpenSSL reason string.
    "UNVOUCHED": "the peer's certificate is from an untrusted CA: check its `cluster.tls`",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": (
        "the peer sent no certificate: check that it has `cluster.tls` set"
    ),
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": (
        "the peer requires a cluster certificate because it has `cluster.tls` set"
    ),
    "DECRYPTION_FAILED_OR_BAD_RECORD_MAC": "the peer's data was altered in transit",
    "WRONG_VERSION_NUMBER": _NO_MEMBER,
    "UNSUPPORTED_PROTOCOL": _NO_MEMBER,
    "TLSV1_ALERT_PROTOCOL_VERSION": _NO_MEMBER,
}


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of a member's certificate, its private key and the cluster CA certificate."""

    cert: str
    key: str
    ca: str

    def read(self) -> tuple[Pair, Bundle]:
        """Load the files. Raise OperatorError if they are unusable."""
        return read_pair(self.cert, self.key), read_bundle(self.ca)


@dataclass(frozen=True, slots=True)
class Contexts:
    """The TLS contexts, and the fingerprint of the certificate that `server` presents."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    fingerprint: bytes


@dataclass(slots=True)
class Security:
    """
    The credentials for peer connections, created by `none`, `secret` or `tls`.

    `reload` and `adopt` update them for future handshakes. Changing the mode requires a restart.
    """

    mode: Mode
    contexts: Contexts = field(repr=False)
    secrets: tuple[bytes, ...] = field(default=(b"",), repr=False)
    files: TlsFiles | None = None
    _read: tuple[Pair, Bundle] | None = field(default=None, repr=False)

    @classmethod
    def none(cls) -> Security:
        """Use no authentication, which restricts connections to loopback."""
        return cls(Mode.NONE, _drawn())

    @classmethod
    def secret(cls, secrets: tuple[bytes, ...]) -> Security:
        """Use a shared secret, or two during rotation. Outbound handshakes use the first."""
        _judge(secrets)
        return cls(Mode.SECRET, _drawn(), secrets)

    @classmethod
    def tls(cls, cert: str, key: str, ca: str) -> Security:
        """Use mutual TLS with the cluster CA. Raise OperatorError if the files are unusable."""
        files = TlsFiles(cert, key, ca)
        read = files.read()
        return cls(Mode.CERTIFICATES, _vouched_for(*read), files=files, _read=read)

    def reload(self) -> bool:
        """
        Reload the certificate files and return whether they changed. Blocks, so use a thread.

        Raises:
            OperatorError: The files are unusable. The previous certificates stay in use.
        """
        if self.files is None or (read := self.files.read()) == self._read:
            return False
        self.contexts, self._read = _vouched_for(*read), read
        return True

    def adopt(self, other: Security) -> None:
        """Switch to the credentials of a new config. Raise OperatorError if the mode differs."""
        if other.mode is not self.mode:
            raise OperatorError(
                "changing the cluster's authentication method (secret, TLS, none) requires a "
                "restart",
                "restart the instances one after another",
            )
        self.secrets, self.files, self._read = other.secrets, other.files, other._read
        self.contexts = other.contexts


def fingerprint_of(certificate: bytes) -> bytes:
    """Return the SHA-256 fingerprint of a DER-encoded certificate, for channel binding."""
    return sha256(certificate).digest()


def names_of(certificate: dict[str, Any]) -> tuple[str, ...]:
    """Return the common name and DNS subject alternative names of a verified certificate."""
    common = [
        value
        for part in certificate.get("subject", ())
        for key, value in part
        if key == "commonName"
    ]
    others = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]
    return tuple(dict.fromkeys([*common, *others]))


def _judge(secrets: tuple[bytes, ...]) -> None:
    if not secrets or not all(secrets):
        raise OperatorError(
            "the cluster secret is empty", "generate one with `openssl rand -hex 32`"
        )
    if len(secrets) > SECRETS_MAX:
        raise OperatorError(
            f"too many cluster secrets ({len(secrets)})",
            f"list at most {SECRETS_MAX}: the current secret, and the previous or next one",
        )


def _drawn() -> Contexts:
    """
    Create TLS contexts with an ephemeral self-signed certificate.

    The handshake proof authenticates the certificate. It is never stored and identifies no member,
    and its validity period is not checked.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    whose = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "accord member")])
    made = (
        x509.CertificateBuilder()
        .subject_name(whose)
        .issuer_name(whose)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    server, client = _context(ssl.PROTOCOL_TLS_SERVER), _context(ssl.PROTOCOL_TLS_CLIENT)
    load_pair(server, made.public_bytes(Encoding.PEM) + secret)
    return Contexts(server, client, fingerprint_of(made.public_bytes(Encoding.DER)))


def _vouched_for(pair: Pair, authority: Bundle) -> Contexts:
    """Create mutual TLS contexts that present `pair` and trust only the cluster CA."""
    server, client = _context(ssl.PROTOCOL_TLS_SERVER), _context(ssl.PROTOCOL_TLS_CLIENT)
    try:
        for context in (server, client):
            # These contexts do not load the system's CA certificates.
            context.load_verify_locations(cadata=authority.pem.decode())
            load_pair(context, pair.pem)
            context.verify_mode = ssl.CERT_REQUIRED
    except ssl.SSLError as error:
        raise BadCertificateError(f"cluster TLS error: {error.reason or error}") from None
    shown = x509.load_pem_x509_certificate(pair.pem).public_bytes(Encoding.DER)
    return Contexts(server, client, fingerprint_of(shown))


def _context(side: int) -> ssl.SSLContext:
    context = new_context(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Member names are not host names: see `names_of`.
    context.verify_mode = ssl.CERT_NONE
    if side == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # Disable resumption, so that certificates are always presented.
        context.options |= ssl.OP_NO_TICKET
    return context


def told_of_tls(error: OSError) -> str:
    """Describe a connection or TLS error, in plain language for the known cases."""
    reason = getattr(error, "reason", None) or ""
    if getattr(error, "verify_code", 0) in _UNVOUCHED:
        reason = "UNVOUCHED"
    unsaid = "no response" if isinstance(error, TimeoutError) else "the connection was interrupted"
    return _WORDS.get(reason) or error.strerror or str(error) or unsaid


def security_of(config: GroupConfig) -> Security:
    """Return the credentials that `config` specifies. Raise OperatorError if they are unusable."""
    if config.tls is not None:
        return Security.tls(config.tls.cert, config.tls.key, config.tls.ca)
    if config.secret:
        return Security.secret(tuple(secret.encode() for secret in config.secret))
    return Security.none()
