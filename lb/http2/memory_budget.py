"""
One memory budget for everything that the HTTP/2 clients of a worker make it hold.

The budget acts in three steps:

1. Above half of `STALLED_BYTES_MAX` it is *tight*. A connection that has more than its share of
   responses waiting then starts no requests and reads from no backends.
2. A connection has *credit* for the bytes that it has recently transferred, so a client that keeps
   reading is not charged for its buffers. When the bytes without credit exceed
   `STALLED_BYTES_MAX`, the largest and longest stalled holders lose streams.
3. The same happens when all bytes, with or without credit, exceed `BUDGET_BYTES_MAX`.

HTTP/3 clients share this budget. The QUIC libraries hold memory even for an idle connection, which is no
sign of a stalled client. That memory is *reserved*: it counts only in step 3, and takes at most half of
the budget. When that half is nearly used up, new HTTP/3 clients are refused and use TCP. The same
applies to each network's part of it, so that one client cannot take HTTP/3 away from the others.
"""

from abc import ABC, abstractmethod
from typing import Final

BUDGET_BYTES_MAX: Final = 128 * 1024 * 1024
STALLED_BYTES_MAX: Final = 32 * 1024 * 1024
# Each connection may hold this many bytes uncounted, so that ordinary requests skip the budget.
UNCOUNTED_BYTES_MAX: Final = 8 * 1024
RESERVED_BYTES_MAX: Final = 192 * 1024  # Per connection. Any more is counted like a buffer.
NETWORK_DIVISOR: Final = 4  # One network may take the reservable memory divided by this number.
# Maximum response bytes that wait for one client while the budget is tight.
SHARE_BYTES_MAX: Final = 1024 * 1024
SHARE_BYTES_MIN: Final = 16 * 1024
PROGRESS_BYTES_MIN: Final = 4096  # A client that reads less within a stall timeout is stalled.
CREDIT_S: Final = 5.0  # Credit is about what a connection transfers in this time.
# One read from a backend brings up to 256 KiB, however slow the client is. A connection therefore
# has at least this much credit for `READER_S` after any progress.
READER_BYTES: Final = 384 * 1024
READER_S: Final = 10.0
NEWCOMER_S: Final = 0.1  # Seconds added to each stall time, so that size decides among newcomers.


class ConnectionMemoryAccount(ABC):
    """The part of a `MemoryBudget` that one connection uses."""

    __slots__ = (
        "_credit",
        "_moved",
        "_moved_at",
        "_reads_until",
        "_reviewed_at",
        "charge",
        "held",
        "reserved",
    )

    def __init__(self, now: float) -> None:
        self.held = 0  # bytes, as last reported to the budget
        self.reserved = 0  # These bytes are not part of `held`.
        self.charge = 0  # The bytes of `held` that had no credit at the last review.
        self._credit = 0.0
        self._moved = 0
        self._moved_at = self._reads_until = self._reviewed_at = now

    @abstractmethod
    def measure_memory(self) -> int:
        """Return the number of bytes that the connection holds now."""

    @abstractmethod
    def bytes_transferred(self) -> int:
        """Return the number of body bytes that have reached the client or a backend so far."""

    def bytes_within_window(self) -> int:
        """Return the number of held bytes that the client sent within a window that we granted."""
        return 0

    @abstractmethod
    def shed_memory(self, size: int) -> None:
        """Free at least `size` bytes, by resetting streams or by closing the connection."""

    def start_stall_clock(self, now: float) -> None:
        """Note that the connection begins to hold memory, so it has not stalled yet."""
        self._moved_at = now

    def update_stalled_bytes(self, now: float) -> None:
        """Update the credit and the charge."""
        moved = self.bytes_transferred() - self._moved
        if moved < PROGRESS_BYTES_MIN:
            moved = 0
        else:
            self._moved += moved
            self._moved_at = now
            self._reads_until = now + READER_S
        self._credit = (self._credit + moved) * CREDIT_S / (CREDIT_S + now - self._reviewed_at)
        self._reviewed_at = now
        credit = max(int(self._credit), READER_BYTES if now < self._reads_until else 0)
        self.charge = max(0, self.held - credit - self.bytes_within_window())

    def stalled_for(self, now: float) -> float:
        """Return the seconds since the connection last made progress."""
        return now - self._moved_at + NEWCOMER_S


