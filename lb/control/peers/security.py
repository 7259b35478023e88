"""What guards the connections between members: TLS, and a secret or the group's own certificates.

Reads files and makes contexts; who a certificate names is judged here, whom to believe is not.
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

from lb.config.certificates import BadCertificateError, Bundle, Pair, read_bundle, read_pair
from lb.config.schema import Group as GroupConfig
from lb.control.peers.handshake import Mode
from lb.errors import OperatorError
from lb.pem import load_pair, new_context

SECRETS_MAX: Final = 2
_UNVOUCHED: Final = (18, 19)  # X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT and .._IN_CHAIN.
_NO_MEMBER: Final = "the peer does not support TLS 1.3, so it is not a cluster member"
_WORDS: Final = {  # By OpenSSL's reasons.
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
    """Where a member's certificate lies, its key, and the authority of its group."""

    cert: str
    key: str
    ca: str

    def read(self) -> tuple[Pair, Bundle]:
        """Read them. OperatorError: they cannot be used."""
        return read_pair(self.cert, self.key), read_bundle(self.ca)


@dataclass(frozen=True, slots=True)
class Contexts:
    """What TLS is spoken with; `fingerprint` is of the certificate that `server` shows."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    fingerprint: bytes


@dataclass(slots=True)
class Security:
    """
    Made by `none`, `secret` or `tls`; `reload` and `adopt` change it for handshakes to come.

    Which of the three it is stays as it is: that needs a restart.
    """

    mode: Mode
    contexts: Contexts = field(repr=False)
    secrets: tuple[bytes, ...] = field(default=(b"",), repr=False)
    files: TlsFiles | None = None
    _read: tuple[Pair, Bundle] | None = field(default=None, repr=False)

    @classmethod
    def none(cls) -> Security:
        """Only this machine: neither end of a connection may be elsewhere."""
        return cls(Mode.NONE, _drawn())

    @classmethod
    def secret(cls, secrets: tuple[bytes, ...]) -> Security:
        """One secret that all members have; two while it changes. The first is the one sent."""
        _judge(secrets)
        return cls(Mode.SECRET, _drawn(), secrets)

    @classmethod
    def tls(cls, cert: str, key: str, ca: str) -> Security:
        """Certificates of the group's own authority. OperatorError: they cannot be used."""
        files = TlsFiles(cert, key, ca)
        read = files.read()
        return cls(Mode.CERTIFICATES, _vouched_for(*read), files=files, _read=read)

    def reload(self) -> bool:
        """
        Read the files again and say whether they brought anything new.

        OperatorError: they cannot be used, and what was read before stays in use. It reads from
        the disk, so it belongs on a thread.
        """
        if self.files is None or (read := self.files.read()) == self._read:
            return False
        self.contexts, self._read = _vouched_for(*read), read
        return True

    def adopt(self, other: Security) -> None:
        """Go on with another's secrets or files, which a new configuration named."""
        if other.mode is not self.mode:
            raise OperatorError(
                "changing the cluster's authentication method (secret, TLS, none) requires a "
                "restart",
                "restart the instances one after another",
            )
        self.secrets, self.files, self._read = other.secrets, other.files, other._read
        self.contexts = other.contexts


def fingerprint_of(certificate: bytes) -> bytes:
    """Return what a proof covers of a certificate, which is in DER."""
    return sha256(certificate).digest()


def names_of(certificate: dict[str, Any]) -> tuple[str, ...]:
    """Return whom a verified certificate names: its subject's common name and its DNS names."""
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
    Draw a certificate that nobody vouches for: what is proved by the secret covers it.

    It is kept nowhere and says nothing, and nobody looks at its dates.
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
    """Show a certificate of the group's authority, and believe that authority alone."""
    server, client = _context(ssl.PROTOCOL_TLS_SERVER), _context(ssl.PROTOCOL_TLS_CLIENT)
    try:
        for context in (server, client):
            # A context of this kind knows none of the system's.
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
    context.check_hostname = False  # Names of members are no host names: see `names_of`.
    context.verify_mode = ssl.CERT_NONE
    if side == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # Every connection shows its certificate.
        context.options |= ssl.OP_NO_TICKET
    return context


def told_of_tls(error: OSError) -> str:
    """Say why there is no TLS with somebody, in an operator's words where there are any."""
    reason = getattr(error, "reason", None) or ""
    if getattr(error, "verify_code", 0) in _UNVOUCHED:
        reason = "UNVOUCHED"
    unsaid = "no response" if isinstance(error, TimeoutError) else "the connection was interrupted"
    return _WORDS.get(reason) or error.strerror or str(error) or unsaid


def security_of(config: GroupConfig) -> Security:
    """Return how members prove to each other who they are. OperatorError: it can't be used."""
    if config.tls is not None:
        return Security.tls(config.tls.cert, config.tls.key, config.tls.ca)
    if config.secret:
        return Security.secret(tuple(secret.encode() for secret in config.secret))
    return Security.none()
