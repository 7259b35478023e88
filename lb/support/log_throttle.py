"""Rate limiting for log messages that a client or a lasting fault could repeat without end."""

from collections.abc import Hashable
from math import inf
from typing import Final

KEYS_MAX: Final = 1024  # Above this many keys, those whose interval has passed are forgotten.


class LogThrottle:
    """
    Allows one message per key in every `interval_s` seconds, and counts the others.

    `now` is in seconds, on any one clock. A key must not contain text that a client chooses.

    Attributes:
        suppressed: After `allow` returned True, the number of messages with that key that were
            suppressed since the previous one.
    """

    __slots__ = ("_interval_s", "_keys", "suppressed")

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._keys: dict[Hashable, tuple[float, int]] = {}  # When the next is due, and the count.
        self.suppressed = 0

    def allow(self, now: float, key: Hashable = None) -> bool:
        """Return whether to log a message now. If so, a new interval starts for `key`."""
        due_at, count = self._keys.get(key, (-inf, 0))
        if now < due_at:
            self._keys[key] = due_at, count + 1
            return False
        if len(self._keys) >= KEYS_MAX:
            self._keys = {other: state for other, state in self._keys.items() if now < state[0]}
        self._keys[key], self.suppressed = (now + self._interval_s, 0), count
        return True

    def would_allow(self, now: float) -> bool:
        """Return whether a message without a key would be allowed, and change nothing."""
        return None not in self._keys or now >= self._keys[None][0]

    def reset(self) -> bool:
        """Allow the next message without a key. Return whether one was logged since the last reset."""
        return self._keys.pop(None, None) is not None
