"""
A hash table of records that the processes of an instance share without a lock.

A record is `RECORD_WORDS` floats that any process may write, and `COUNTS` floats for each worker, which
only that worker writes. `lb.balance.load` gives them their meaning.

A record is leased. Each worker renews the records that it uses, so a record becomes free once its
endpoint is gone, however the workers ended. If two workers claim one place for different names, or two
places for one name, `RecordLease.renew` notices it, and moves one of them.

Every `now` argument is monotonic time in seconds, which is the same in all processes.
"""

import logging
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from lb.support.log_throttle import LogThrottle

if TYPE_CHECKING:
    from collections.abc import Sequence

log = logging.getLogger(__name__)

RECORDS_MAX: Final = 65_536
PROBES_MAX: Final = 64  # The places in which a name can be. They rarely fill up below 40,000 records.
RECORD_WORDS: Final = 40
COUNTS: Final = 2
LEASE_S: Final = 30.0  # The supervisor replaces a paused worker well before its records can be reused.
RENEW_S: Final = 10.0
ABSENT_S: Final = 3.0  # A worker's counts are ignored this long after its last call of `mark_present`.
WARN_EVERY_S: Final = 600.0
SALT_BYTES: Final = 64
_WORD_BYTES: Final = 8
_HEADER_WORDS: Final = 8  # A whole cache line, which keeps the records aligned.
_TICKED_AT: Final = 0  # The word of the header that says when any worker last called `mark_present`.
_TAG: Final = RECORD_WORDS - 2  # Identifies the record's name. It is 0 if the place has never been used.
_LEASED_UNTIL: Final = RECORD_WORDS - 1

type Words = memoryview[float]


def table_bytes(workers: int, records: int = RECORDS_MAX) -> int:
    """Return the size of the memory that a `RecordTable` needs."""
    return SALT_BYTES + (_HEADER_WORDS + records * (RECORD_WORDS + COUNTS * workers) + workers) * _WORD_BYTES


def _zeros(count: int) -> Words:
    return memoryview(bytearray(count * _WORD_BYTES)).cast("d")


class RecordTable:
    """
    One process's view of the table.

    Args:
        memory: `table_bytes` bytes, which start with the salt for the names, and are otherwise zero at first.
        worker: This worker's slot.
        workers: The number of slots. A process that only calls `find` may pass 0.
        records: The capacity.
    """

    def __init__(self, memory: memoryview, worker: int, workers: int, records: int = RECORDS_MAX) -> None:
        self.worker = worker
        self.workers = workers
        # The workers whose counts are valid. The list is replaced only if they have changed.
        self.present: Sequence[int] = list(range(workers))
        self._capacity = records
        self._warnings = LogThrottle(WARN_EVERY_S)
        self._salt = bytes(memory[:SALT_BYTES])
        words: Words = memory[SALT_BYTES:].cast("d")
        self._header: Words = words[:_HEADER_WORDS]
        words = words[_HEADER_WORDS:]
        self._records: Words = words[: records * RECORD_WORDS]
        self._seen_at: Words = words[records * RECORD_WORDS :][:workers]
        self._parts: Words = words[records * RECORD_WORDS + workers :]

    def mark_present(self, now: float) -> None:
        """Show that this worker is running, and find out which others are. Call this on every tick."""
        self._seen_at[self.worker] = now
        self._header[_TICKED_AT] = now
        # A worker serves requests before its first tick, and until then its time is 0.
        present = [
            each
            for each in range(self.workers)
            if not self._seen_at[each] or now - self._seen_at[each] < ABSENT_S
        ]
        if present != self.present:
            self.present = present

    def unattended_s(self, now: float) -> float:
        """Return the seconds since any worker's last tick. Only a running worker corrects the totals."""
        ticked_at: float = self._header[_TICKED_AT]
        return now - ticked_at

    def find(self, name: str, now: float) -> Words | None:
        """Return the words of a record that a worker holds, or None. They stay valid for `RENEW_S`."""
        tag = self.tag_of(name)
        place = self._search(tag, now)
        return self.words_at(place) if place >= 0 and self._holds(place, tag, now) else None

    def tag_of(self, name: str) -> int:
        """Return a positive digest of `name` that a float can hold exactly."""
        digest = blake2b(name.encode(), digest_size=7, key=self._salt).digest()
        return (int.from_bytes(digest, "little") >> 4) + 1

    def lease(self, tag: int, now: float) -> int:
        """Create or renew a record, and return its place, or -1 if the table is full."""
        place = self._search(tag, now)
        if place < 0:
            if self._warnings.allow(now):
                log.warning(
                    "the table of %d load records is full, so this worker balances some backends by its own "
                    "requests only. Divide the backends among separate instances.",
                    self._capacity,
                )
            return place
        words = self.words_at(place)
        if not self._holds(place, tag, now):
            if words[_TAG]:
                words[:_TAG] = _zeros(_TAG)
                self.parts_at(place)[:] = _zeros(COUNTS * self.workers)
            words[_TAG] = tag
        words[_LEASED_UNTIL] = now + LEASE_S
        return place

    def words_at(self, place: int) -> Words:
        """Return the words that all processes write, or private ones if `place` is -1."""
        if place < 0:
            return _zeros(RECORD_WORDS)
        return self._records[place * RECORD_WORDS : (place + 1) * RECORD_WORDS]

    def parts_at(self, place: int) -> Words:
        """Return the counts of each worker in turn, or private ones if `place` is -1."""
        size = COUNTS * self.workers
        return _zeros(size) if place < 0 else self._parts[place * size : (place + 1) * size]

    def _holds(self, place: int, tag: int, now: float) -> bool:
        start = place * RECORD_WORDS
        return bool(self._records[start + _TAG] == tag and now < self._records[start + _LEASED_UNTIL])

    def _search(self, tag: int, now: float) -> int:
        """Return the first place that has `tag`, or else the first free one, or else -1."""
        free = -1
        for offset in range(PROBES_MAX):
            place = (tag + offset) % self._capacity
            found = self._records[place * RECORD_WORDS + _TAG]
            if found == tag:
                return place
            if not found:  # Another worker may be leasing it right now, but the table is not full.
                return place if free < 0 else free
            if free < 0 and now >= self._records[place * RECORD_WORDS + _LEASED_UNTIL]:
                free = place
        return free


class RecordLease:
    """
    A worker's lease on one record. While the table is full, the record is private to the worker.

    Attributes:
        words: The floats that all processes write. `renew` can replace this view, so do not keep it.
        parts: The `COUNTS` floats of each worker.
        renew_at: When `renew` is due.
    """

    __slots__ = ("_place", "_tag", "parts", "renew_at", "table", "words")

    def __init__(self, table: RecordTable, name: str, now: float) -> None:
        self.table = table
        self._tag = table.tag_of(name)
        self._place = table.lease(self._tag, now)
        self.renew_at = 0.0  # Races are likeliest now, when all workers apply the same snapshot.
        self.words: Words = table.words_at(self._place)
        self.parts: Words = table.parts_at(self._place)

    @property
    def is_shared(self) -> bool:
        """Whether the record has a place in the table."""
        return self._place >= 0

    def renew(self, now: float) -> None:
        """Extend the lease if that is due, and move to the place that the other workers use."""
        if now < self.renew_at:
            return
        self.renew_at = now + RENEW_S
        place = self.table.lease(self._tag, now)
        if place != self._place:
            self._place = place
            self.words, self.parts = self.table.words_at(place), self.table.parts_at(place)
