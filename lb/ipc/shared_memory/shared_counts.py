"""
Counts that all workers of an instance add up, so that a limit applies to the instance as a whole.

The supervisor creates a memfd, and each worker maps it. After a salt, it has one block per worker slot.
Only that slot's worker writes to a block, so no lock is needed, and a replacement worker clears what its
predecessor counted.

A block is a hash table of 64-bit words. A name's salted digest selects a bucket of `BUCKET_WORDS` words,
which is the same in every block, and a tag. A word holds the tag in its upper half and the count in its
lower half, or is zero. If a bucket is full, other workers do not see the count until there is room.
"""

# Compiled: it runs for requests under a limit.

import mmap
import os
from hashlib import blake2b
from typing import Final

from lb.support.linux import create_growable_memfd
from lb.support.memory_fence import memory_fence

BUCKETS: Final = 16_384  # A worker can count about 20,000 names at a time with few full buckets.
BUCKET_WORDS: Final = 4
_BLOCK_WORDS: Final = BUCKETS * BUCKET_WORDS + 8  # The last word is set once a worker has used the block.
_WORD_BYTES: Final = 8
_SALT_WORDS: Final = 8
_COUNT_BITS: Final = 32
_COUNT_MASK: Final = (1 << _COUNT_BITS) - 1
_TAG_MASK: Final = (1 << 29) - 1  # A word then fits in mypyc's unboxed integers.
_CLOCK_PERIOD_MS: Final = 1 << 30  # A `SharedTime` wraps around after twelve days.


def _memory_bytes(workers: int) -> int:
    return (_SALT_WORDS + workers * _BLOCK_WORDS) * _WORD_BYTES


def create_counts_memory() -> int:
    """Create the shared memory, which the workers size. The caller owns the file descriptor."""
    fd = create_growable_memfd("lb-counts")
    os.pwrite(fd, os.urandom(_SALT_WORDS * _WORD_BYTES), 0)
    return fd


class SharedCounts:
    """One worker's mapping of the shared memory."""

    def __init__(self, fd: int = -1, worker: int = 0, workers: int = 1) -> None:
        """Map `fd`, which the caller must still close. By default, the memory is private."""
        size = _memory_bytes(workers)
        if fd >= 0 and os.fstat(fd).st_size < size:
            os.ftruncate(fd, size)  # Pages use no memory until they are touched.
        memory = mmap.mmap(fd, size)
        self.worker = worker
        self.workers = workers
        self.words = memoryview(memory).cast("q")
        self.own_block = worker * _BLOCK_WORDS
        self.writes = 0  # How often this worker has changed its block.
        self._salt = memory[: _SALT_WORDS * _WORD_BYTES]
        used_flag = _SALT_WORDS + self.own_block + _BLOCK_WORDS - 1
        if self.words[used_flag]:
            start = _memory_bytes(worker)
            memory[start : start + _BLOCK_WORDS * _WORD_BYTES] = bytes(_BLOCK_WORDS * _WORD_BYTES)
        self.words[used_flag] = 1

    def count(self, name: str) -> SharedCount:
        """Return a new part of the count called `name`. Set it to zero before discarding it."""
        digest = int.from_bytes(blake2b(name.encode(), digest_size=7, key=self._salt).digest(), "little")
        bucket = _SALT_WORDS + digest % BUCKETS * BUCKET_WORDS
        return SharedCount(self, bucket, (digest // BUCKETS & _TAG_MASK) + 1)


class SharedCount:
    """This worker's part of a count, which is `value`."""

    __slots__ = ("_bucket", "_counts", "_last_write", "_place", "_published", "_siblings", "_tag", "value")

    def __init__(self, counts: SharedCounts, bucket: int, tag: int) -> None:
        self._counts = counts
        self._bucket = bucket
        self._tag = tag
        self._published = 0  # This differs from `value` only if the bucket was full.
        self.value = 0
        # Until another part writes to this worker's block, the results of `_find_place` remain valid.
        self._last_write = -1
        self._place = -1
        self._siblings = 0

    def set(self, value: int) -> None:
        """Change this part, and show it to the other workers."""
        self.value = value
        if value == self._published:
            return
        counts = self._counts
        if self._last_write != counts.writes:
            self._place, self._siblings = self._find_place()
        if self._place >= 0:
            count = self._siblings + value
            counts.words[self._place] = self._tag << _COUNT_BITS | count if count else 0
            counts.writes += 1
            self._published, self._last_write = value, counts.writes

    def _find_place(self) -> tuple[int, int]:
        """Return the index of the word to write, or -1, and the sum of this worker's other parts."""
        words, start = self._counts.words, self._bucket + self._counts.own_block
        place = -1
        for index in range(start, start + BUCKET_WORDS):
            word: int = words[index]
            if word >> _COUNT_BITS == self._tag:
                return index, (word & _COUNT_MASK) - self._published
            if not word and place < 0:  # The first free word is the quickest to find again.
                place = index
        return place, 0

    def claim(self, value: int, limit: int) -> bool:
        """
        Raise this part to `value`, unless the total would then exceed `limit`. Return whether it was raised.

        The write precedes the read, so two workers cannot both take the last place. They can both fail.
        """
        previous = self.value
        self.set(value)
        if self._counts.workers > 1:
            memory_fence()
        if value + self.others() <= limit:
            return True
        self.set(previous)
        return False

    def others(self) -> int:
        """Return the sum of all other parts."""
        total = 0
        for worker in range(self._counts.workers):
            total += self.of_worker(worker)
        return total - self._published

    def of_worker(self, worker: int) -> int:
        """Return the part that a worker has published."""
        if worker == self._counts.worker and self._last_write == self._counts.writes:
            return self._siblings + self._published
        words, start = self._counts.words, self._bucket + worker * _BLOCK_WORDS
        for index in range(start, start + BUCKET_WORDS):
            word: int = words[index]
            if word >> _COUNT_BITS == self._tag:
                return word & _COUNT_MASK
        return 0


class SharedTime:
    """A recent moment that each worker may publish. Times are monotonic, in seconds."""

    __slots__ = ("_count",)

    def __init__(self, count: SharedCount) -> None:
        self._count = count

    def set(self, moment: float) -> None:
        """Publish this worker's moment, to the millisecond."""
        self._count.set(int(moment * 1000) % _CLOCK_PERIOD_MS + 1)

    def clear(self) -> None:
        """Withdraw this worker's moment. Call this before discarding the object."""
        self._count.set(0)

    def is_before(self, worker: int, moment: float) -> bool:
        """Whether `worker` has published a moment that is earlier than `moment`."""
        published = self._count.of_worker(worker)
        return published > 0 and (int(moment * 1000) - published) % _CLOCK_PERIOD_MS < _CLOCK_PERIOD_MS // 2
