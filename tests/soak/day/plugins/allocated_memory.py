"""Report the memory that a worker has allocated, without the free memory that its allocators keep."""

import ctypes
import os
import re
import sys
import tempfile

from lb.plugin import Plugin, Reply, Request, reply

STDERR = 2
MALLINFO_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class MallocInfo(ctypes.Structure):
    """The result of mallinfo2(3)."""

    _fields_ = [(name, ctypes.c_size_t) for name in MALLINFO_FIELDS.split()]


LIBC = ctypes.CDLL(None)
LIBC.mallinfo2.restype = MallocInfo


def small_object_bytes() -> int:
    """Return the bytes in use in Python's own arenas, which Python reports only on standard error."""
    with tempfile.TemporaryFile() as statistics, open(os.dup(STDERR), "wb") as saved:
        os.dup2(statistics.fileno(), STDERR)
        try:
            sys._debugmallocstats()
        finally:
            os.dup2(saved.fileno(), STDERR)
        statistics.seek(0)
        [size] = re.findall(rb"# bytes in allocated blocks\s*=\s*([\d,]+)", statistics.read())
    return int(size.replace(b",", b""))


class AllocatedMemory(Plugin[None]):
    """Responds to every request with a number of bytes."""

    name = "allocated_memory"

    def on_request(self, req: Request) -> Reply:
        heap = LIBC.mallinfo2()
        return reply(200, body=str(heap.uordblks + heap.hblkhd + small_object_bytes()))
