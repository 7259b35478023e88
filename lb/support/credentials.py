"""Recognises the names of headers that hold credentials."""

from __future__ import annotations

import re
from typing import Final

# APIs have many names for keys and tokens, so parts of names are compared.
_PARTS: Final = (
    b"cookie", b"auth", b"token", b"apikey", b"api-key", b"session", b"secret", b"credential",
    b"signature", b"password", b"jwt",
)  # fmt: skip
# Most headers that end in "key" hold an API key.
_KEY: Final = re.compile(rb".*(?<!idempotency)(?<!surrogate)(?<!cache)(?<!websocket)-key")


def is_credential_header(name: bytes) -> bool:
    """Whether a lower-case name suggests that the header holds a password, token or session."""
    plain = name.replace(b"_", b"-")
    return any(part in plain for part in _PARTS) or _KEY.fullmatch(plain) is not None
