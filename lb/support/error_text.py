"""Quotes a wrong value in an error message, and suggests the name that was probably meant."""

from collections.abc import Iterable
from typing import Final

QUOTED_LENGTH_MAX: Final = 80  # Longest input quoted in an error message, in characters.
SIMILARITY_MIN: Final = 0.6


def truncate_for_error(text: str) -> str:
    """Shorten untrusted text and escape its lone surrogates, so that an error can quote it."""
    return text[:QUOTED_LENGTH_MAX].encode("utf-8", "backslashreplace").decode()


def closest_match(word: str, known: Iterable[str], cutoff: float = SIMILARITY_MIN) -> str:
    """
    Return the known name that is most similar to `word`, or an empty string if none is close.

    Args:
        cutoff: The lowest similarity that counts as close, from 0 (anything) to 1 (identical).
    """
    from difflib import get_close_matches  # noqa: PLC0415  # takes 10 ms; only for errors

    return next(iter(get_close_matches(word, known, n=1, cutoff=cutoff)), "")


def did_you_mean(word: str, known: Iterable[str], cutoff: float = SIMILARITY_MIN) -> str:
    """Return a "did you mean" hint for the `closest_match`, or an empty string if there is none."""
    close = closest_match(word, known, cutoff)
    return f'did you mean "{close}"?' if close else ""
