"""What a store is to us: it keeps entries in one order, and now and then a snapshot of their sum.

Whoever reads the entries from the same snapshot on comes to the same registry; a store decides
nothing, and knows nothing of what is in them. Positions are the store's own numbers: they only
grow, and not by one.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Protocol

from lb.errors import ExitCode, OperatorError

CALL_SECONDS_MAX = 2.0  # For one answer of a store; another of its servers is asked then.
PAGE_ENTRIES = 500  # Read, and applied, at once.
SNAPSHOT_BYTES_MAX = 256 << 20


class StoreError(OperatorError):
    """A store can't be used as it is: somebody has to see to it."""

    exit_status = ExitCode.REFUSED


class StoreAway(StoreError):  # noqa: N818  # As `NoQuorum`.
    """No answer, or none that says what was done; `perhaps`: a write may have happened."""

    def __init__(self, message: str, hint: str = "", *, perhaps: bool = True) -> None:
        super().__init__(message, hint)
        self.perhaps = perhaps


class StoreFull(StoreError):  # noqa: N818  # As above.
    """The store takes no more. Nothing was written."""


class EntriesGone(Exception):  # noqa: N818  # It says where to go on, more than what went wrong.
    """What was asked for has been trimmed, or was never there: see the snapshot."""


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """What was appended, and where it is."""

    position: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Saved:
    """A snapshot of what the entries up to `position` come to; `version` is for who replaces it."""

    position: int
    data: bytes
    version: int


class Journal(Protocol):
    """One group's entries in a store. Whatever fails raises a StoreError, within seconds."""

    entry_bytes_max: int

    async def open(self) -> None:
        """Find the store, and see that it keeps what it promises."""
        ...

    async def close(self) -> None: ...

    async def append(self, name: str, data: bytes) -> None:
        """
        Return once this is durable and has its place.

        No two appends share a `name` but a repeated one, which may have two places then.
        """
        ...

    def entries(self, start: int) -> AsyncGenerator[Sequence[JournalEntry], None]:
        """
        Yield the entry at `start`, then all after it, for ever; from 0 on, all there are.

        EntriesGone: there is none at `start`, or not all after it.
        """
        ...

    async def newest(self) -> int:
        """Return the position of the last entry at the time of the call, or after; 0: none."""
        ...

    async def snapshot(self) -> Saved | None:
        """Return the newest; None if there has never been one."""
        ...

    async def save(self, data: bytes, position: int, replaces: int) -> bool:
        """Replace the snapshot of this `version` (0: there is none); False if it is another."""
        ...

    async def trim(self, position: int) -> None:
        """Forget all entries before this one, the oldest first."""
        ...
