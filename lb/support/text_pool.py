"""Keeps one copy of a long text that many tables of a config repeat, such as a plugin's settings."""

import sys
from hashlib import sha256
from typing import Final

POOL_KEY: Final = "*settings"  # The key of a pool, or of a reference to it, in JSON data.
INLINE_CHARS_MAX: Final = 256  # A reference to a shorter text would save little.

TextPool = dict[str, str]  # Texts by their digest.


def add_if_long(pool: TextPool, text: str) -> str | None:
    """Add a long text to `pool`, and return its digest. All pools share one object for the text."""
    if len(text) <= INLINE_CHARS_MAX:
        return None
    digest = sha256(text.encode()).hexdigest()
    pool[digest] = sys.intern(text)
    return digest
