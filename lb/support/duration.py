"""Parses the durations of the config file, the admin API and the CLI, and has one format for each purpose."""

import re
from decimal import Decimal
from functools import lru_cache
from typing import Final

UNIT_SECONDS: Final[dict[str, int | Decimal]] = {
    "d": 86400,
    "h": 3600,
    "m": 60,
    "s": 1,
    "ms": Decimal("0.001"),
}
CACHED_DURATIONS_MAX: Final = 64  # Thousands of upstreams repeat the few values of `[upstream_defaults]`.
_PART: Final = re.compile(r"(?<!\d)(\d++(?:\.\d++)?)(ms|s|m|h|d)")


@lru_cache(maxsize=CACHED_DURATIONS_MAX)
def parse_duration(text: str) -> float | None:
    """Return the seconds in a duration such as `250ms`, `1m30s` or `0`, or None if it is malformed."""
    parts = _PART.findall(text)
    if text != "0" and (not text or "".join(map("".join, parts)) != text):
        return None
    return float(sum(Decimal(number[:40]) * UNIT_SECONDS[unit] for number, unit in parts))


@lru_cache(maxsize=256)  # Thousands of upstreams share a few durations.
def format_exact_duration(seconds: float) -> str:
    """Format a duration for a config file, in the largest unit that leaves no fraction: `90s`, `2h`."""
    exact = Decimal(repr(seconds))
    for unit, least in (("d", 2), ("h", 1), ("m", 2), ("s", 1), ("ms", 1)):
        count = exact / UNIT_SECONDS[unit]
        if count >= least and count == count.to_integral_value():
            return f"{int(count)}{unit}"
    return f"{exact:f}s" if seconds else "0s"


def to_api_duration(seconds: float) -> str:
    """Format a duration for the admin API, in whole milliseconds."""
    return f"{seconds * 1000:.0f}ms"


def format_short_duration(seconds: float) -> str:
    """Format a duration like `4d 3h` or `8s`. A negative one, from clock skew, becomes `0s`."""
    rest = max(0, int(seconds))
    parts: list[str] = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, rest = divmod(rest, size)
        if count or (unit == "s" and not parts):
            parts.append(f"{count}{unit}")
    return " ".join(parts[:2])


def format_duration_in_prose(seconds: float) -> str:
    """Format how long something has lasted, for a notification: `45 s`, `7 min`, `3 h 5 min`."""
    minutes = round(seconds / 60)
    if minutes >= 120:
        return f"{minutes // 60:,} h {minutes % 60} min"
    return f"{minutes} min" if seconds >= 120 else f"{seconds:.0f} s"


def format_seconds(seconds: float) -> str:
    """Format a response time for a sentence: `0.25 ms`, `120 ms`, `1.5 s`."""
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.3g} ms"


def format_ms(value: float | None) -> str:
    """Format a latency in milliseconds for a column, which keeps one unit. None becomes "-"."""
    if value is None:
        return "-"
    return f"{value:.0f} ms" if value >= 10 else f"{value:.1f} ms"
