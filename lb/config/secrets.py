"""
Secrets in the file: read, kept out of everything that is printed, and taken from `*_file`s.

A secret is written as `***` wherever a configuration is dumped, unless who dumps it says
`REVEALED`: only the way to our own next process may. Of a token nothing is kept but its
SHA-256, so that neither memory nor an edition gives one away.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from hashlib import blake2b, sha256
from typing import Any, Final

from pydantic import GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

from lb.config.kinds import HIDDEN, Kind, Text, is_number, without_password, wrong
from lb.http1.routing import told
from lb.named_file import read_named

REVEALED: Final = {"secrets": "plain"}  # A context for `model_dump`.
MARKED: Final = {"secrets": "marked"}  # Another: what differs stays different, and secret.
HIDDEN_TOO: Final = {"secrets": "hidden"}  # A context for `model_validate` of such a dump.
SECRETS_MAX: Final = 2  # Lines of one secret: the one in use, and the one before or after.
SECRET_LENGTH_MAX: Final = 1024
FILE_BYTES_MAX: Final = SECRETS_MAX * (SECRET_LENGTH_MAX + 2)
REPEATED_MIN: Final = 8  # Fewer characters in common with a secret are a coincidence.
SHORT: Final = 16  # A secret with fewer characters is spoken of.
DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")

_MARK = re.compile(re.escape(HIDDEN) + r"[0-9a-f]{16}")
_MARK_KEY = secrets.token_bytes(16)


class SecretText(str):
    """
    A secret's text, which is `***` wherever it is formatted, logged or part of a traceback.

    To encode it is to mean it; whoever needs it as text says `revealed`.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return HIDDEN

    def __str__(self) -> str:
        return HIDDEN

    def __format__(self, how: str) -> str:
        return HIDDEN


def revealed(text: str) -> str:
    """Return a secret as plain text, for whoever is to have it."""
    return str.__str__(text)


@dataclass(frozen=True, slots=True)
class Secret(Kind):
    """What nobody else may know."""

    length_max: int = SECRET_LENGTH_MAX

    def hidden(self, value: Any) -> str:
        """Write what may be seen of it."""
        return HIDDEN if value else ""

    def __get_pydantic_core_schema__(
        self, source: Any, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        return core_schema.with_info_plain_validator_function(
            self._loaded,
            serialization=core_schema.plain_serializer_function_ser_schema(
                self._dumped, info_arg=True
            ),
        )

    def _loaded(self, value: Any, info: core_schema.ValidationInfo) -> Any:
        if (info.context or {}) == HIDDEN_TOO and value == HIDDEN:
            return self.unknown()
        return self.read(value)

    def unknown(self) -> Any:
        """Return what stands for a secret that only the other side knows."""
        return SecretText(HIDDEN)

    def _dumped(self, value: Any, info: core_schema.SerializationInfo) -> Any:
        how = (info.context or {}).get("secrets")
        if how == "plain":
            return self.write(value)
        shown = self.hidden(value)
        if how == "marked" and shown == HIDDEN:
            return self.mark(self.write(value))
        return shown

    @staticmethod
    def mark(value: Any) -> str:
        """Write what tells one secret from another, and nothing else."""
        digest = blake2b(repr(value).encode(), key=_MARK_KEY, digest_size=8)
        return HIDDEN + digest.hexdigest()

    def text(self, value: object) -> str:
        """Take text, and repeat nothing that is none: a number may be the secret."""
        if not isinstance(value, str):
            raise wrong(
                "a secret must be a string", "write it in quotes" if is_number(value) else ""
            )
        return value

    def write(self, value: Any) -> Any:
        """Turn it back into what `read` takes."""
        return revealed(value)

    def one(self, value: object) -> SecretText:
        """Take one secret."""
        text = revealed(self.text(value)).strip()
        if text == HIDDEN:
            raise wrong(
                f"{HIDDEN} is the placeholder for a redacted secret",
                "replace it with the real secret",
            )
        if not text.isprintable():
            raise wrong("a secret must not contain control characters")
        if len(text) > self.length_max:
            raise wrong(f"a secret must not be longer than {self.length_max} characters")
        return SecretText(text)


@dataclass(frozen=True, slots=True)
class SharedSecrets(Secret):
    """What members of a group share: a line each, the first is the one that is sent."""

    words = "secret string; two lines during rotation"

    def read(self, value: object) -> tuple[str, ...]:
        """Take lines of text, or a list of them."""
        lines = value if isinstance(value, list | tuple) else self.text(value).splitlines()
        found = tuple(text for each in lines if (text := self.one(each)))
        if not found and value not in ([], (), ""):
            raise wrong("the secret is empty")
        if len(found) > SECRETS_MAX:
            raise wrong(f"too many secrets: {len(found)}", f"the maximum is {SECRETS_MAX}")
        return found

    def unknown(self) -> tuple[str, ...]:
        """Return what stands for secrets that only the other side knows."""
        return (HIDDEN,)

    def write(self, value: tuple[str, ...]) -> list[str]:
        """Turn them back into what `read` takes."""
        return list(map(revealed, value))

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}


