"""
The rules of a rate limit that the members of a cluster share (decision 134).

The algorithm is GCRA (generic cell rate algorithm; ITU-T I.371, annex A). Each key has one number, its
theoretical arrival time, which each request advances by one interval. A request must wait while that time
is further ahead than the burst allows.

A member charges the requests of the others when it learns of them, even into debt. They may be older than
requests that it has charged already, and the order matters: a key can end up too far ahead, by at most the
age of the late requests. The key therefore gets that age as its tolerance for delay variation.

This module does no I/O. Every `now` argument is this machine's monotonic time in seconds.
"""

from collections.abc import Callable
from typing import Final, Protocol

EVERYONE: Final = b"all"  # The only key of a limit with `by = "all"`.
ROUNDING: Final = 0.001  # A fraction of one request, to absorb floating-point error.
# Until a member hears from the others, it admits requests at the sustained rate as well as a burst. A limit's
# debt must allow for this many seconds of them, or a client could exceed the rate again and again.
UNHEARD_S: Final = 1.0
SLOWDOWN: Final = 2  # While `EVERYONE` is in debt, the cluster admits the rate divided by this.
REPEAT_S: Final = 600.0  # See `repeatable_key`.
TOLERANCE_S_MAX: Final = 4.0

# No client's key looks like these.
_TOLERANCE_PREFIX: Final = b"~"
_SLOW_TURN: Final = b"!turn"
_SLOW_INTERVAL: Final = b"!interval"
_END_SUFFIX: Final = b" end"
_CAUSE_SEPARATOR: Final = b" "


class Numbers(Protocol):
    """A table like `lb.plugin.Table`, which evicts its smallest numbers first."""

    def get(self, key: bytes) -> float: ...

    def put(self, key: bytes, value: float) -> None: ...


class Limit:
    """
    What a member needs to know of a limit in order to charge it.

    Attributes:
        id: Eight bytes that are equal on the members that have the limit with the same settings.
        interval_s: The time between two requests at the sustained rate.
        debt_s: How far ahead one member's requests can put a key.
    """

    __slots__ = ("debt_s", "id", "interval_s")

    def __init__(self, id_: bytes, interval_s: float, debt_s: float) -> None:
        self.id = id_
        self.interval_s = interval_s
        self.debt_s = debt_s


def repeatable_key(key: bytes, cause: bytes) -> bytes:
    """
    Return a key that stands for `key` in a charge that may be repeated, on this member or on others.

    Each member applies only one charge with the same `cause`, which must be ASCII, in `REPEAT_S`.
    """
    return key + _CAUSE_SEPARATOR + cause


