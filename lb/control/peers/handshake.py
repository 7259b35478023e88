"""
How two members make sure of each other before either listens to what the other says.

    dialer -> answerer   HELLO    protocols, what guards it, nonce, claim
    answerer -> dialer   WELCOME  the same of the other side
    dialer -> answerer   PROOF    I have the secret, and said, heard and saw just that
    answerer -> dialer   PROOF    so have and did I
    both ways            READY    I take you for what you claim  (or REFUSED, and why)

All of it goes through TLS, where anybody can be at the other end: a certificate may be one that
was drawn at a start. So a proof is an HMAC-SHA256, by the secret, over all of HELLO and WELCOME
and over the fingerprint of the answerer's certificate. It binds both nonces, both claims, both
ranges of protocols, and this very connection: somebody in between has to show a certificate of
its own, and is proved another thing than the answerer expects. Each side proves something else,
so that nothing can be sent back to where it came from. The dialer proves first: who only connects
learns nothing that a secret could be guessed from.

Where certificates of the group's own authority prove who speaks, and on loopback without a
secret, the secret is empty, and all is done alike; `connection` looks at what a certificate names.

Pure: bytes in, bytes out; nonces are arguments. Byte by byte: docs/reference/peer-protocol.md.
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
PROTOCOL: Final = (1, 1)  # The oldest and the newest that this version speaks.
NONCE_BYTES: Final = 32
BOOT_BYTES: Final = 8
ID_MAX: Final = (1 << 63) - 1
GROUP_CHARS_MAX: Final = 64
NAME_CHARS_MAX: Final = 63
ADDRESS_CHARS_MAX: Final = 300
VERSION_CHARS_MAX: Final = 64
LEVEL_MAX: Final = 1 << 16
DETAIL_CHARS_MAX: Final = 500

# magic, oldest and newest protocol, what guards it, what for, boot, nonce, length of the claim
_GREETING: Final = struct.Struct("<8sHHBB8s32sH")
_LABEL: Final = b"accord members 1: "


class Mode(IntEnum):
    """By what members know each other."""

    NONE = 0  # nothing: both ends are on this machine
    SECRET = 1
    CERTIFICATES = 2


class Purpose(IntEnum):
    """What a dialer wants a connection for."""

    LINK = 1  # to keep it: messages of Raft, and calls
    CALLS = 2  # for a call or two


@dataclass(frozen=True, slots=True)
class Claim:
    """What an instance says of itself. Believed once the handshake is through."""

    group: str  # "": none yet
    member: int  # 0: none yet
    name: str
    address: str
    version: str
    build: str
    protocol: tuple[int, int]
    level: int

    @property
    def is_member(self) -> bool:
        """Whether it says it belongs to a group."""
        return bool(self.group) and self.member > 0

    def to_bytes(self) -> bytes:
        """Return all but the protocols, which stand before it in a greeting."""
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


class Refusal(AccordError):  # noqa: N818  # It is an answer before it is an error.
    """This connection is not to be. `code` is one word for programs, `heard`: the peer said so."""

    def __init__(self, code: str, message: str, hint: str = "", *, heard: bool = False) -> None:
        super().__init__(message, hint)
        self.code = code
        self.heard = heard

    def to_bytes(self) -> bytes:
        """Return what goes into a REFUSED frame."""
        return orjson.dumps(
            {
                "code": self.code,
                "detail": self.message[:DETAIL_CHARS_MAX],
                "hint": self.hint[:DETAIL_CHARS_MAX],
            }
        )


def read_refusal(body: bytes) -> Refusal:
    """Read what came in a REFUSED frame. Its words are the peer's: shown, never obeyed."""
    plain = _mapping(body)
    code, detail, hint = (plain.get(key) for key in ("code", "detail", "hint"))
    if not isinstance(code, str) or not isinstance(detail, str):
        return Refusal("refused", "no reason was given", heard=True)
    hint = hint if isinstance(hint, str) else ""
    return Refusal(code[:64], detail[:DETAIL_CHARS_MAX], hint[:DETAIL_CHARS_MAX], heard=True)


