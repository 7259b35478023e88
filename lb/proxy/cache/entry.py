"""
Cache entries, the state of their keys, and the local origins that serve them.

An entry is a worker's private copy of a record in shared memory, so nothing can overwrite it while
a client reads it. A small response is served directly by its entry, which all requests share. A
body larger than `CHUNK_BYTES` is served by a per-request object that tracks the client's position.
All times are monotonic seconds, which are the same in all workers.
"""

import marshal
import struct
from abc import abstractmethod
from time import monotonic
from typing import Final

from lb.http.caching.cache_policy import Freshness, IdentityKey, revalidation_headers, variant_key
from lb.http.caching.no_cache_reason import NoCacheReason
from lb.http.conditional import (
    OK,
    ConditionalHeaders,
    evaluate_conditions,
    partial_or_conditional_head,
    request_conditions,
    satisfies_if_match,
)
from lb.http.message import RequestHead, ResponseHead, build_response_head, find_header_values
from lb.http1.framing import BytesLike, ContentLengthReader
from lb.proxy.cache.coalescing import PendingFetch
from lb.proxy.cache.ring import Record
from lb.proxy.interfaces.backend import BackendExchange
from lb.proxy.interfaces.local_origin import LocalOrigin

CHUNK_BYTES: Final = 64 * 1024  # body bytes that are sent to a client at a time
# largest request header block to memoise; most browsers send less
MEMO_BYTES_MAX: Final = 1024
OBJECTS_BYTES: Final = 2048  # approximate memory overhead per entry
# A view that waits in a client's send buffer keeps the whole body alive, also after the entry is
# unpinned. The end of a body is therefore copied: as much as such a buffer can hold.
COPIED_TAIL: Final = 3 * CHUNK_BYTES

_VERSION: Final = struct.Struct("16sdd4s")  # The key's digest, two times, and the body's checksum.
_COMPLETE_BODY: Final = ContentLengthReader(0)
ResponseRange = tuple[ResponseHead, int, int]  # response headers, and the start and end offsets in the body

# Route; upstream, with the registration of a runtime host name; scheme, X-Forwarded-Host and the target as it
# was received; the forwarded Host and target, if they differ from those; `RequestCacheTraits.key_headers`
# and `RequestCacheTraits.has_origin`.
CacheKey = tuple[str, str, bytes, bytes, bytes, tuple[bytes, bytes] | None, bytes, bool]


class CacheSlot:
    """One worker's state for a cache key: its copies, fetches in progress and coalescing hints."""

    __slots__ = (
        "digest",
        "entries",
        "failed_until",
        "fetches",
        "key",
        "known_length",
        "pass_until",
        "personal_pass_until",
        "public",
        "reason",
        "salt",
        "size",
        "varies",
        "vary",
    )  # fmt: skip

    def __init__(self, key: CacheKey) -> None:
        self.key = key
        self.size = len(key[2]) + len(key[3]) + len(key[4]) + len(key[6])
        if (forwarded := key[5]) is not None:
            self.size += len(forwarded[0]) + len(forwarded[1])
        self.entries: list[CacheEntry] = []  # the copies of its variants, newest last
        self.fetches: dict[tuple[bytes, ...], PendingFetch] = {}  # keyed by the values of `vary`
        self.vary: tuple[bytes, ...] = ()  # the request headers that the last response varied by
        self.varies = False  # whether any entry stored here has depended on request headers
        self.reason: NoCacheReason | None = None  # why the last response was not cached
        self.known_length = -1  # the likely length of a body without Content-Length, or -1
        self.public = True  # False if the last cached response was limited to one identity
        # Coalescing is disabled until these times, for requests without and with credentials.
        self.pass_until = self.personal_pass_until = 0.0
        # Until then, stale-if-error applies without contacting the backend.
        self.failed_until = 0.0
        self.digest = self.salt = b""  # the key's digest in shared memory, and the salt that it is for

    def passes(self, identity: IdentityKey, now: float) -> bool:
        """Whether coalescing is disabled for a request, because of an earlier response."""
        return now < (self.personal_pass_until if identity is None else self.pass_until)

    def coalescing_key(self, identity: IdentityKey, lines: bytes) -> tuple[bytes, ...]:
        """Return the key in `fetches` for a request with these forwarded header lines."""
        values = variant_key(self.vary, lines)
        if self.public:
            return values
        return (b"\0" if identity is None else identity, *values)  # Only the same identity can share it.

    @property
    def has_hints(self) -> bool:
        """Whether a response for this key has been uncacheable or has failed."""
        return bool(self.reason or self.pass_until or self.personal_pass_until or self.failed_until)


