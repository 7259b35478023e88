"""
Learns which kinds of requests do not wait behind the backends' backlog, such as assets and cached pages.

To hold those back would fail requests that cost next to nothing, and their latency would hide the backlog.
"""

from collections import deque
from math import inf
from typing import Final

PROMPT_S: Final = 0.25  # A faster response has not waited in a backlog that matters.
BYPASS_FACTOR: Final = 4.0  # Neither has one that is this many times faster than the backlog.
SLOW_GAIN: Final = 1 / 4
PROMPT_GAIN: Final = 1 / 16
SLOW_SCORE: Final = 0.4  # Two slow responses in a row exceed this, and so does one in seven.
# A trial also spares a kind whose latest responses were all this many times faster than the backlog.
SPARED_FACTOR: Final = 2.0
LATEST_MAX: Final = 8
KINDS_MAX: Final = 512  # Beyond this number, the kind that has been unused for longest is forgotten.


class _Kind:
    """
    What is known about one kind of request.

    Attributes:
        score: Rises towards 1 with each slow response, and falls towards 0 with each prompt one.
        prompt_s: The longest time that counts as prompt.
        slow_since: When the score reached `SLOW_SCORE`, or infinity while it is lower.
        latest_s: The latest latencies, with infinity for a client that gave up.
    """

    __slots__ = ("is_exempt", "latest_s", "prompt_s", "score", "slow_since")

    def __init__(self, *, is_exempt: bool) -> None:
        self.is_exempt = is_exempt
        self.score = 0.0 if is_exempt else 1.0
        self.prompt_s = PROMPT_S
        self.slow_since = inf
        self.latest_s: deque[float] = deque(maxlen=LATEST_MAX)


class RequestKinds:
    """One worker's knowledge about one upstream."""

    def __init__(self) -> None:
        self._kinds: dict[bytes, _Kind] = {}

    def is_exempt(self, name: bytes, before_trial_s: float = 0.0) -> bool | None:
        """
        Whether this kind need not wait, or None if it has had no response yet.

        Args:
            before_trial_s: The upstream's latency before the current trial, or 0 if there is no trial.
        """
        kind = self._kinds.get(name)
        if kind is None:
            return None
        return kind.is_exempt or SPARED_FACTOR * max(kind.latest_s) < before_trial_s

    def record(
        self, name: bytes, started: float, seconds: float, backlog_s: float, *, is_served: bool = True
    ) -> None:
        """
        Learn from a request that a backend has had for `seconds`.

        Args:
            backlog_s: The upstream's latency, or 0 while a limit shortens it.
        """
        prompt_s = max(PROMPT_S, backlog_s / BYPASS_FACTOR)
        kind = self._kinds.pop(name, None) or _Kind(is_exempt=seconds <= prompt_s)
        if len(self._kinds) >= KINDS_MAX:
            del self._kinds[next(iter(self._kinds))]
        self._kinds[name] = kind
        latency_s = seconds if is_served else inf
        if backlog_s or latency_s > max(kind.latest_s, default=-inf):  # A limit makes every kind fast.
            kind.latest_s.append(latency_s)
        if backlog_s or not kind.is_exempt:  # Under a limit, a kind keeps the margin that it has earned.
            kind.prompt_s = prompt_s
        if seconds > kind.prompt_s:
            kind.score += SLOW_GAIN * (1.0 - kind.score)
        else:
            kind.score -= PROMPT_GAIN * kind.score
        if kind.score < SLOW_SCORE:
            kind.is_exempt, kind.slow_since = True, inf
        elif kind.slow_since == inf:
            kind.slow_since = started + seconds
        elif seconds > kind.prompt_s and started >= kind.slow_since:
            # A stall of the machine also delays many responses, but not those of later requests.
            kind.is_exempt = False
