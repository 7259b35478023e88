"""What each kind of connection begins with: what we tell the other end, and what it may do."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from lb.http2.codes import ErrorCode, Setting
from lb.http2.connection import Connection, Limits
from lb.http2.hpack import WORK_MAX
from lb.http2.windows import FIRST_WINDOW, OF_THIS_WORKER

STREAMS_MAX: Final = 128  # at once: 100, and some for who opens them before it is told
HEAD_BYTES_MAX: Final = 64 * 1024  # Past these two a message is refused.
HEAD_FIELDS_MAX: Final = 256
# Octets of one head, compressed, that are read all the same: the next one builds on it. From a
# backend it may be an error with a request's dump, and others have calls on the connection.
CLIENT_BLOCK_MAX: Final = 256 * 1024
BACKEND_BLOCK_MAX: Final = 16 * 1024 * 1024
CLIENT_ENTRIES_MAX: Final = 16 * HEAD_FIELDS_MAX  # in one block; limits the time to decode it
# Token buckets of one client connection: the burst, and the refill per second.
RESETS: Final = (500, 1000)  # for streams that are cancelled early
NUISANCES: Final = (500, 50)  # for PING, SETTINGS and oversized headers
BACKEND_STREAMS_MAX: Final = 100  # at once, where the backend does not say how many it takes

_OF_CLIENTS: Final = Limits(
    STREAMS_MAX, HEAD_BYTES_MAX, HEAD_FIELDS_MAX, CLIENT_BLOCK_MAX, CLIENT_ENTRIES_MAX
)
_OF_BACKENDS: Final = Limits(0, HEAD_BYTES_MAX, HEAD_FIELDS_MAX, BACKEND_BLOCK_MAX, WORK_MAX)


def with_client(head_bytes: int) -> Connection:
    """Return our end of a connection with a client, whose heads may have so many octets."""
    settings: dict[int, int] = {
        Setting.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
        Setting.INITIAL_WINDOW_SIZE: FIRST_WINDOW,
        Setting.MAX_HEADER_LIST_SIZE: head_bytes,
        Setting.NO_RFC7540_PRIORITIES: 1,
    }
    return Connection(settings, _OF_CLIENTS, OF_THIS_WORKER, server=True)


def with_backend() -> Connection:
    """Return our end of a connection with a backend."""
    settings: dict[int, int] = {
        Setting.ENABLE_PUSH: 0,
        Setting.INITIAL_WINDOW_SIZE: FIRST_WINDOW,
        Setting.MAX_HEADER_LIST_SIZE: HEAD_BYTES_MAX,
    }
    return Connection(settings, _OF_BACKENDS, OF_THIS_WORKER, server=False)


@lru_cache(maxsize=64)  # A client may make up as many as it likes.
def reason(code: int) -> str:
    """Return what an error code is called in metrics; what is none of the registry's is `other`."""
    try:
        return ErrorCode(code).name.lower()
    except ValueError:
        return "other"