class CacheEntry(LocalOrigin):
    """A cached response, with its freshness information (`freshness`) and its variant."""

    __slots__ = (
        "_age",
        "_head",
        "_head_tags",
        "_memo",
        "_via",
        "body",
        "body_start",
        "counted",
        "disputed",
        "etag",
        "fetched_at",
        "file",
        "freshness",
        "holders",
        "identity",
        "is_growing",
        "last_invalidation",
        "length",
        "lines",
        "modified",
        "proxy_lines",
        "purges_checked_at",
        "readers",
        "record",
        "size",
        "slot",
        "source",
        "status",
        "stored_at",
        "tags",
        "text",
        "used",
        "variant",
        "vary",
    )  # fmt: skip

    def __init__(
        self,
        slot: CacheSlot,
        head: tuple[int, bytes, bytes],
        freshness: Freshness,
        fetched_at: float,
        validators: tuple[bytes, bytes] | None = None,
    ) -> None:
        """
        Create an entry with an empty body. Call `set_body` when the body is complete.

        Args:
            slot: The state of its cache key.
            head: The status code, the code and reason phrase as received, and the header lines.
            freshness: Its freshness lifetime and related directives.
            fetched_at: When the fetch started.
            validators: The ETag and Last-Modified values, if they have already been extracted.
        """
        super().__init__()
        self.slot = slot
        self.status, self.text, self.lines = head
        self.record: Record | None = None  # its record in shared memory, once it is stored
        self.body = b""
        self.body_start = 0  # the offset of `body`, if only a part was copied for one request
        self.file = ""  # the name of the file that holds the body instead, if it is on disk
        self.is_growing = False  # That file is still being written. See `CacheStore.growing_entries`.
        self.source = ""  # the name of the endpoint that supplies that file
        self.length = 0  # the length of the whole body, which `body` may not hold yet
        self.freshness = freshness
        self.fetched_at = fetched_at
        self.stored_at = 0.0  # when the fetch was complete
        self.purges_checked_at = fetched_at  # No purge up to this time affects it.
        self.vary: tuple[bytes, ...] = ()  # the request headers that it varies by
        self.variant: tuple[bytes, ...] = ()  # their values in the request that fetched it
        self.identity: IdentityKey = b""
        self.tags = ""  # one per line, because a set would have to be rebuilt for each copy
        self.proxy_lines = b""  # the headers that only trusted proxies receive
        # A revalidation was denied, so the entry is served stale only if the backend fails.
        self.disputed = False
        self.last_invalidation = -1.0  # `Invalidations.last` at the last validity check
        self.readers: dict[EntryReader, None] = {}  # clients that get it piece by piece
        self.holders = 0  # fetches that may still need its body, if that is large
        self.counted = False  # included in `CacheStore.bytes`
        self.used = False  # the reference bit for second-chance eviction of this copy
        self.etag, self.modified = validators or _validators(self.lines)
        self.size = 0
        self._age = -1
        self._head: ResponseHead | None = None
        self._via = self._head_tags = b""
        # Memoises the last result of `select_head_and_range`, since many requests have identical headers.
        self._memo: tuple[ResponseHead, bytes, bytes, ResponseRange] | None = None

    def set_body(self, body: bytes) -> None:
        """Set the complete body, and compute the entry's size in memory."""
        self.body, self.length = body, len(body)
        self.size = len(body) + self.size_without_body

    def set_file(self, name: str, length: int) -> None:
        """Set the file that holds the complete body of `length` bytes."""
        self.file, self.length = name, length
        self.size = self.size_without_body

    @property
    def is_loaded(self) -> bool:
        """Whether the entry has its own copy of what shared memory holds. See `CacheStore.load_body`."""
        return self.size > 0

    @property
    def size_without_body(self) -> int:
        """The approximate number of bytes that the entry occupies, apart from its body."""
        metadata = len(self.lines) + len(self.proxy_lines) + len(self.tags) + len(self.identity or b"")
        for value in self.variant:
            metadata += len(value)
        return 2 * (metadata + self.slot.size) + OBJECTS_BYTES  # `record` holds the metadata again.

    def encode_metadata(self) -> bytes:
        """Serialise everything except the body. `decode_entry` reverses this."""
        response = (self.status, self.text, self.lines), tuple(self.freshness), (self.etag, self.modified)
        times = self.fetched_at, self.stored_at, self.purges_checked_at
        audience = self.vary, self.variant, self.identity
        file = (self.file, self.length, self.source) if self.file else None
        # With the key, a sweep or a restart can find out whether the entry has been purged.
        return marshal.dumps((*response, *times, *audience, self.tags, self.proxy_lines, file, self.slot.key))

    def allows_identity(self, identity: IdentityKey) -> bool:
        """Whether a client with this identity may get it."""
        return self.freshness.public or (identity == self.identity and identity is not None)

    def matches_request(self, identity: IdentityKey, lines: bytes) -> bool:
        """Whether it matches a request with this identity and these forwarded header lines."""
        return self.allows_identity(identity) and variant_key(self.vary, lines) == self.variant

    def satisfies_if_match(self, request: RequestHead) -> bool:
        """Whether it may answer a request that has If-Match."""
        return self.status == OK and satisfies_if_match(request_conditions(request.fields), self.etag)

    def ttl(self, now: float) -> float:
        """Return the remaining freshness lifetime in seconds. It is negative for a stale entry."""
        return self.freshness.lifetime - self.freshness.age - (now - self.fetched_at)

    def is_usable_while_revalidating(self, now: float) -> bool:
        """Whether it is within its stale-while-revalidate period (RFC 5861 3)."""
        return not self.disputed and self.ttl(now) + self.freshness.stale_while_revalidate > 0

    def is_usable_on_error(self, now: float) -> bool:
        """Whether it may be served if the backend fails (RFC 5861 4)."""
        return self.ttl(now) + self.freshness.stale_if_error > 0 or self.is_usable_while_revalidating(now)

    @property
    def conditional_header_lines(self) -> bytes:
        """The conditional headers for revalidation, or b"" if the entry has no validator."""
        return revalidation_headers(self.lines)

    def build_head(self, via: bytes, now: float, tags: bytes = b"") -> ResponseHead:
        """Return the full response's headers, with Age, Cache-Status and the lines in `tags`."""
        age = int(now - self.fetched_at + self.freshness.age)
        head = self._head
        if head is None or age != self._age or via is not self._via or tags is not self._head_tags:
            ttl = int(self.freshness.lifetime) - age
            result = b"fwd=miss; collapsed" if self.is_growing else b"hit"
            extra = b"\r\nAge: %d\r\nCache-Status: %b; %b; ttl=%d" % (age, via, result, ttl)
            lines, length = self.lines + tags + extra, self.length
            head = self._head = build_response_head(self.status, self.text, lines, length, has_date=True)
            head.body_version = self._body_version()
            self._age, self._via, self._head_tags = age, via, tags
        return head

    def _body_version(self) -> bytes:
        """Identify the fetch that stored the body. Return b"" unless it is stored, and is for all clients."""
        record = self.record
        if record is None or not self.allows_identity(b""):
            return b""
        return _VERSION.pack(record.digest, self.fetched_at, self.stored_at, record.checksums[-4:])

    def select_head_and_range(
        self, exchange: BackendExchange, request: RequestHead, now: float
    ) -> ResponseRange:
        """Apply the conditions and the range of `request`, which is the forwarded request."""
        tags = self.proxy_lines if exchange.client_info.trusted else b""
        # The memo's key is exactly what the result is computed from, so it cannot suit another request.
        full, lines = self.build_head(exchange.worker.via, now, tags), request.fields.conditions
        memo = self._memo
        if memo is not None and memo[0] is full and memo[1] == request.method and memo[2] == lines:
            return memo[3]
        part = None
        if self.status == OK:
            part = self._apply_conditions(request.method, request_conditions(request.fields), full)
        part = part or (full, 0, self.length)
        if len(lines) <= MEMO_BYTES_MAX:
            self._memo = full, request.method, lines, part
        return part

    def _apply_conditions(
        self, method: bytes, wanted: ConditionalHeaders, full: ResponseHead
    ) -> ResponseRange | None:
        """Evaluate preconditions and Range. Return None if the full response is to be sent."""
        selection = evaluate_conditions(
            method, wanted, etag=self.etag, modified=self.modified, size=self.length
        )
        if selection.status == OK:
            return None
        return partial_or_conditional_head(full, selection), selection.start, selection.end

    # The `LocalOrigin` interface.

    def serve(self, exchange: BackendExchange, head: RequestHead, now: float) -> None:
        """Serve the whole response synchronously."""
        response, at, end = self.select_head_and_range(exchange, head, now)
        if at == end or head.method != b"GET":
            exchange.on_response_head(response, None, b"", now)
        elif end - at == len(self.body):
            exchange.on_response_head(response, _COMPLETE_BODY, self.body, now)
        else:
            exchange.on_response_head(response, _COMPLETE_BODY, self.body[at:end], now)
        exchange.on_response_end(now, reusable=False)