class MemoryBudget:
    """Adds up the accounts of one worker and keeps their sum within the limits, in bytes."""

    __slots__ = (
        "_accounts",
        "_reserved_by_network",
        "_review_at",
        "held",
        "limit",
        "reserved",
        "stalled_limit",
    )

    def __init__(self, limit: int = BUDGET_BYTES_MAX, stalled_limit: int = STALLED_BYTES_MAX) -> None:
        self.limit = limit
        self.stalled_limit = stalled_limit
        self.held = self.reserved = 0
        self._reserved_by_network: dict[str, int] = {}
        # The accounts that hold any memory, oldest first.
        self._accounts: dict[ConnectionMemoryAccount, None] = {}
        self._review_at = stalled_limit  # Up to this sum neither limit can be exceeded.

    @property
    def under_pressure(self) -> bool:
        """Whether connections have to keep to their share."""
        return self.held * 2 > self.stalled_limit

    @property
    def fair_share(self) -> int:
        """The bytes of responses that may wait for one client while the budget is tight."""
        share = self.stalled_limit // 4 // max(1, len(self._accounts))
        return max(SHARE_BYTES_MIN, min(share, SHARE_BYTES_MAX))

    def can_reserve(self, network: str) -> bool:
        """Whether `network` has room for another HTTP/3 connection. The margin lets the open ones grow."""
        own = self._reserved_by_network.get(network, 0)
        return max(self.reserved, own * NETWORK_DIVISOR) < self.limit * 3 // 8

    def reserve(self, account: ConnectionMemoryAccount, network: str, size: int) -> None:
        """Set an account's reservation to `size` bytes, or to as many of them as there is room for."""
        others = self.reserved - account.reserved
        neighbours = self._reserved_by_network.pop(network, 0) - account.reserved
        room = min(self.limit // 2 - others, self.limit // 2 // NETWORK_DIVISOR - neighbours)
        account.reserved = max(0, min(size, RESERVED_BYTES_MAX, room))
        self.reserved = others + account.reserved
        if own := neighbours + account.reserved:
            self._reserved_by_network[network] = own

    def report_usage_and_enforce(
        self, account: ConnectionMemoryAccount, size: int, now: float
    ) -> list[ConnectionMemoryAccount]:
        """Record that an account holds `size` bytes; return the accounts that were shed."""
        self._record_usage(account, size, now)
        is_due = self.held > self._review_at or self.held + self.reserved > self.limit
        return self.enforce_limits(now) if is_due else []

    def enforce_limits(self, now: float) -> list[ConnectionMemoryAccount]:
        """
        Measure all accounts and shed those that exceed the limits; return these.

        Call this regularly too, because credit expires and socket buffers drain without a report.
        """
        for account in tuple(self._accounts):
            self._record_usage(account, account.measure_memory(), now)
            account.update_stalled_bytes(now)
        charged = sum([each.charge for each in self._accounts])
        shed: list[ConnectionMemoryAccount] = []
        # A margin below each limit keeps the next few bytes from causing another review.
        stalled_goal, goal = self.stalled_limit * 7 // 8, self.limit * 15 // 16 - self.reserved
        if charged > stalled_goal or self.held > goal:
            for account in sorted(
                self._accounts,
                key=lambda each: (each.charge * each.stalled_for(now), each.held),
                reverse=True,
            ):
                excess = max(min(charged - stalled_goal, account.charge), self.held - goal)
                if excess <= 0:
                    break
                before = account.held
                account.shed_memory(excess)
                self._record_usage(account, account.measure_memory(), now)
                charged -= min(before - account.held, account.charge)
                shed.append(account)
        self._review_at = min(self.held + self.stalled_limit - charged, self.limit)
        return shed

    def _record_usage(self, account: ConnectionMemoryAccount, size: int, now: float) -> None:
        if size <= UNCOUNTED_BYTES_MAX:
            size = 0
            self._accounts.pop(account, None)
        elif not account.held:
            self._accounts[account] = None
            account.start_stall_clock(now)
        change = size - account.held
        self.held += change
        account.held = size
        if change < 0:
            # The freed bytes may have had credit, which the next ones will not have.
            self._review_at = max(self._review_at + change, self.stalled_limit)
