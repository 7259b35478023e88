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
GROUP_CHARS_MAX: Final = 64
NAME_CHARS_MAX: Final = 63
ADDRESS_CHARS_MAX: Final = 300
VERSION_CHARS_MAX: Final = 64
LEVEL_MAX: Final = 1 << 16
DETAIL_CHARS_MAX: Final = 500

# Magic, oldest and newest protocol version, mode, purpose, boot ID, nonce, length of the claim.
_GREETING: Final = struct.Struct("<8sHHBB8s32sH")
_LABEL: Final = b"accord members 1: "


class Mode(IntEnum):
    """How members authenticate each other."""

    NONE = 0  # No authentication; both ends must be on loopback.
    SECRET = 1
    CERTIFICATES = 2


class Purpose(IntEnum):
    """The use that the initiating side declares for a connection."""

    LINK = 1  # Persistent, for consensus messages and RPCs.
    CALLS = 2  # Short-lived, for RPCs only.


@dataclass(frozen=True, slots=True)
class Claim:
    """The identity that an instance presents. It is trusted only after the handshake."""

    group: str  # The cluster ID, or empty before joining.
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
        return bool(self.group) and self.member > 0

    def to_bytes(self) -> bytes:
        """Encode the claim as JSON, without the protocol range, which is in the fixed header."""
        return orjson.dumps(
            {
                "group": self.group,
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

    `code` is a machine-readable word. `heard` is true if the peer sent the refusal.
    """

    def __init__(self, code: str, message: str, hint: str = "", *, heard: bool = False) -> None:
        super().__init__(message, hint)
        self.code = code
        self.heard = heard

    def to_bytes(self) -> bytes:
        """Encode the body of a REFUSED frame."""
        return orjson.dumps(
            {
                "code": self.code,
                "detail": self.message[:DETAIL_CHARS_MAX],
                "hint": self.hint[:DETAIL_CHARS_MAX],
            }
        )


def read_refusal(body: bytes) -> Refusal:
    """Decode the body of a REFUSED frame. Its text comes from the peer and is untrusted."""
    plain = _mapping(body)
    code, detail, hint = (plain.get(key) for key in ("code", "detail", "hint"))
    if not isinstance(code, str) or not isinstance(detail, str):
        return Refusal("refused", "no reason was given", heard=True)
    hint = hint if isinstance(hint, str) else ""
    return Refusal(code[:64], detail[:DETAIL_CHARS_MAX], hint[:DETAIL_CHARS_MAX], heard=True)


@dataclass(frozen=True, slots=True)
class Ourselves:
    """
    The local inputs to a handshake.

    Attributes:
        secrets: The accepted secrets; a dialer uses the first. In modes without a secret, this
            holds one empty value.
        boot: A random ID per process, which also detects a connection to the process itself.
    """

    claim: Claim
    mode: Mode
    secrets: tuple[bytes, ...]
    boot: bytes
    nonce: bytes


@dataclass(frozen=True, slots=True)
class Greeting:
    """A decoded HELLO or WELCOME frame."""

    mode: int
    purpose: Purpose
    boot: bytes
    nonce: bytes
    claim: Claim

    @classmethod
    def read(cls, body: bytes) -> Greeting:
        """Decode a frame body. Raise Refusal if it is malformed."""
        if body[: len(MAGIC)] != MAGIC[: len(body)] or len(body) < _GREETING.size:
            raise Refusal("garbage", "the peer did not send a cluster handshake")
        _, oldest, newest, mode, purpose, boot, nonce, size = _GREETING.unpack_from(body)
        text = body[_GREETING.size :]
        if len(text) != size or purpose not in tuple(Purpose) or oldest > newest:
            raise Refusal("garbage", "the peer sent a malformed cluster handshake")
        claim = _read_claim(_mapping(text), (oldest, newest))
        return cls(mode, Purpose(purpose), boot, nonce, claim)


def _write_greeting(ours: Ourselves, purpose: Purpose) -> bytes:
    text = ours.claim.to_bytes()
    oldest, newest = ours.claim.protocol
    head = _GREETING.pack(
        MAGIC, oldest, newest, ours.mode, purpose, ours.boot, ours.nonce, len(text)
    )
    return head + text


class _Side:
    """The state and logic shared by both sides of a handshake."""

    def __init__(self, ours: Ourselves) -> None:
        self.ours = ours
        self.peer: Claim | None = None
        self.boot = b""  # The peer's boot ID, which changes at each restart.
        self.purpose = Purpose.LINK
        self.protocol = 0
        self.secret: bytes | None = None  # The secret with which both sides authenticated.
        self._certificate = b""  # The answerer's certificate fingerprint, as seen by this side.
        self._hello = b""
        self._welcome = b""

    def _meet(self, body: bytes) -> Greeting:
        """Decode and validate the peer's greeting, which is not authenticated yet."""
        greeting = Greeting.read(body)
        claim, ours = greeting.claim, self.ours
        self.peer, self.boot = claim, greeting.boot
        if greeting.mode != ours.mode:
            raise Refusal(
                "security",
                f"authentication mismatch: one side uses {_spoken(greeting.mode)}, and the other "
                f"uses {_spoken(ours.mode)}",
                "give all members the same `cluster.tls` or `cluster.secret`",
            )
        if greeting.boot == ours.boot:
            raise Refusal(
                "ourselves",
                "the address of the other cluster member belongs to this instance itself",
            )
        if claim.is_member and (claim.group, claim.member) == (ours.claim.group, ours.claim.member):
            raise Refusal(
                "same-member",
                f"{claim.name} has the same member ID as {ours.claim.name}",
                "one of the two data_dirs is a copy: empty the copied directory, and "
                "restart its instance to rejoin",
            )
        newest = min(claim.protocol[1], ours.claim.protocol[1])
        if newest < max(claim.protocol[0], ours.claim.protocol[0]):
            raise Refusal(
                "protocol",
                f"{claim.name} supports peer protocol {_span(claim)}, but {ours.claim.name} "
                f"supports {_span(ours.claim)}",
                "upgrade the older instance; only consecutive versions are compatible",
            )
        self.protocol = newest
        return greeting

    def _proof(self, secret: bytes, who: bytes) -> bytes:
        """Return the transcript's HMAC for the role `who`: b"dialer" or b"answerer"."""
        sizes = struct.pack("<II", len(self._hello), len(self._welcome))
        seen = hashlib.sha256(sizes + self._hello + self._welcome + self._certificate).digest()
        return hmac.digest(secret, _LABEL + who + seen, "sha256")


class Dialer(_Side):
    """The side that initiates the connection. Call `hello`, `welcomed` and `proved` in order."""

    def hello(self, purpose: Purpose, certificate: bytes) -> bytes:
        """Return the body of HELLO. `certificate` is the fingerprint of the peer's certificate."""
        self.purpose, self._certificate = purpose, certificate
        self._hello = _write_greeting(self.ours, purpose)
        return self._hello

    def welcomed(self, body: bytes) -> bytes:
        """Process WELCOME and return the body of this side's PROOF."""
        self._meet(body)
        self._welcome = body
        return self._proof(self.ours.secrets[0], b"dialer")

    def proved(self, body: bytes) -> None:
        """Verify the answerer's PROOF, or raise Refusal."""
        secret = self.ours.secrets[0]
        if not hmac.compare_digest(body, self._proof(secret, b"answerer")):
            raise _unproved()
        self.secret = secret


class Answerer(_Side):
    """
    The side that accepts the connection. Call `greeted` and then `proved`.

    `certificate` is the fingerprint of the certificate that this side presents.
    """

    def __init__(self, ours: Ourselves, certificate: bytes) -> None:
        super().__init__(ours)
        self._certificate = certificate

    def greeted(self, body: bytes) -> bytes:
        """Process HELLO and return the body of WELCOME."""
        greeting = self._meet(body)
        self.purpose = greeting.purpose
        self._hello = body
        self._welcome = _write_greeting(self.ours, greeting.purpose)
        return self._welcome

    def proved(self, body: bytes) -> bytes:
        """Verify the dialer's PROOF, or raise Refusal. Return the body of this side's PROOF."""
        # Try every secret, so that the timing does not reveal which one matched.
        fits = [
            secret
            for secret in self.ours.secrets
            if hmac.compare_digest(body, self._proof(secret, b"dialer"))
        ]
        if not fits:
            raise _unproved()
        self.secret = fits[0]
        return self._proof(fits[0], b"answerer")


def _unproved() -> Refusal:
    return Refusal(
        "wrong-secret",
        "authentication failed: the cluster secrets differ, or the connection was intercepted",
        "give all members the same `cluster.secret`; during a rotation, list both secrets",
    )


def _read_claim(plain: Mapping[str, Any], protocol: tuple[int, int]) -> Claim:
    claim = Claim(
        _text(plain, "group", GROUP_CHARS_MAX),
        _number(plain, "member", ID_MAX),
        _text(plain, "name", NAME_CHARS_MAX),
        _text(plain, "address", ADDRESS_CHARS_MAX),
        _text(plain, "version", VERSION_CHARS_MAX),
        _text(plain, "build", VERSION_CHARS_MAX),
        protocol,
        _number(plain, "level", LEVEL_MAX),
    )
    if not claim.name:
        raise Refusal("garbage", "the peer's cluster handshake has no valid member name")
    return claim


def _text(plain: Mapping[str, Any], key: str, longest: int) -> str:
    value = plain.get(key)
    if not isinstance(value, str) or len(value) > longest or not value.isprintable():
        raise Refusal("garbage", f"the peer's cluster handshake has an invalid {key}")
    return value


def _number(plain: Mapping[str, Any], key: str, largest: int) -> int:
    value = plain.get(key)
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= largest:
        raise Refusal("garbage", f"the peer's cluster handshake has an invalid {key}")
    return value


def _mapping(text: bytes) -> Mapping[str, Any]:
    try:
        plain = orjson.loads(text)
    except orjson.JSONDecodeError:
        return {}
    return plain if isinstance(plain, dict) else {}


def _spoken(mode: int) -> str:
    words: Sequence[str] = ("neither certificates nor a secret", "a secret", "certificates")
    return words[mode] if mode < len(words) else "an unknown method"


def _span(claim: Claim) -> str:
    oldest, newest = claim.protocol
    return f"{oldest}" if oldest == newest else f"{oldest} to {newest}"
