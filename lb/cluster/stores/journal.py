"""
The interface to an external store: a totally ordered log of entries, plus a snapshot.

Every member that replays the entries from a snapshot reaches the same registry. The store treats
entries as opaque bytes. It assigns their positions, which increase but need not be consecutive.
"""

from collections.abc import AsyncGenerator, Sequence
from typing import Protocol

from lb.errors import ExitCode, OperatorError
from lb.support.fast_dataclass import dataclass

CALL_TIMEOUT_S = 2.0  # Timeout of one request, before another server is tried.
PAGE_ENTRIES = 500  # Maximum entries read and applied in one page.
SNAPSHOT_BYTES_MAX = 256 << 20


class StoreError(OperatorError):
    """The store cannot be used, and may need an operator's attention."""

    exit_status = ExitCode.REFUSED


class StoreUnavailable(StoreError):  # noqa: N818  # Named like `NoQuorum`.
    """
    The store gave no conclusive response. If `maybe_applied` is set, a write may have succeeded.
    """

    def __init__(self, message: str, hint: str = "", *, maybe_applied: bool = True) -> None:
        super().__init__(message, hint)
        self.maybe_applied = maybe_applied


class StoreFull(StoreError):  # noqa: N818
    """The store is out of space. Nothing was written."""


class EntriesCompacted(Exception):  # noqa: N818  # Control flow rather than an error.
    """The requested entries were compacted or never existed. Continue from the snapshot."""


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """An entry's data and its position in the store."""

    position: int
    data: bytes


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A stored snapshot of the entries up to `position`. Pass `version` to `Journal.save`."""

    position: int
    data: bytes
    version: int


class Journal(Protocol):
    """One cluster's log in an external store. Any failure raises StoreError within seconds."""

    entry_bytes_max: int

    async def open(self) -> None:
        """Connect to the store and check that it offers the required guarantees."""

    async def close(self) -> None: ...

    async def append(self, name: str, data: bytes) -> None:
        """
        Append an entry, and return once it is durable and has a position.

        `name` is unique except on a retry, which may store the entry at two positions.
        """

    def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry]]:
        """
        Yield pages of entries indefinitely, beginning with the one at `start` (0 for all).

        Raises:
            EntriesCompacted: The entry at `start`, or a later one, is missing.
        """

    async def last_position(self) -> int:
        """Return the last position as of this call or later, or 0 if there are no entries."""

    async def snapshot(self) -> StoredSnapshot | None:
        """Return the latest snapshot, or None if none was ever saved."""

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        """
        Save a snapshot if the stored one's version is `replaces` (compare-and-swap).

        A `replaces` of 0 expects no snapshot. Returns False if the version differs.
        """

    async def trim(self, position: int) -> None:
        """Delete all entries before `position`, oldest first."""