@dataclass(frozen=True, slots=True)
class PlainSecret(Secret):
    """One secret, kept as it is: who holds it needs it so."""

    words = "secret string"

    def read(self, value: object) -> str:
        """Take it; none is one that is empty."""
        return self.one(value)


@dataclass(frozen=True, slots=True)
class Expected(Secret):
    """What a request has to show: a word for some, and for others what proves who sends it."""

    words = "string"

    def read(self, value: object) -> str:
        """Take it as it is, spaces included."""
        text = Text(empty=True).read(value)
        if text == HIDDEN:
            raise wrong(
                f"{HIDDEN} is the placeholder for a redacted value",
                "replace it with the real value",
            )
        return text

    def hidden(self, value: str) -> str:
        """Show what is too short to prove anything."""
        return told(value)


@dataclass(frozen=True, slots=True)
class TokenText(Secret):
    """A bearer token; its digest is all that is kept of it."""

    words = 'secret string without spaces, or "sha256:" followed by a hexadecimal digest'

    def read(self, value: object) -> str:
        """Take a token, or the digest of one."""
        text = self.one(value)
        if not text:
            return text
        if text.startswith("sha256:"):
            if DIGEST.fullmatch(text) is None:
                raise wrong(
                    "this is not a valid SHA-256 digest",
                    'write "sha256:" followed by 64 lowercase hexadecimal digits',
                )
            return text
        if not text.isascii() or " " in text:
            raise wrong(
                "a token must contain only ASCII characters and no spaces",
                "generate one with `openssl rand -hex 32`",
            )
        return SecretText(digest_of(text))


def digest_of(token: str) -> str:
    """Return what is kept of a token."""
    # What is shown to us may be anything: surrogates, for one, that no encoding takes.
    return f"sha256:{sha256(token.encode(errors='surrogatepass')).hexdigest()}"


def unmarked(text: str) -> str:
    """Take the marks of `MARKED` out of a text."""
    return _MARK.sub(HIDDEN, text)


def without_text(message: str, secret: str) -> str:
    """Put `***` where a message repeats a secret, or how it begins."""
    while len(secret) >= REPEATED_MIN and (start := message.find(secret[:REPEATED_MIN])) >= 0:
        end = start + REPEATED_MIN
        while end < len(message) and secret.startswith(message[start : end + 1]):
            end += 1
        message = message[:start] + HIDDEN + message[end:]
    return message


def without_passwords(plain: Any, *, marked: bool = False) -> Any:
    """Return plain values whose URLs have no passwords; `marked`: what differs stays different."""
    match plain:
        case str() if "://" in plain or "?" in plain:
            return without_password(plain, Secret.mark if marked else None)
        case dict():
            return {key: without_passwords(each, marked=marked) for key, each in plain.items()}
        case list():
            return [without_passwords(each, marked=marked) for each in plain]
        case _:
            return plain


def weak(tree: Mapping[str, Any], texts: Mapping[str, str]) -> Iterator[str]:
    """Name secrets that could be guessed; `texts` are those that were read from files."""
    written, admin = dict(texts), tree.get("admin")
    for name in ("cluster", "acme"):
        table = tree.get(name)
        if isinstance(table, dict) and isinstance(table.get("secret"), str):
            written[f"{name}.secret"] = table["secret"]
    tokens = admin.get("tokens") if isinstance(admin, dict) else None
    for each in tokens if isinstance(tokens, list) else [tokens]:
        if isinstance(each, dict) and isinstance(each.get("token"), str):
            written[f"admin.tokens {each.get('name', '')}"] = each["token"]
    for what, text in written.items():
        if any(0 < len(line.strip()) < SHORT for line in text.splitlines()):
            yield f"{what} is shorter than {SHORT} characters and could be guessed"


def read_file(name: str) -> str:
    """Read a file that holds a secret. OSError, UnicodeDecodeError or ValueError if it cannot."""
    content = read_named(name, FILE_BYTES_MAX)
    if len(content) > FILE_BYTES_MAX:
        raise ValueError("the file is too large for a secret")
    return content.decode()
