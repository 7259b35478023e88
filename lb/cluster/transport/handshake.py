"""
The mutual authentication handshake that starts every peer connection.

    dialer -> answerer   HELLO    protocol range, authentication mode, nonce, identity claim
    answerer -> dialer   WELCOME  the same fields for the answerer
    dialer -> answerer   PROOF    HMAC of the transcript
    answerer -> dialer   PROOF    HMAC of the transcript
    both ways            READY    the peer is admitted (or REFUSED, with a reason)

The handshake runs inside TLS, but TLS alone may not authenticate the peer, because the certificate
can be self-signed at startup. Each proof is therefore an HMAC-SHA256, keyed with the cluster
secret, over HELLO, WELCOME and the fingerprint of the answerer's certificate. This binds both
nonces, claims and protocol ranges to the connection (channel binding): a man in the middle must
present its own certificate, and so receives a proof that the real answerer rejects. The two proofs
use different labels, which prevents reflection. The dialer proves first, so an attacker that merely
connects obtains nothing from which to guess the secret.

With certificates from the cluster CA, or on loopback without a secret, the same handshake runs with
an empty secret. `connection` checks the names in the certificate.

This module does no I/O and takes nonces as arguments. The wire format is specified in
docs/reference/peer-protocol.md.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

import orjson

from lb.errors import AccordError

MAGIC: Final = b"accrdgrp"
PROTOCOL: Final = (1, 1)  # The oldest and newest protocol versions supported.
NONCE_BYTES: Final = 32
BOOT_BYTES: Final = 8
ID_MAX: Final = (1 << 63) - 1
CLUSTER_ID_CHARS_MAX: Final = 64
NAME_CHARS_MAX: Final = 63
ADDRESS_CHARS_MAX: Final = 300
VERSION_CHARS_MAX: Final = 64
LEVEL_MAX: Final = 1 << 16
DETAIL_CHARS_MAX: Final = 500

# Magic, oldest and newest protocol version, mode, purpose, boot ID, nonce, length of the claim.
_GREETING: Final = struct.Struct("<8sHHBB8s32sH")
_LABEL: Final = b"accord members 1: "


class AuthMode(IntEnum):
    """How members authenticate each other."""

    NONE = 0  # No authentication; both ends must be on loopback.
    SECRET = 1
    CERTIFICATES = 2


class ConnectionPurpose(IntEnum):
    """The use that the initiating side declares for a connection."""

    LINK = 1  # Persistent, for consensus messages and RPCs.
    CALLS = 2  # Short-lived, for RPCs only.


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity that an instance presents. It is trusted only after the handshake."""

    cluster: str  # The cluster ID, or empty before joining.
    member: int  # The member ID, or 0 before joining.
    name: str
    address: str
    version: str
    build: str
    protocol: tuple[int, int]
    level: int

    @property
    def is_member(self) -> bool:
        """Whether the instance claims to be a member of a cluster."""
        return bool(self.cluster) and self.member > 0

    def to_bytes(self) -> bytes:
        """Encode the claim as JSON, without the protocol range, which is in the fixed header."""
        return orjson.dumps(
            {
                "group": self.cluster,
                "member": self.member,
                "name": self.name,
                "address": self.address,
                "version": self.version,
                "build": self.build,
                "level": self.level,
            }
        )


class Refusal(AccordError):  # noqa: N818  # Primarily a protocol response.
    """
    The reason for rejecting or closing a connection.

    `code` is a machine-readable word. `from_peer` is true if the peer sent the refusal.
    """

    def __init__(self, code: str, message: str, hint: str = "", *, from_peer: bool = False) -> None:
        super().__init__(message, hint)
        self.code = code
        self.from_peer = from_peer

    def to_bytes(self) -> bytes:
        """Encode the body of a REFUSED frame."""
        return orjson.dumps(
            {
                "code": self.code,
                "detail": self.message[:DETAIL_CHARS_MAX],
                "hint": self.hint[:DETAIL_CHARS_MAX],
            }
        )


def decode_refusal(body: bytes) -> Refusal:
    """Decode the body of a REFUSED frame. Its text comes from the peer and is untrusted."""
    fields = _parse_json_object(body)
    code, detail, hint = (fields.get(key) for key in ("code", "detail", "hint"))
    if not isinstance(code, str) or not isinstance(detail, str):
        return Refusal("refused", "no reason was given", from_peer=True)
    hint = hint if isinstance(hint, str) else ""
    return Refusal(code[:64], detail[:DETAIL_CHARS_MAX], hint[:DETAIL_CHARS_MAX], from_peer=True)


