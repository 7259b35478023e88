"""Report the memory that a worker has allocated, without the free memory that its allocators keep."""

import asyncio
import ctypes
import gc
import os
import re
import socket
import sys
import tempfile

from lb.plugin import Plugin, Reply, Request, reply

STDERR = 2
UVLOOP_ADDRESSES_MAX = 2048  # The size of uvloop's cache of socket addresses.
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


async def reset_runtime_caches() -> None:
    """Give the caches of Python and uvloop a fixed size. They fill for hours, which looks like a leak."""
    loop = asyncio.get_running_loop()
    for port in range(UVLOOP_ADDRESSES_MAX):  # This cache cannot be emptied, so it is filled instead.
        await loop.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)
    sys._clear_type_cache()
    gc.collect()  # Only a full collection empties the free lists.


class AllocatedMemory(Plugin[None]):
    """Responds with a number of bytes. With the query `reset`, it first calls `reset_runtime_caches`."""

    name = "allocated_memory"

    async def on_request(self, req: Request) -> Reply:
        if req.query == "reset":
            await reset_runtime_caches()
        heap = LIBC.mallinfo2()
        return reply(200, body=str(heap.uordblks + heap.hblkhd + small_object_bytes()))
