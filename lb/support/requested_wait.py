"""Reads the Retry-After header of another server's response (RFC 9110 10.2.3)."""

import re
from collections.abc import Mapping
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final

_SECONDS: Final = re.compile(r"[0-9]+(?:\.[0-9]+)?")


def requested_wait_s(headers: Mapping[str, str], now: float) -> float | None:
    """
    Return the seconds in a response's Retry-After, or None if it has no valid one. The caller must limit it.

    A date is compared with the response's Date, because the clocks may differ, or else with `now`,
    which is Unix time.
    """
    text = headers.get("Retry-After", "").strip()
    values = [each.strip() for each in text.split(",")]  # A proxy may have repeated the header.
    if all(map(_SECONDS.fullmatch, values)):
        return max(map(float, values))
    if (at := _unix_time(text)) is not None:
        return max(0.0, at - (_unix_time(headers.get("Date", "")) or now))
    return None


def _unix_time(text: str) -> float | None:
    try:
        date = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    return date.replace(tzinfo=date.tzinfo or UTC).timestamp()  # The asctime format has no zone.