def decode_entry(slot: CacheSlot, record: Record) -> CacheEntry:
    """Return the entry that a record holds, without its body."""
    entry = decode_metadata(slot, record.metadata, record.length)
    entry.purges_checked_at = max(entry.purges_checked_at, record.note)
    entry.record, entry.disputed = record, record.ring.is_flagged(record)
    return entry


def decode_metadata(slot: CacheSlot, metadata: bytes, length: int) -> CacheEntry:
    """Reverse `encode_metadata`. `length` is the body's length, unless the body is on disk."""
    fields = marshal.loads(metadata)  # Only this instance's processes write it.
    entry = CacheEntry(slot, fields[0], Freshness(*fields[1]), fields[3], fields[2])
    entry.stored_at, entry.purges_checked_at = fields[4], fields[5]
    entry.vary, entry.variant, entry.identity = fields[6], fields[7], fields[8]
    entry.tags, entry.proxy_lines = fields[9], fields[10]
    entry.length = length
    if fields[11] is not None:
        entry.file, entry.length, entry.source = fields[11]
    return entry


def key_of(metadata: bytes) -> CacheKey:
    """Return the key in the result of `encode_metadata`."""
    key: CacheKey = marshal.loads(metadata)[12]
    return key


def file_of(record: Record) -> tuple[str, CacheKey] | None:
    """Return the name of a record's file and the record's key, or None if its body is not on disk."""
    if record.length:
        return None
    fields = marshal.loads(record.metadata)
    return None if fields[11] is None else (fields[11][0], fields[12])


