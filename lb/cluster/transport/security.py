"""
TLS contexts and credentials for peer connections: a shared secret or CA-signed certificates.

This module loads the files and extracts the names from certificates. It does not decide which peers
are admitted.

With a shared secret, the certificate is random. A certificate or a pre-shared key that was derived from
the secret would let an attacker test guesses of the secret offline.
"""

import ssl
from dataclasses import field
from datetime import UTC, datetime
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from lb.cluster.transport.handshake import AuthMode
from lb.config.files.certificates import (
    BadCertificateError,
    CaBundle,
    CertKeyPair,
    read_ca_bundle,
    read_cert_and_key,
)
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.errors import OperatorError
from lb.net.tls import load_cert_and_key, new_context
from lb.support.fast_dataclass import dataclass
from lb.support.lazy_import import LazyModule

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
else:  # A standalone instance never needs these.
    x509 = LazyModule("cryptography.x509")
    hashes = LazyModule("cryptography.hazmat.primitives.hashes")
    serialization = LazyModule("cryptography.hazmat.primitives.serialization")
    ec = LazyModule("cryptography.hazmat.primitives.asymmetric.ec")

SECRETS_MAX: Final = 2
_SELF_SIGNED_CODES: Final = (18, 19)  # X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT and .._IN_CHAIN.
_NO_MEMBER: Final = "the peer does not support TLS 1.3, so it is not a cluster member"
_TLS_ERROR_TEXTS: Final = {  # Keyed by OpenSSL reason string.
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

    def read(self) -> tuple[CertKeyPair, CaBundle]:
        """Load the files. Raise OperatorError if they are unusable."""
        return read_cert_and_key(self.cert, self.key), read_ca_bundle(self.ca)


@dataclass(frozen=True, slots=True)
class TlsContexts:
    """The TLS contexts, the fingerprint of the certificate that `server` presents, and the trusted CAs."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    fingerprint: bytes
    cas: frozenset[bytes] = frozenset()


@dataclass(slots=True)
class PeerCredentials:
    """
    The credentials for peer connections, created by `none`, `secret` or `tls`.

    `reload` and `update_from` update them for future handshakes. Changing the mode requires a
    restart.
    """

    mode: AuthMode
    contexts: TlsContexts = field(repr=False)
    secrets: tuple[bytes, ...] = field(default=(b"",), repr=False)
    files: TlsFiles | None = None
    _loaded: tuple[CertKeyPair, CaBundle] | None = field(default=None, repr=False)

    @classmethod
    def none(cls) -> PeerCredentials:
        """Use no authentication, which restricts connections to loopback."""
        return cls(AuthMode.NONE, _self_signed_contexts())

    @classmethod
    def secret(cls, secrets: tuple[bytes, ...]) -> PeerCredentials:
        """Use a shared secret, or two during rotation. Outbound handshakes use the first."""
        _validate_secrets(secrets)
        return cls(AuthMode.SECRET, _self_signed_contexts(), secrets)

    @classmethod
    def tls(cls, cert: str, key: str, ca: str) -> PeerCredentials:
        """Use mutual TLS with the cluster CA. Raise OperatorError if the files are unusable."""
        files = TlsFiles(cert, key, ca)
        loaded = files.read()
        return cls(AuthMode.CERTIFICATES, _mutual_tls_contexts(*loaded), files=files, _loaded=loaded)

    def reload(self) -> bool:
        """
        Reload the certificate files and return whether they changed. Blocks, so use a thread.

        Raises:
            OperatorError: The files are unusable. The previous certificates stay in use.
        """
        if self.files is None or (loaded := self.files.read()) == self._loaded:
            return False
        self.contexts, self._loaded = _mutual_tls_contexts(*loaded), loaded
        return True

    def update_from(self, other: PeerCredentials) -> None:
        """Switch to the credentials of a new config. Raise OperatorError if the mode differs."""
        if other.mode is not self.mode:
            raise OperatorError(
                "changing the cluster's authentication method (secret, TLS, none) requires a restart",
                "restart the instances one after another",
            )
        self.secrets, self.files, self._loaded = other.secrets, other.files, other._loaded
        self.contexts = other.contexts


def cert_fingerprint(certificate: bytes) -> bytes:
    """Return the SHA-256 fingerprint of a DER-encoded certificate, for channel binding."""
    return sha256(certificate).digest()


def cert_names(certificate: dict[str, Any]) -> tuple[str, ...]:
    """Return the common name and DNS subject alternative names of a verified certificate."""
    common = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    others = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]
    return tuple(dict.fromkeys([*common, *others]))


def trusted_cas(context: ssl.SSLContext) -> frozenset[bytes]:
    """Return the DER-encoded CA certificates that `context` trusts."""
    return frozenset(context.get_ca_certs(binary_form=True))


def _validate_secrets(secrets: tuple[bytes, ...]) -> None:
    if not secrets or not all(secrets):
        raise OperatorError("the cluster secret is empty", "generate one with `openssl rand -hex 32`")
    if len(secrets) > SECRETS_MAX:
        raise OperatorError(
            f"too many cluster secrets ({len(secrets)})",
            f"list at most {SECRETS_MAX}: the current secret, and the previous or next one",
        )


def _self_signed_contexts() -> TlsContexts:
    """
    Create TLS contexts with an ephemeral self-signed certificate.

    The handshake proof authenticates the certificate. It is never stored and identifies no member,
    and its validity period is not checked.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.oid.NameOID.COMMON_NAME, "accord member")])
    cert = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    server, client = (_new_tls_context(ssl.PROTOCOL_TLS_SERVER), _new_tls_context(ssl.PROTOCOL_TLS_CLIENT))
    load_cert_and_key(server, cert.public_bytes(serialization.Encoding.PEM) + secret)
    return TlsContexts(server, client, cert_fingerprint(cert.public_bytes(serialization.Encoding.DER)))


