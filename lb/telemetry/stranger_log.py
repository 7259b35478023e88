"""Logs that an address rule has not admitted a visitor whom an undeclared proxy relays."""

import logging
from time import monotonic
from typing import Final

from lb.support.log_throttle import LogThrottle

WARN_INTERVAL_S: Final = 600.0
_throttle: Final = LogThrottle(WARN_INTERVAL_S)

log = logging.getLogger(__name__)


def log_stranger(listener: str, description: str) -> None:
    """Log the result of `describe_stranger`, at most once per listener in each interval."""
    if _throttle.allow(monotonic(), listener):
        log.warning("listener %s: %s", listener, description)
