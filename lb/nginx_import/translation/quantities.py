"""Reads nginx's durations and sizes, and writes them as Accord does."""

import re
from typing import Final

from lb.config.values.quantities import DURATION_MAX, SIZE_MAX, Duration, Size

_MILLISECONDS: Final = {
    "ms": 1,
    "s": 1000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 604_800_000,
    "M": 2_592_000_000,
    "y": 31_536_000_000,
}
_BYTES: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


def seconds_of(text: str) -> float | None:
    """Return a duration such as `1h30m` in seconds, or None if it has another form."""
    if not text or not re.fullmatch(r"(?:[0-9]{1,10}(?:ms|[smhdwMy]) ?)*(?:[0-9]{1,10})?", text):
        return None
    parts = re.findall(r"([0-9]+)([a-zM]*)", text)
    return sum(int(count) * _MILLISECONDS[unit or "s"] for count, unit in parts) / 1000


def bytes_of(text: str) -> int | None:
    """Return a size such as `10m` in bytes, or None if it has another form."""
    parts = re.fullmatch(r"([0-9]{1,15})([kmg]?)", text.lower())
    return int(parts[1]) * _BYTES[parts[2]] if parts else None


def count_of(text: str) -> int | None:
    """Return a number without a unit, or None if the text has another form."""
    return int(text) if re.fullmatch("[0-9]{1,9}", text) else None


def duration_text(seconds: float) -> str:
    """Write a duration. One that stands for "never", such as `10y`, becomes Accord's longest."""
    return Duration().serialize(min(seconds, DURATION_MAX))


def size_text(size: int) -> str:
    """Write a size in the largest unit that leaves no fraction."""
    return Size().serialize(min(size, SIZE_MAX))