def _mutual_tls_contexts(pair: CertKeyPair, ca: CaBundle) -> TlsContexts:
    """Create mutual TLS contexts that present `pair` and trust only the cluster CA."""
    server, client = (_new_tls_context(ssl.PROTOCOL_TLS_SERVER), _new_tls_context(ssl.PROTOCOL_TLS_CLIENT))
    try:
        for context in (server, client):
            # These contexts do not load the system's CA certificates.
            context.load_verify_locations(cadata=ca.pem.decode())
            load_cert_and_key(context, pair.pem)
            context.verify_mode = ssl.CERT_REQUIRED
    except ssl.SSLError as error:
        raise BadCertificateError(f"cluster TLS error: {error.reason or error}") from None
    der = x509.load_pem_x509_certificate(pair.pem).public_bytes(serialization.Encoding.DER)
    return TlsContexts(server, client, cert_fingerprint(der), trusted_cas(server))


def _new_tls_context(side: int) -> ssl.SSLContext:
    context = new_context(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Member names are not host names: see `cert_names`.
    context.verify_mode = ssl.CERT_NONE
    if side == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # Disable resumption, so that certificates are always presented.
        context.options |= ssl.OP_NO_TICKET
    return context


def describe_tls_error(error: OSError) -> str:
    """Describe a connection or TLS error, in plain language for the known cases."""
    reason = getattr(error, "reason", None) or ""
    if getattr(error, "verify_code", 0) in _SELF_SIGNED_CODES:
        reason = "UNVOUCHED"
    fallback = "no response" if isinstance(error, TimeoutError) else "the connection was interrupted"
    return _TLS_ERROR_TEXTS.get(reason) or error.strerror or str(error) or fallback


def load_credentials(config: ClusterConfig) -> PeerCredentials:
    """Return the credentials that `config` specifies. Raise OperatorError if they are unusable."""
    if config.tls is not None:
        return PeerCredentials.tls(config.tls.cert, config.tls.key, config.tls.ca)
    if config.secret:
        return PeerCredentials.secret(tuple(secret.encode() for secret in config.secret))
    return PeerCredentials.none()