def _validators(lines: bytes) -> tuple[bytes, bytes]:
    lower = lines.lower()
    etags = find_header_values(lines, lower, b"etag")
    dates = find_header_values(lines, lower, b"last-modified")
    return etags[0] if etags else b"", dates[0] if dates else b""


class EntryPins:
    """The `CacheStore`, as seen by an `EntryReader`."""

    # It does not inherit from `ABC`, which would slow down the compiled store.
    __slots__ = ()

    @abstractmethod
    def pin(self, entry: CacheEntry, reader: EntryReader) -> None:
        """Keep an entry in memory, and counted, until `unpin`."""

    @abstractmethod
    def unpin(self, entry: CacheEntry, reader: EntryReader) -> None:
        """Release a reader's pin, if it still has one."""


class EntryReader:
    """One client's position in a cached body. The entry is pinned until the range is handed out."""

    __slots__ = ("_at", "_end", "_entry", "_store", "done")

    def __init__(self, store: EntryPins, entry: CacheEntry, at: int, end: int) -> None:
        self._store = store
        self._entry: CacheEntry | None = entry
        self._at = at
        self._end = end
        self.done = False  # The whole range has been handed out.
        store.pin(entry, self)

    def next_chunk(self) -> BytesLike:
        """Return the next piece, or b"" if the reader is done or closed."""
        entry, at, end = self._entry, self._at, self._end
        if entry is None:
            return b""
        self._at = min(at + CHUNK_BYTES, end)
        if end - at > COPIED_TAIL:
            return memoryview(entry.body)[at : self._at]
        if self._at == end:
            self.done = True
            self.close()
        return entry.body[at : self._at]

    def close(self) -> None:
        """Release the entry."""
        entry, self._entry = self._entry, None
        if entry is not None:
            self._store.unpin(entry, self)


class CachedBodyStream(LocalOrigin):
    """Streams a large cached body, or a range of it, to one client with backpressure."""

    __slots__ = ("_entry", "_exchange", "_part", "_paused", "_reader", "_store")

    def __init__(self, entry: CacheEntry, store: EntryPins, part: ResponseRange) -> None:
        """`part` has the response headers, and the offsets in `entry.body` of the bytes to send."""
        super().__init__()
        self._part = part
        self._entry: CacheEntry | None = entry  # The entry is held until `serve`.
        self._store = store
        self._paused = False
        self._reader: EntryReader | None = None
        self._exchange: BackendExchange | None = None

    def serve(self, exchange: BackendExchange, head: RequestHead, now: float) -> None:
        entry, self._entry = self._entry, None
        assert entry is not None, "internal error: a cached response was served twice"
        response, at, end = self._part
        if head.method != b"GET" or at == end:
            exchange.on_response_head(response, None, b"", now)
            exchange.on_response_end(now, reusable=False)
            return
        first = min(at + CHUNK_BYTES, end)
        if first < end:
            self._reader = EntryReader(self._store, entry, first, end)
        self._exchange = exchange
        exchange.on_response_head(response, ContentLengthReader(end - first), entry.body[at:first], now)
        self._send_chunks()

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            self._send_chunks()

    def close(self) -> None:
        self._exchange = None
        if self._reader is not None:
            self._reader.close()

    def _send_chunks(self) -> None:
        reader = self._reader
        while self._exchange is not None and not self._paused:
            if reader is None or reader.done:
                exchange, self._exchange = self._exchange, None
                exchange.on_response_end(monotonic(), reusable=False)
                return
            piece = reader.next_chunk()
            if not piece:
                return
            self._exchange.on_response_data(piece)
