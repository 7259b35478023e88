"""Interprets a collector's response to an export, as the OTLP/HTTP specification defines it."""

import json
from typing import Final

RETRYABLE_STATUSES: Final = (429, 502, 503, 504)
ATTEMPTS_MAX: Final = 6  # For one batch. The pauses between them add up to at least 31 seconds.
PAUSE_MAX_S: Final = 300.0  # A longer Retry-After is shortened to this.
MESSAGE_CHARS_MAX: Final = 200


def pause_after_failure_s(attempts: int, requested_s: float, jitter: float) -> float:
    """
    Return the seconds until the next export, after a batch has failed `attempts` times.

    `requested_s` is the response's Retry-After, or 0. `jitter` is a random number from 0 to 1, which keeps
    the workers from returning to the collector at the same moment.
    """
    backoff_s = 2.0 ** (attempts - 1) * (1.0 + jitter / 2)
    return min(max(backoff_s, requested_s), PAUSE_MAX_S)


def read_partial_success(body: bytes, count: int) -> tuple[int, str]:
    """
    Return how many of `count` spans a successful response rejects, and the collector's message.

    A message without rejected spans is a warning. A body that cannot be read rejects nothing.
    """
    try:
        partial = json.loads(body)["partialSuccess"]
        rejected = int(partial.get("rejectedSpans") or 0)  # A 64-bit integer is usually a string.
        message = str(partial.get("errorMessage") or "")
    except ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError:
        return 0, ""
    return min(max(rejected, 0), count), " ".join(message[:MESSAGE_CHARS_MAX].split())
