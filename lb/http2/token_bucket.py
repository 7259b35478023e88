"""The rate limit for what a client may do on one connection, such as cancelling requests."""


class TokenBucket:
    """A bucket that holds at most a burst of tokens, and is refilled at a constant rate."""

    __slots__ = ("_burst", "_rate", "_refilled_at", "tokens")

    def __init__(self, limit: tuple[int, int], now: float) -> None:
        """Create a full bucket at monotonic time `now`. `limit` is the burst and the refill per second."""
        self._burst = float(limit[0])
        self._rate = float(limit[1])
        self.tokens = self._burst
        self._refilled_at = now

    def spend(self, cost: float, now: float) -> bool:
        """Take `cost` tokens, and return whether there were enough. If not, the rest is owed."""
        self.tokens = min(self.tokens + (now - self._refilled_at) * self._rate, self._burst) - cost
        self._refilled_at = now
        return self.tokens >= 0