@dataclass(frozen=True, slots=True)
class Ourselves:
    """
    What our side of a handshake is made of.

    `secrets`: the first is the one that a dialer proves, all are accepted; one that is empty where
    something else proves, or nothing. `boot` is drawn once by each process: who hears its own has
    dialled itself.
    """

    claim: Claim
    mode: Mode
    secrets: tuple[bytes, ...]
    boot: bytes
    nonce: bytes


@dataclass(frozen=True, slots=True)
class Greeting:
    """HELLO or WELCOME, read."""

    mode: int
    purpose: Purpose
    boot: bytes
    nonce: bytes
    claim: Claim

    @classmethod
    def read(cls, body: bytes) -> Greeting:
        """Read one. Refusal: it is none."""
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
    """What both sides of a handshake do alike."""

    def __init__(self, ours: Ourselves) -> None:
        self.ours = ours
        self.peer: Claim | None = None
        self.boot = b""  # The peer's: another one at each of its starts.
        self.purpose = Purpose.LINK
        self.protocol = 0
        self.secret: bytes | None = None  # The one that both proved.
        self._certificate = b""  # The answerer's: its fingerprint, as this side knows it.
        self._hello = b""
        self._welcome = b""

    def _meet(self, body: bytes) -> Greeting:
        """Judge what a greeting says before anything is proved."""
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
            raise Refusal("ourselves", "that address belongs to this instance")
        if claim.is_member and (claim.group, claim.member) == (ours.claim.group, ours.claim.member):
            raise Refusal(
                "same-member",
                f"{claim.name} has the same member ID as {ours.claim.name}",
                "one of the two data_dirs is a copy: empty it, and restart its instance to rejoin",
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
        """Return what `who` proves by this secret, in this very handshake."""
        sizes = struct.pack("<II", len(self._hello), len(self._welcome))
        seen = hashlib.sha256(sizes + self._hello + self._welcome + self._certificate).digest()
        return hmac.digest(secret, _LABEL + who + seen, "sha256")


class Dialer(_Side):
    """The side that connects. Call in this order: `hello`, `welcomed`, `proved`."""

    def hello(self, purpose: Purpose, certificate: bytes) -> bytes:
        """Return the body of HELLO; `certificate` is the fingerprint of what we were shown."""
        self.purpose, self._certificate = purpose, certificate
        self._hello = _write_greeting(self.ours, purpose)
        return self._hello

    def welcomed(self, body: bytes) -> bytes:
        """Take in WELCOME and return the body of our PROOF."""
        self._meet(body)
        self._welcome = body
        return self._proof(self.ours.secrets[0], b"dialer")

    def proved(self, body: bytes) -> None:
        """Take in the other side's PROOF."""
        secret = self.ours.secrets[0]
        if not hmac.compare_digest(body, self._proof(secret, b"answerer")):
            raise _unproved()
        self.secret = secret


class Answerer(_Side):
    """
    The side that was connected to. Call in this order: `greeted`, `proved`.

    `certificate` is the fingerprint of what it shows.
    """

    def __init__(self, ours: Ourselves, certificate: bytes) -> None:
        super().__init__(ours)
        self._certificate = certificate

    def greeted(self, body: bytes) -> bytes:
        """Take in HELLO and return the body of WELCOME."""
        greeting = self._meet(body)
        self.purpose = greeting.purpose
        self._hello = body
        self._welcome = _write_greeting(self.ours, greeting.purpose)
        return self._welcome

    def proved(self, body: bytes) -> bytes:
        """Take in the dialer's PROOF and return the body of ours."""
        # All are tried, whichever fits: how long it takes says nothing.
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
        raise Refusal("garbage", "the peer's handshake has no valid name")
    return claim


def _text(plain: Mapping[str, Any], key: str, longest: int) -> str:
    value = plain.get(key)
    if not isinstance(value, str) or len(value) > longest or not value.isprintable():
        raise Refusal("garbage", f"the peer's handshake has an invalid {key}")
    return value


def _number(plain: Mapping[str, Any], key: str, largest: int) -> int:
    value = plain.get(key)
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= largest:
        raise Refusal("garbage", f"the peer's handshake has an invalid {key}")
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
