"""Initial SETTINGS and limits for HTTP/2 connections with clients and backends."""

# Not compiled: it runs once for each connection.

from functools import lru_cache
from typing import Final

from lb.http2.codes import ErrorCode, Setting
from lb.http2.connection import Connection, Limits
from lb.http2.flow_control import INITIAL_WINDOW, WORKER_BUDGET
from lb.http2.hpack import WORK_MAX

# The default for `limits.concurrent_streams`: 100, plus a margin for clients that open streams before
# they receive SETTINGS.
DEFAULT_STREAMS: Final = 128
HEAD_BYTES_MAX: Final = 64 * 1024  # A message that exceeds this limit or the next is rejected.
HEAD_FIELDS_MAX: Final = 256
# Maximum size of a compressed header block. An oversized block must still be decoded, because later
# blocks depend on its dynamic table updates. A connection that many clients share has a higher limit:
# a proxy may accept far larger requests than we do, and a backend's error may contain a dump of one.
CLIENT_BLOCK_MAX: Final = 256 * 1024
SHARED_BLOCK_MAX: Final = 16 * 1024 * 1024
# Maximum entries in one header block, which limits the time to decode it.
CLIENT_ENTRIES_MAX: Final = 16 * HEAD_FIELDS_MAX
# Token buckets of one client connection: the burst, and the refill per second.
RESET_RATE_LIMIT: Final = (500, 1000)  # This bucket limits streams that are cancelled early.
CONTROL_RATE_LIMIT: Final = (500, 50)  # This bucket limits PING, SETTINGS and oversized headers.
BACKEND_STREAMS_MAX: Final = 100  # concurrent streams, if the backend advertises no limit

_BACKEND_LIMITS: Final = Limits(
    0, HEAD_BYTES_MAX, HEAD_FIELDS_MAX, SHARED_BLOCK_MAX, WORK_MAX, is_shared=True
)


def new_downstream_connection(
    head_bytes: int, streams: int = DEFAULT_STREAMS, *, is_shared: bool = False
) -> Connection:
    """
    Return a server connection that advertises this header list size and number of concurrent streams.

    `is_shared` means that the peer is a trusted proxy, which relays the requests of many clients.
    """
    settings: dict[int, int] = {
        Setting.MAX_CONCURRENT_STREAMS: streams,
        Setting.INITIAL_WINDOW_SIZE: INITIAL_WINDOW,
        Setting.MAX_HEADER_LIST_SIZE: head_bytes,
        Setting.NO_RFC7540_PRIORITIES: 1,
    }
    block, entries = (SHARED_BLOCK_MAX, WORK_MAX) if is_shared else (CLIENT_BLOCK_MAX, CLIENT_ENTRIES_MAX)
    limits = Limits(streams, HEAD_BYTES_MAX, HEAD_FIELDS_MAX, block, entries, is_shared=is_shared)
    return Connection(settings, limits, WORKER_BUDGET, server=True)


def new_upstream_connection() -> Connection:
    """Return a client connection for sending requests to a backend."""
    settings: dict[int, int] = {
        Setting.ENABLE_PUSH: 0,
        Setting.INITIAL_WINDOW_SIZE: INITIAL_WINDOW,
        Setting.MAX_HEADER_LIST_SIZE: HEAD_BYTES_MAX,
    }
    return Connection(settings, _BACKEND_LIMITS, WORKER_BUDGET, server=False)


@lru_cache(maxsize=64)  # Bounded, because a client can send arbitrary codes.
def error_code_label(code: int) -> str:
    """Return the metric label for an error code, or `other` if the code is unknown."""
    try:
        return ErrorCode(code).name.lower()
    except ValueError:
        return "other"
