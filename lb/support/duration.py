"""The duration syntax of the config file, the admin API and the command line."""

from __future__ import annotations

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
