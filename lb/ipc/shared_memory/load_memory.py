"""The shared memory of the load records. The supervisor owns it, so the records outlive any worker."""

import mmap
import os

from lb.balance.record_table import SALT_BYTES, RecordTable, table_bytes
from lb.support.linux import create_growable_memfd


def create_load_memory() -> int:
    """Create the memory, to which the workers add their counts. The caller owns the file descriptor."""
    fd = create_growable_memfd("lb-load")
    os.pwrite(fd, os.urandom(SALT_BYTES), 0)
    os.ftruncate(fd, table_bytes(0))  # Pages use no memory until they are touched.
    return fd


def map_load_memory(fd: int = -1, worker: int = 0, workers: int = 1) -> RecordTable:
    """
    Map `fd`, which the caller must still close. By default, the memory is private.

    The controller passes `workers=0`, because it has no counts of its own.
    """
    size = table_bytes(workers)
    if fd >= 0 and os.fstat(fd).st_size < size:
        os.ftruncate(fd, size)
    return RecordTable(memoryview(mmap.mmap(fd, size)), worker, workers)