@dataclass(frozen=True, slots=True)
class HandshakeParams:
    """
    The local inputs to a handshake.

    Attributes:
        secrets: The accepted secrets; a dialer uses the first. In modes without a secret, this
            holds one empty value.
        boot_id: A random ID per process, which also detects a connection to the process itself.
    """

    claim: PeerIdentity
    mode: AuthMode
    secrets: tuple[bytes, ...]
    boot_id: bytes
    nonce: bytes


@dataclass(frozen=True, slots=True)
class Greeting:
    """A decoded HELLO or WELCOME frame."""

    mode: int
    purpose: ConnectionPurpose
    boot_id: bytes
    nonce: bytes
    claim: PeerIdentity

    @classmethod
    def decode(cls, body: bytes) -> Greeting:
        """Decode a frame body. Raise Refusal if it is malformed."""
        if body[: len(MAGIC)] != MAGIC[: len(body)] or len(body) < _GREETING.size:
            raise Refusal("garbage", "the peer did not send a cluster handshake")
        _, oldest, newest, mode, purpose, boot_id, nonce, size = _GREETING.unpack_from(body)
        text = body[_GREETING.size :]
        if len(text) != size or purpose not in tuple(ConnectionPurpose) or oldest > newest:
            raise Refusal("garbage", "the peer sent a malformed cluster handshake")
        claim = _decode_peer_identity(_parse_json_object(text), (oldest, newest))
        return cls(mode, ConnectionPurpose(purpose), boot_id, nonce, claim)


def _encode_greeting(local: HandshakeParams, purpose: ConnectionPurpose) -> bytes:
    text = local.claim.to_bytes()
    oldest, newest = local.claim.protocol
    header = _GREETING.pack(MAGIC, oldest, newest, local.mode, purpose, local.boot_id, local.nonce, len(text))
    return header + text


class _Handshake:
    """The state and logic shared by both sides of a handshake."""

    def __init__(self, local: HandshakeParams) -> None:
        self.local = local
        self.peer: PeerIdentity | None = None
        self.boot_id = b""  # The peer's boot ID, which changes at each restart.
        self.purpose = ConnectionPurpose.LINK
        self.protocol = 0
        self.secret: bytes | None = None  # The secret with which both sides authenticated.
        self._certificate = b""  # The answerer's certificate fingerprint, as seen by this side.
        self._hello = b""
        self._welcome = b""

    def _validate_greeting(self, body: bytes) -> Greeting:
        """Decode and validate the peer's greeting, which is not authenticated yet."""
        greeting = Greeting.decode(body)
        claim, local = greeting.claim, self.local
        self.peer, self.boot_id = claim, greeting.boot_id
        if greeting.mode != local.mode:
            raise Refusal(
                "security",
                "authentication mismatch: one side uses "
                f"{_format_auth_mode(greeting.mode)}, and the other "
                f"uses {_format_auth_mode(local.mode)}",
                "give all members the same `cluster.tls` or `cluster.secret`",
            )
        if greeting.boot_id == local.boot_id:
            raise Refusal(
                "ourselves", "the address of the other cluster member belongs to this instance itself"
            )
        if claim.is_member and (claim.cluster, claim.member) == (local.claim.cluster, local.claim.member):
            raise Refusal(
                "same-member",
                f"{claim.name} has the same member ID as {local.claim.name}",
                "one of the two data_dirs is a copy: empty the copied directory, and "
                "restart its instance to rejoin",
            )
        newest = min(claim.protocol[1], local.claim.protocol[1])
        if newest < max(claim.protocol[0], local.claim.protocol[0]):
            raise Refusal(
                "protocol",
                f"{claim.name} supports peer protocol "
                f"{_format_protocol_range(claim)}, but {local.claim.name} "
                f"supports {_format_protocol_range(local.claim)}",
                "upgrade the older instance; only consecutive versions are compatible",
            )
        self.protocol = newest
        return greeting

    def _compute_proof(self, secret: bytes, role: bytes) -> bytes:
        """Return the transcript's HMAC for `role`: b"dialer" or b"answerer"."""
        sizes = struct.pack("<II", len(self._hello), len(self._welcome))
        transcript = hashlib.sha256(sizes + self._hello + self._welcome + self._certificate).digest()
        return hmac.digest(secret, _LABEL + role + transcript, "sha256")


