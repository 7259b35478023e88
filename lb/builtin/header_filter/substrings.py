"""Searches a text for any of many strings, in a time that does not depend on their number."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from lb.http.work_budget import charge

if TYPE_CHECKING:
    from mypy_extensions import i64

PREFIX_BYTES: Final = 4
SLOTS_MAX: Final = 1 << 18
_SLOTS_PER_STRING: Final = 256  # Few positions of a text then pass the filter by chance.
_MIXER: Final = 0x61C88647  # Fibonacci hashing. Its product with a prefix fits into 63 bits.
_COMPARISON_WORK: Final = 60


class Substrings:
    """
    A set of non-empty strings.

    A rolling hash finds the positions at which the first bytes of one occur. Only there is the text compared,
    once for each length that the strings with this prefix have.
    """

    def __init__(self, strings: Iterable[bytes]) -> None:
        self._strings = set(strings)
        self._short = [each for each in self._strings if len(each) < PREFIX_BYTES]
        lengths: dict[int, set[int]] = {}
        for each in self._strings.difference(self._short):
            lengths.setdefault(int.from_bytes(each[:PREFIX_BYTES], "big"), set()).add(len(each))
        self._lengths = {prefix: sorted(each) for prefix, each in lengths.items()}
        slots = bytearray(min(SLOTS_MAX, 1 << (len(lengths) * _SLOTS_PER_STRING).bit_length()))
        self._mask: i64 = len(slots) - 1
        for prefix in lengths:
            slots[_slot_of(prefix, self._mask)] = 1
        self._slots = bytes(slots)

    def occur_in(self, text: bytes) -> bool:
        """Whether `text` contains one of the strings."""
        for each in self._short:
            charge(len(text) // 8)
            if each in text:
                return True
        if not self._lengths:
            return False
        slots, mask = self._slots, self._mask
        prefix: i64 = 0
        end: i64 = 0
        size: i64 = len(text)
        while end < size:
            octet: i64 = text[end]
            prefix = (prefix << 8 | octet) & 0xFFFFFFFF
            end += 1
            if slots[_slot_of(prefix, mask)] and self._has_one_at(text, end - PREFIX_BYTES, prefix):
                return True
        return False

    def _has_one_at(self, text: bytes, start: int, prefix: int) -> bool:
        lengths = self._lengths.get(prefix)
        if lengths is None:
            return False
        for length in lengths:
            if start + length > len(text):
                break
            charge(_COMPARISON_WORK + length)
            if text[start : start + length] in self._strings:
                return True
        return False


def _slot_of(prefix: i64, mask: i64) -> i64:
    return (prefix * _MIXER) >> 24 & mask
