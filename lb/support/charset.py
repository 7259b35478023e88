"""Checks that a byte string has only allowed bytes. This is faster than a regular expression."""

# Compiled: it runs for most requests.

from collections.abc import Iterable


def charset(allowed: Iterable[int]) -> bytes:
    """Return a table for `consists_of`: a translation that changes all bytes except `allowed`."""
    members = set(allowed)
    return bytes(octet if octet in members else octet ^ 1 for octet in range(256))


def consists_of(text: bytes, table: bytes) -> bool:
    """Whether `text` has only the bytes that a table from `charset` allows."""
    return text.translate(table) == text
