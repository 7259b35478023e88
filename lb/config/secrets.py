"""
Value types for secrets, which keep them out of all printed output.

A dumped config shows each secret as `***`, unless the `REVEALED` context is used. That context is
only for passing the config to another Accord process. Only the SHA-256 digest of a token is
retained, so neither memory nor a worker's config snapshot discloses the token.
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

from lb.config.value_types import HIDDEN, Kind, Text, is_number, without_password, wrong
from lb.http.routing import told
from lb.support.safe_open import read_named

REVEALED: Final = {"secrets": "plain"}  # `model_dump` context: include secrets
MARKED: Final = {"secrets": "marked"}  # `model_dump` context: keyed digests, for diffs
HIDDEN_TOO: Final = {"secrets": "hidden"}  # `model_validate` context for a redacted dump
SECRETS_MAX: Final = 2  # lines per secret: the active one, and the previous or next one
SECRET_LENGTH_MAX: Final = 1024
FILE_BYTES_MAX: Final = SECRETS_MAX * (SECRET_LENGTH_MAX + 2)
REPEATED_MIN: Final = 8  # A shorter match with a secret is treated as coincidence.
SHORT: Final = 16  # Shorter secrets cause a warning.
DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")

_MARK = re.compile(re.escape(HIDDEN) + r"[0-9a-f]{16}")
_MARK_KEY = secrets.token_bytes(16)


class SecretText(str):
    """
    A string that appears as `***` when it is formatted, logged or shown in a traceback.

    `encode` and `revealed` return the real value.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return HIDDEN

    def __str__(self) -> str:
        return HIDDEN

    def __format__(self, how: str) -> str:
        return HIDDEN


def revealed(text: str) -> str:
    """Return a secret's real value as a plain `str`."""
    return str.__str__(text)


@dataclass(frozen=True, slots=True)
class Secret(Kind):
    """Base class of value types that are redacted when a config is dumped."""

    length_max: int = SECRET_LENGTH_MAX

    def hidden(self, value: Any) -> str:
        """Return the redacted form of a value."""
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
        """Return the placeholder for a secret that was redacted in the dump being loaded."""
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
        """Return `***` plus a keyed digest, which distinguishes secrets without revealing them."""
        digest = blake2b(repr(value).encode(), key=_MARK_KEY, digest_size=8)
        return HIDDEN + digest.hexdigest()

    def text(self, value: object) -> str:
        """Require a string. The error does not quote the value, as a number may be the secret."""
        if not isinstance(value, str):
            raise wrong(
                "a secret must be a string", "write it in quotes" if is_number(value) else ""
            )
        return value

    def write(self, value: Any) -> Any:
        """Return the real value, in the form that `read` accepts."""
        return revealed(value)

    def one(self, value: object) -> SecretText:
        """Validate a single secret and strip surrounding whitespace."""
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
    """The cluster's shared secrets, one per line. The first is the one that is sent."""

    words = "secret string; two lines during rotation"

    def read(self, value: object) -> tuple[str, ...]:
        """Parse a multi-line string or a list of strings."""
        lines = value if isinstance(value, list | tuple) else self.text(value).splitlines()
        found = tuple(text for each in lines if (text := self.one(each)))
        if not found and value not in ([], (), ""):
            raise wrong("the secret is empty")
        if len(found) > SECRETS_MAX:
            raise wrong(f"too many secrets: {len(found)}", f"the maximum is {SECRETS_MAX}")
        return found

    def unknown(self) -> tuple[str, ...]:
        """Return the placeholder for redacted secrets."""
        return (HIDDEN,)

    def write(self, value: tuple[str, ...]) -> list[str]:
        """Return the real values, in the form that `read` accepts."""
        return list(map(revealed, value))

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}


@dataclass(frozen=True, slots=True)
class PlainSecret(Secret):
    """A single secret that is retained in plain text, because its real value is needed."""

    words = "secret string"

    def read(self, value: object) -> str:
        """Parse the secret. An empty string means that none is set."""
        return self.one(value)


@dataclass(frozen=True, slots=True)
class Expected(Secret):
    """A header value that a route matches, which may be a harmless word or a credential."""

    words = "string"

    def read(self, value: object) -> str:
        """Accept the value verbatim, including spaces."""
        text = Text(empty=True).read(value)
        if text == HIDDEN:
            raise wrong(
                f"{HIDDEN} is the placeholder for a redacted value",
                "replace it with the real value",
            )
        return text

    def hidden(self, value: str) -> str:
        """Show the value only if it is too short to be a credential."""
        return told(value)


@dataclass(frozen=True, slots=True)
class TokenText(Secret):
    """A bearer token, of which only the digest is retained."""

    words = 'secret string without spaces, or "sha256:" followed by a hexadecimal digest'

    def read(self, value: object) -> str:
        """Parse a token or its `sha256:` digest, and return the digest."""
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
    """Return a token's digest as `sha256:HEX`."""
    # A client can present any string, including lone surrogates, which UTF-8 normally rejects.
    return f"sha256:{sha256(token.encode(errors='surrogatepass')).hexdigest()}"


def unmarked(text: str) -> str:
    """Replace the digests of a `MARKED` dump with `***`."""
    return _MARK.sub(HIDDEN, text)


def without_text(message: str, secret: str) -> str:
    """Replace each occurrence of a secret, or of a long enough prefix of it, with `***`."""
    while len(secret) >= REPEATED_MIN and (start := message.find(secret[:REPEATED_MIN])) >= 0:
        end = start + REPEATED_MIN
        while end < len(message) and secret.startswith(message[start : end + 1]):
            end += 1
        message = message[:start] + HIDDEN + message[end:]
    return message


def without_passwords(plain: Any, *, marked: bool = False) -> Any:
    """Redact URL passwords recursively. With `marked`, different ones stay distinguishable."""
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
    """Warn about guessable secrets. `texts` holds the secrets that were read from files."""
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
    """Read a secret file. Raises OSError, UnicodeDecodeError, or ValueError if too large."""
    content = read_named(name, FILE_BYTES_MAX)
    if len(content) > FILE_BYTES_MAX:
        raise ValueError("the file is too large for a secret")
    return content.decode()
