"""Interprets a CA's rate limit (RFC 8555 6.6): how long it lasts, and what it applies to."""

import re
from collections.abc import Mapping
from typing import Final

from lb.certificates.holds import ACCOUNT, NAME, UNKNOWN
from lb.support.requested_wait import requested_wait_s

# No known limit lasts longer than a week. A longer wait is taken for a fault, and could let
# certificates expire, so the CA is asked again after `IMPLAUSIBLE_WAIT_S`.
RETRY_AFTER_MAX_S: Final = 8 * 86_400.0
IMPLAUSIBLE_WAIT_S: Final = 86_400.0

_URL: Final = re.compile(r"https?://\S+")
_ABOUT_NAMES: Final = re.compile(r"\b(?:identifiers?|domains?|hostnames?|duplicate|failed)\b")
_ABOUT_ACCOUNT: Final = re.compile(r"\b(?:account|orders|registrations|requests|pending)\b")


def retry_after_s(headers: Mapping[str, str], now: float) -> float | None:
    """Return the plausible wait that a CA's response asks for, or None. `now` is Unix time."""
    seconds = requested_wait_s(headers, now)
    return seconds if seconds is None or seconds <= RETRY_AFTER_MAX_S else IMPLAUSIBLE_WAIT_S


def limit_scope(message: str, hostname: str) -> str:
    """
    Return `NAME`, `ACCOUNT` or `UNKNOWN` for the message with which a CA refused an order.

    ACME has no field for this, so the result is only a guess from the words that CAs use.
    """
    text = _URL.sub("", message.lower())
    labels = hostname.removeprefix("*.").split(".")
    domains = {".".join(labels[start:]) for start in range(max(1, len(labels) - 1))}
    words = {each.strip(".") for each in re.findall(r"[\w.-]+", text)}
    if not domains.isdisjoint(words) or _ABOUT_NAMES.search(text):
        return NAME
    return ACCOUNT if _ABOUT_ACCOUNT.search(text) else UNKNOWN