class ClientHandshake(_Handshake):
    """
    The side that initiates the connection. Call `build_hello`, `handle_welcome` and `verify_proof`
    in order.
    """

    def build_hello(self, purpose: ConnectionPurpose, certificate: bytes) -> bytes:
        """Return the body of HELLO. `certificate` is the fingerprint of the peer's certificate."""
        self.purpose, self._certificate = purpose, certificate
        self._hello = _encode_greeting(self.local, purpose)
        return self._hello

    def handle_welcome(self, body: bytes) -> bytes:
        """Process WELCOME and return the body of this side's PROOF."""
        self._validate_greeting(body)
        self._welcome = body
        return self._compute_proof(self.local.secrets[0], b"dialer")

    def verify_proof(self, body: bytes) -> None:
        """Verify the answerer's PROOF, or raise Refusal."""
        secret = self.local.secrets[0]
        if not hmac.compare_digest(body, self._compute_proof(secret, b"answerer")):
            raise _auth_failed_error()
        self.secret = secret


class ServerHandshake(_Handshake):
    """
    The side that accepts the connection. Call `handle_hello` and then `verify_proof`.

    `certificate` is the fingerprint of the certificate that this side presents.
    """

    def __init__(self, local: HandshakeParams, certificate: bytes) -> None:
        super().__init__(local)
        self._certificate = certificate

    def handle_hello(self, body: bytes) -> bytes:
        """Process HELLO and return the body of WELCOME."""
        greeting = self._validate_greeting(body)
        self.purpose = greeting.purpose
        self._hello = body
        self._welcome = _encode_greeting(self.local, greeting.purpose)
        return self._welcome

    def verify_proof(self, body: bytes) -> bytes:
        """Verify the dialer's PROOF, or raise Refusal. Return the body of this side's PROOF."""
        # Try every secret, so that the timing does not reveal which one matched.
        matches = [
            secret
            for secret in self.local.secrets
            if hmac.compare_digest(body, self._compute_proof(secret, b"dialer"))
        ]
        if not matches:
            raise _auth_failed_error()
        self.secret = matches[0]
        return self._compute_proof(matches[0], b"answerer")


def _auth_failed_error() -> Refusal:
    return Refusal(
        "wrong-secret",
        "authentication failed: the cluster secrets differ, or the connection was intercepted",
        "give all members the same `cluster.secret`; during a rotation, list both secrets",
    )


def _decode_peer_identity(fields: Mapping[str, Any], protocol: tuple[int, int]) -> PeerIdentity:
    claim = PeerIdentity(
        _get_string(fields, "group", CLUSTER_ID_CHARS_MAX),
        _get_int(fields, "member", ID_MAX),
        _get_string(fields, "name", NAME_CHARS_MAX),
        _get_string(fields, "address", ADDRESS_CHARS_MAX),
        _get_string(fields, "version", VERSION_CHARS_MAX),
        _get_string(fields, "build", VERSION_CHARS_MAX),
        protocol,
        _get_int(fields, "level", LEVEL_MAX),
    )
    if not claim.name:
        raise Refusal("garbage", "the peer's cluster handshake has no valid member name")
    return claim


def _get_string(fields: Mapping[str, Any], key: str, length_max: int) -> str:
    value = fields.get(key)
    if not isinstance(value, str) or len(value) > length_max or not value.isprintable():
        raise Refusal("garbage", f"the peer's cluster handshake has an invalid {key}")
    return value


def _get_int(fields: Mapping[str, Any], key: str, value_max: int) -> int:
    value = fields.get(key)
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= value_max:
        raise Refusal("garbage", f"the peer's cluster handshake has an invalid {key}")
    return value


def _parse_json_object(text: bytes) -> Mapping[str, Any]:
    try:
        fields = orjson.loads(text)
    except orjson.JSONDecodeError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _format_auth_mode(mode: int) -> str:
    words: Sequence[str] = ("neither certificates nor a secret", "a secret", "certificates")
    return words[mode] if mode < len(words) else "an unknown method"


def _format_protocol_range(claim: PeerIdentity) -> str:
    oldest, newest = claim.protocol
    return f"{oldest}" if oldest == newest else f"{oldest} to {newest}"