class Buckets:
    """
    The state of all keys of one limit on one member. Charging needs only `limit` and `table`.

    Args:
        burst: The requests that a key may send at the same moment.
        delay_s: How long further requests may wait for their turn. They are a queue, and not a debt.
    """

    def __init__(self, limit: Limit, table: Numbers, burst: int = 1, delay_s: float = 0.0) -> None:
        self.limit = limit
        self._get: Callable[[bytes], float] = table.get
        self._put: Callable[[bytes, float], None] = table.put
        self._interval_s = limit.interval_s
        self._allowance_s = (burst - 1 + ROUNDING) * limit.interval_s
        self._debtless_wait_s = delay_s + limit.interval_s  # `take` alone causes no longer wait.

    def take(self, key: bytes, now: float, wait_max_s: float = 0.0) -> float:
        """
        Return the seconds until it is a request's turn, and charge it if that is at most `wait_max_s`.

        The result is zero or negative if the request need not wait.
        """
        get, put = self._get, self._put
        arrival = get(key)
        arrival = arrival if arrival > now else now
        wait_s = self._wait_s(key, arrival, now, wait_max_s)
        if wait_s <= wait_max_s:
            put(key, arrival + self._interval_s)
        return wait_s

    def charge(self, key: bytes, count: int, now: float) -> bool:
        """Charge requests of this member, even into debt. Return False if that was a free repetition."""
        key = self._key_to_charge(key, now)
        if key:
            self._advance(key, self._arrival_time(key, now), count, now + self.limit.debt_s)
        return bool(key)

    def charge_remote(self, key: bytes, count: int, age_s: float, now: float, members: int) -> None:
        """
        Charge requests of another member, even into debt.

        Args:
            age_s: None of the requests is older than this. It must be less than `TOLERANCE_S_MAX`.
            members: The size of the cluster, which bounds the debt.
        """
        get, put, since = self._get, self._put, now - age_s
        key = self._key_to_charge(key, since)
        if not key:
            return
        arrival = get(key)
        until = self._advance(key, max(arrival, since), count, now + members * self.limit.debt_s)
        if arrival == 0.0:
            return  # The key is new, as most keys of a flood are.
        tolerance_s = self._tolerance_s(key)
        if arrival > since:
            self._put_period(_TOLERANCE_PREFIX + key, until, max(tolerance_s, age_s))
        elif tolerance_s:
            put(_TOLERANCE_PREFIX + key, 0.0)

    def note_busy_members(self, members: int, until: float) -> None:
        """Record how many members, including this one, share the reduced rate of `EVERYONE`."""
        self._put_period(_SLOW_INTERVAL, until, SLOWDOWN * members * self._interval_s)

    def is_unused(self, key: bytes, now: float) -> bool:
        """Whether a key has its whole burst."""
        return self._arrival_time(key, now) == now

    def reset(self, key: bytes) -> None:
        """Give a key its whole burst."""
        put = self._put
        put(key, 0.0)

    def remaining(self, key: bytes, now: float) -> tuple[int, float]:
        """Return how many requests a key may send now, and the seconds until it may send one."""
        wait_s = self._arrival_time(key, now) - now - self._allowance_s
        if wait_s > 0:  # The tolerance is not part of the burst, and only prevents a wrong zero.
            wait_s -= self._tolerance_s(key)
            return (0, wait_s) if wait_s > 0 else (1, 0.0)
        return 1 + int(-wait_s / self._interval_s), 0.0

    def _key_to_charge(self, key: bytes, now: float) -> bytes:
        """Resolve a `repeatable_key`, and remember its cause. Return b"" if that has been charged already."""
        separator_at = key.find(_CAUSE_SEPARATOR)
        if separator_at < 0:
            return key
        get, put = self._get, self._put
        if get(key) > now:
            return b""
        put(key, now + REPEAT_S)
        return key[:separator_at]

    def _arrival_time(self, key: bytes, now: float) -> float:
        get = self._get
        return max(get(key), now)

    def _wait_s(self, key: bytes, arrival: float, now: float, wait_max_s: float) -> float:
        wait_s = arrival - now - self._allowance_s
        if wait_s <= 0:
            return wait_s
        wait_s -= self._tolerance_s(key)
        if key == EVERYONE and wait_s > self._debtless_wait_s:
            return self._wait_in_debt(wait_s, now, wait_max_s)
        return wait_s

    def _wait_in_debt(self, wait_s: float, now: float, wait_max_s: float) -> float:
        """Admit this member's share of a reduced rate, because waiting for a debt would close the site."""
        get, put = self._get, self._put
        turn = max(get(_SLOW_TURN), now)
        if turn - now <= wait_max_s:
            shared_s = self._period_s(_SLOW_INTERVAL, now)
            put(_SLOW_TURN, turn + max(shared_s, SLOWDOWN * self._interval_s))
        return min(turn - now, wait_s)

    def _advance(self, key: bytes, arrival: float, count: int, arrival_max: float) -> float:
        arrival = max(arrival, min(arrival + count * self._interval_s, arrival_max))
        put = self._put
        put(key, arrival)
        return arrival

    def _tolerance_s(self, key: bytes) -> float:
        return min(self._period_s(_TOLERANCE_PREFIX + key, 0.0), TOLERANCE_S_MAX)

    def _put_period(self, key: bytes, start: float, seconds: float) -> None:
        """Store a duration as a start and an end. The table would evict a small number before any time."""
        put = self._put
        put(key + _END_SUFFIX, start + seconds)  # A reader that comes in between must not find a zero.
        put(key, start)

    def _period_s(self, key: bytes, after: float) -> float:
        """Return the length of a stored period if it starts after the time `after`, or else 0."""
        get = self._get
        start = get(key)
        return max(0.0, get(key + _END_SUFFIX) - start) if start > after else 0.0
