"""The response filter that updates the cache: storing, revalidation and stale-if-error."""

import asyncio
from collections import deque
from enum import Enum
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.http.caching.cache_policy import (
    CACHEABLE_STATUSES,
    Freshness,
    IdentityKey,
    content_range_total,
    effective_vary,
    freshness_or_no_store_reason,
    headers_to_store,
    is_304_without_cache_headers,
    merge_304_headers,
    parse_cache_tags,
    proxy_only_lines,
    strip_age,
    strip_if_match,
    strip_proxy_only_headers,
    variant_key,
    varies_by_conditional_headers,
    whole_body_lines,
)
from lb.http.caching.no_cache_reason import NoCacheCause, NoCacheReason
from lb.http.conditional import NOT_MODIFIED, OK, PARTIAL_CONTENT, request_conditions
from lb.http.long_lived import is_event_stream
from lb.http.message import ResponseHead, build_response_head, header_values
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike, ContentLengthReader, as_bytes
from lb.http1.parser import with_headers
from lb.proxy.cache.background_fetch import AllowanceMeter, BackgroundSink
from lb.proxy.cache.bodies import HeldBody
from lb.proxy.cache.coalescing import PendingFetch
from lb.proxy.cache.disk_fill import (
    DISK_UNAVAILABLE,
    NO_ALLOWANCE,
    BodyWriter,
    DiskFill,
    can_write,
    obstacle_to_fetch,
)
from lb.proxy.cache.entry import CHUNK_BYTES, CacheEntry, CacheSlot, EntryReader, ResponseRange
from lb.proxy.cache.followers import FirstClient
from lb.proxy.cache.revalidation import (
    carry_over,
    has_other_validator,
    remove_or_dispute,
    revalidation_request,
)
from lb.proxy.interfaces.cache_phase import CachePhase
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter
from lb.telemetry.request_record import CacheResult

if TYPE_CHECKING:
    from lb.proxy.cache.cache import RouteCacheView

# The default `body_max` without a disk. With one, a larger body is written while it arrives.
MEMORY_BODY_BYTES: Final = 1024**2
PARTIAL_STATUSES: Final = frozenset({206, 304, 412, 416})  # results of a request's Range or preconditions
TOO_MANY_REQUESTS: Final = 429
_BACKGROUND: Final = CachePhase.BACKGROUND
_EVENT_STREAM: Final = NoCacheReason(NoCacheCause.EVENT_STREAM)
_NO_FRAMING: Final = NoCacheReason(NoCacheCause.NO_FRAMING)
_MEMORY_FULL: Final = NoCacheReason(NoCacheCause.MEMORY_FULL)
_TOO_SLOW: Final = NoCacheReason(NoCacheCause.SLOW_CLIENT_MEMORY)
_NO_BACKGROUND_FETCH: Final = NoCacheReason(NoCacheCause.NO_BACKGROUND_FETCH)
THROTTLED_S_MAX: Final = 0.5  # Maximum seconds for which a recording may follow the pace of its client.
HIT_FOR_PASS_S: Final = 120.0  # how long coalescing is disabled after an uncacheable response
FAILURE_PASS_S: Final = 1.0  # how long coalescing is disabled after a failure


class FillState(Enum):
    """What the recorder does with the backend's response."""

    WAITING = 1
    FORWARDING = 2
    REPLACED = 3  # The client gets a cached response, and the backend's is discarded.


_WAITING: Final = FillState.WAITING
_FORWARDING: Final = FillState.FORWARDING
_REPLACED: Final = FillState.REPLACED


class CacheFill(ResponseFilter):
    """
    Forwards a backend's response, and stores a copy if it is cacheable.

    `stale` is a stale entry for the same request, if there is one. The request is made conditional to
    revalidate it (RFC 9111 4.3), and it may be served if the backend fails (RFC 5861 4).
    """

    __slots__ = (
        "_buffered",
        "_cache",
        "_ended",
        "_entry",
        "_exchange",
        "_fetch",
        "_fetched_at",
        "_granted",
        "_has_failed_over",
        "_identity",
        "_is_refresh",
        "_lines",
        "_pieces",
        "_pinned",
        "_read_ahead",
        "_reader",
        "_replacement",
        "_request",
        "_slot",
        "_stale",
        "_stale_body",
        "_state",
        "_throttled",
        "_timer",
        "_write_paused",
        "_writer",
        "is_paid",
    )  # fmt: skip
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(
        self,
        cache: RouteCacheView,
        exchange: FilterExchange,
        slot: CacheSlot,
        fetch: PendingFetch | None,
        identity: IdentityKey,
        stale: CacheEntry | None,
        now: float,
    ) -> None:
        self._cache = cache
        self._exchange = exchange
        self._request = exchange.outgoing_head  # This request includes the client's own conditional headers.
        if stale is not None and stale.conditional_header_lines:
            exchange.replace_request_head(revalidation_request(self._request, stale))
        self._lines = exchange.forwarded_header_lines()
        self._slot = slot
        self._fetch = fetch  # None if no other request may wait for this fetch
        self._identity = identity
        self._stale = stale
        if stale is not None and stale.length > CHUNK_BYTES:
            stale.holders += 1  # Otherwise each fetch could hold its own uncounted copy.
        self._fetched_at = now
        self._entry: CacheEntry | None = None  # the entry that is being recorded
        self._pieces: list[bytes] = []
        self._buffered = 0  # total bytes in `_pieces`
        self._state = _WAITING
        # Data that was read ahead of a slow client. It is at most `body_max` bytes, and is counted.
        self._read_ahead: deque[bytes] = deque()
        self._pinned = 0  # bytes of `_buffered` that count as pinned, because the client is behind
        self._granted = 0  # bytes of `_pinned` that are within the share for reading ahead
        self._throttled = False  # The backend has had to wait for the client.
        # This timer runs for THROTTLED_S_MAX after throttling starts.
        self._timer: asyncio.TimerHandle | None = None
        self._write_paused = False
        self._has_failed_over = False
        self._ended = False  # The response has ended, but the client has not received all of it.
        self._reader: EntryReader | None = None  # replaces `_read_ahead` once the entry is complete
        self.is_paid = False  # See `RouteCacheView.fetch_in_background`.
        self._is_refresh = stale is not None and exchange.cache_phase is _BACKGROUND
        self._writer: BodyWriter | None = None  # has taken over the recording
        self._stale_body: HeldBody | None = None  # set if the client may get a large stale body
        if stale is not None and stale.length > CHUNK_BYTES:
            slot.known_length = stale.length
            if exchange.cache_phase is not _BACKGROUND:
                self._stale_body = cache.shared.hold_body(exchange, stale)
        self._replacement: tuple[CacheEntry, ResponseRange] | None = None  # follows the backend's response

    def on_tier_changed(self) -> None:
        """Take back the stale entry's validators, which mean nothing to another upstream."""
        if not self._has_failed_over:
            self._has_failed_over = True
            self._exchange.replace_request_head(self._request)

    # Response events.

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        stale, exchange, self._state = self._stale, self._exchange, _FORWARDING
        # A 304 with X-Accel-Redirect names a file, so it does not confirm the stored body.
        if (
            stale is not None
            and head.status == 304
            and stale.conditional_header_lines
            and not head.fields.accel_redirect
            and not self._has_failed_over
        ):
            self._serve_entry(self._refresh_entry(stale, head, now), "revalidated", now)
        elif self._is_failure_status(head.status) and self._can_serve_stale(now):
            assert stale is not None, "internal error: no stale response is cached"
            self._slot.reason = NoCacheReason(NoCacheCause.STATUS, str(head.status))
            self._record_backend_failure(now)
            self._serve_entry(stale, "stale", now)
            if not exchange.is_finished and body is not None and not body.would_complete(b""):
                exchange.discard_response(now)  # Do not wait for an error body that may stall.
                self.send_end(now)
        else:
            full = self._as_full_response(head, now) if head.status == PARTIAL_CONTENT else head
            signature = self._cache.cacheability.signature(
                full.status, full.fields.forwarded, personal=self._identity is None
            )
            if self._has_failed_over:
                self._mark_uncacheable(NoCacheReason(NoCacheCause.FAILOVER), now, FAILURE_PASS_S)
                is_miss, has_reason = False, True
            elif full.status in PARTIAL_STATUSES:
                is_miss = self._handle_206_or_304(head, now)
                has_reason = not is_miss and head.status == PARTIAL_CONTENT
            else:
                self._start_recording_if_cacheable(
                    full, signature, now, until_close=body is not None and body.until_close
                )
                is_miss, has_reason = self._entry is not None, True
            self._record_cache_status("miss" if is_miss else "pass")
            self._release_stale_body()
            if self._entry is None:
                exchange.remove_filter(self)
            else:
                self._buffer_body(as_bytes(payload))
            reason = self._slot.reason if has_reason else None
            head = self._with_cache_status(head, body, reason, may_have_proxy_lines=not signature)
            self.next_filter.send_head(head, body, payload, now)
        self._release_stale()

    def _release_stale_body(self) -> None:
        held, self._stale_body = self._stale_body, None
        if held is not None:
            held.release()

    def _release_stale(self) -> None:
        """Forget the stale entry. Once dropped, its body would stay in memory without being counted."""
        stale, self._stale = self._stale, None
        if stale is not None and stale.length > CHUNK_BYTES:
            stale.holders -= 1

    def send_data(self, payload: BytesLike) -> None:
        if self._state is _REPLACED:
            return
        data = as_bytes(payload)
        if self._entry is not None:
            self._buffer_body(data)
        if self._write_paused:
            self._read_ahead.append(data)
            if self._entry is not None and not self._grant_read_ahead_or_throttle():
                self._exchange.pause_backend()
        else:
            self.next_filter.send_data(data)

    def send_end(self, now: float) -> None:
        entry, self._entry = self._entry, None
        if self._replacement is not None:
            self._send_stale_body(self._replacement[0], self._replacement[1])
            return
        if entry is not None and self._buffered > CHUNK_BYTES and self._cache.shared.disk_bytes_max:
            self._start_writer(entry, b"", is_last=True)
        elif entry is not None:
            entry.set_body(b"".join(self._pieces))
            entry.stored_at = monotonic()
            store, size = self._cache.shared.store, len(entry.body)
            unsent = self._read_ahead_bytes
            if unsent and store.fits_slow_reader_quota(entry.size - self._pinned):
                self._read_ahead.clear()
            else:
                unsent = 0  # The client gets the rest from `_read_ahead`, and does not pin the entry.
            self._free_buffers()
            if not store.insert(entry, self._lines):
                self._mark_uncacheable(_MEMORY_FULL, now)
            self._open_reader_for_rest(entry, size - unsent, size)
        self._finish_fetch()
        if self._has_unsent:
            self._ended = True
        else:
            self.next_filter.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        """Handle a local reply: either no backend responded, or its response was abandoned."""
        if self._state is not _WAITING:
            self._abort_fill()
            self.next_filter.send_reply(reply)
            return
        self._state = _FORWARDING
        now, stale, exchange = monotonic(), self._stale, self._exchange
        self._record_backend_failure(now)
        if stale is not None and reply.status >= 500 and self._can_serve_stale(now):
            self._release_stale()
            self._serve_entry(stale, "stale", now)
            if not exchange.is_finished:  # A plugin may have ended it.
                self.send_end(now)
        else:
            self._record_cache_status("miss")
            self.next_filter.send_reply(reply)

    def fail_attempt(self, failure: Failure, detail: str) -> None:
        if self._entry is not None and not self._exchange.client_half_closed:
            self._record_backend_failure(monotonic())  # The backend truncated the body.
        self.next_filter.fail_attempt(failure, detail)

    # The client's departure.

    def is_recording(self) -> bool:
        """Whether a cacheable response is arriving."""
        return self._entry is not None or (self._writer is not None and self._writer.is_active)

    def needs_response_without_client(self) -> bool:
        if self._state is _WAITING:
            return self._fetch is not None  # Otherwise the response is not expected to be cacheable.
        # If a plugin holds or has replaced the response, the request could still be retried.
        return self._entry is not None and not self._exchange.awaiting_response

    def can_replace_failure(self) -> bool:
        return self._stale is not None and self._stale.is_usable_on_error(monotonic())

    def try_continue_without_client(self) -> bool:
        exchange, fetches = self._exchange, self._cache.shared.background
        is_wanted = exchange.has_backend and self.needs_response_without_client()
        if exchange in fetches.exchanges or not is_wanted:
            return False
        if not self._cache.admit_background_fetch(exchange, abandoned=True):
            return False
        exchange.detach_client()
        exchange.set_filters(self, BackgroundSink(fetches, exchange, self.is_recording))
        self._read_ahead.clear()
        self._write_paused = False
        self._set_pinned_bytes(0)
        exchange.resume_backend()
        return True

    # Slow clients. A recorded body is in memory anyway and other requests may be waiting for it, so
    # the recorder reads ahead of its own client.

    def pause(self) -> bool:
        self._write_paused = True
        if self._entry is not None:
            return self._grant_read_ahead_or_throttle()
        return self._state is _REPLACED or self._ended

    def on_interim_backpressure(self) -> None:
        if self._fetch is not None:
            self._finish_fetch()  # The waiters must not depend on a client that does not read.

    def resume(self) -> bool:
        self._write_paused = False
        self._send_buffered()
        if self._has_unsent:
            return True
        if not self._write_paused:
            self._set_pinned_bytes(0)
        if self._ended:
            self._ended = False
            self.next_filter.send_end(monotonic())
            return True
        if self._entry is None and self._state is not _REPLACED:
            self._free_buffers()
            self._exchange.remove_filter(self)
        return self._write_paused  # Otherwise the backend may be paused, so let the caller resume it.

    @property
    def _has_unsent(self) -> bool:
        """Whether the client has yet to get something that is already here."""
        return bool(self._read_ahead) or (self._reader is not None and not self._reader.done)

    @property
    def _read_ahead_bytes(self) -> int:
        return sum(map(len, self._read_ahead)) if self._read_ahead else 0

    def _grant_read_ahead_or_throttle(self) -> bool:
        """
        Decide whether the recording continues at the backend's pace while the client is behind.

        It does within half of the worker's memory. Beyond that, the backend waits for the
        client, as it would without a cache, and the recording is given up if that takes long.
        """
        store = self._cache.shared.store
        self._set_pinned_bytes(self._buffered)
        if store.fits_slow_reader_quota(0):
            self._granted = self._buffered
            return True
        if (self._throttled and self._timer is None) or not store.has_room_for_reader(0):
            self._mark_uncacheable(_TOO_SLOW, monotonic(), FAILURE_PASS_S)
        elif not self._throttled:
            self._throttled = True
            self._timer = self._exchange.worker.loop.call_later(THROTTLED_S_MAX, self._on_throttle_timeout)
        return False

    def _on_throttle_timeout(self) -> None:
        self._timer = None
        if self._entry is not None and self._write_paused:
            self._mark_uncacheable(_TOO_SLOW, monotonic(), FAILURE_PASS_S)
            self._exchange.pause_backend()

    def _set_pinned_bytes(self, size: int) -> None:
        """Set how many of the recorded bytes count as pinned."""
        self._cache.shared.store.pinned += size - self._pinned
        self._pinned = size
        self._granted = min(self._granted, size)

    def _send_buffered(self) -> None:
        while self._read_ahead and not self._write_paused:
            self.next_filter.send_data(self._read_ahead.popleft())
        while self._reader is not None and not self._write_paused and (piece := self._reader.next_chunk()):
            self.next_filter.send_data(piece)

    def _open_reader_for_rest(self, entry: CacheEntry, at: int, end: int) -> None:
        """Send bytes `at` to `end` from an entry, which stays pinned until they are sent."""
        if at < end:
            self._reader = EntryReader(self._cache.shared.store, entry, at, end)

    def close(self) -> None:
        self._abort_fill()
        self._release_stale()
        del self._exchange

    def _abort_fill(self) -> None:
        """Discard the incomplete recording, and send no more data to the client."""
        self._entry, self._state, self._ended = None, _REPLACED, False
        self._release_stale_body()
        self._replacement = None
        self._read_ahead.clear()
        if self._reader is not None:
            self._reader.close()
        self._free_buffers()
        self._finish_fetch()

    # Cacheability and revalidation.

    def _can_serve_stale(self, now: float) -> bool:
        """Whether the stale entry may be served if the backend fails (stale-if-error)."""
        stale = self._stale
        # It may have been purged meanwhile.
        return (
            stale is not None
            and stale.is_usable_on_error(now)
            and self._cache.shared.validate_or_evict(stale)
        )

    def _is_failure_status(self, status: int) -> bool:
        """Whether a status means that the backend cannot serve the resource at the moment."""
        return status >= 500 or (status == TOO_MANY_REQUESTS and self._exchange.cache_phase is _BACKGROUND)

    def _record_cache_status(self, status: CacheResult) -> None:
        if self._exchange.cache_phase is not _BACKGROUND:
            self._cache.record_status(self._exchange, status)

    def _as_full_response(self, head: ResponseHead, now: float) -> ResponseHead:
        """Return the 200 to store for a cacheable 206 that covers the whole body. Otherwise return `head`."""
        fields, wanted = head.fields, request_conditions(self._request.fields)
        lines = whole_body_lines(fields.forwarded, fields.length)
        # The response to If-Range may lack headers that the client already has (RFC 9110 15.3.7).
        if lines is None or wanted.range is None or wanted.if_range is not None:
            return head
        if self._full_response_uncacheable_reason(head, now):
            return head
        return build_response_head(OK, b"200 OK", lines, fields.length, has_date=fields.has_date)

    def _handle_206_or_304(self, head: ResponseHead, now: float) -> bool:
        """
        Handle a response to the client's Range or preconditions. Return True if it fills the cache.

        If the full response seems cacheable, a background fetch gets it and takes over the waiters.
        """
        cache, stale, lines = self._cache, self._stale, head.fields.forwarded
        if stale is not None and head.status == PARTIAL_CONTENT and has_other_validator(stale, lines):
            remove_or_dispute(cache.shared.store, stale, self._identity, OK)
            stale = None
        exchange, slot, disk = self._exchange, self._slot, cache.shared.disk
        allowance, address = cache.shared.background.allowance, exchange.client_info.address
        total = content_range_total(lines)
        is_for_disk = cache.shared.disk_bytes_max > 0 and CHUNK_BYTES < total <= cache.body_max
        obstacle: NoCacheReason | None = None
        if is_for_disk:
            exchange.insert_filter_after(self, AllowanceMeter(allowance, address))
            slot.known_length = total
            obstacle = obstacle_to_fetch(disk, allowance, address)
        if self._fetch is None:
            if head.status == PARTIAL_CONTENT:
                reason = self._full_response_uncacheable_reason(head, now) or obstacle
                slot.reason = self._earlier_reason() if reason is None else self._name_credentials(reason)
            self._finish_fetch()  # This also lets the slot expire.
            return False
        if head.status in (PARTIAL_CONTENT, NOT_MODIFIED) and exchange.cache_phase is not _BACKGROUND:
            if reason := self._full_response_uncacheable_reason(head, now):
                self._mark_uncacheable(reason, now)
                return False
            if stale is not None and not cache.shared.validate_or_evict(stale):
                stale = None  # A 304 must not bring back a response that was purged meanwhile.
            if not obstacle and cache.admit_background_fetch(exchange, abandoned=False):
                if is_for_disk:
                    allowance.spend(address, total)
                fetch, self._fetch = self._fetch, None
                cache.fetch_in_background(exchange, slot, fetch, self._identity, stale, is_paid=is_for_disk)
                return True
            slot.reason = obstacle or _NO_BACKGROUND_FETCH
        self._suspend_coalescing(now)  # The next fetch may be partial as well.
        self._finish_fetch()
        return False

    def _full_response_uncacheable_reason(self, head: ResponseHead, now: float) -> NoCacheReason | None:
        """Return why a 206 or 304 shows that the full response is not cacheable, or None if it may be."""
        lines = head.fields.forwarded
        if content_range_total(lines) > self._cache.body_max:
            return self._cache.too_large_reason
        if varies_by_conditional_headers(lines):
            return NoCacheReason(NoCacheCause.VARIES_BY_CONDITION)
        if self._identity is not None and is_304_without_cache_headers(head.status, lines):
            return None
        freshness = self._freshness_from_headers(OK, lines, now)
        return freshness if isinstance(freshness, NoCacheReason) else None

    def _earlier_reason(self) -> NoCacheReason | None:
        """Return why the last full response was not cached, unless that concerned only its own request."""
        reason = self._slot.reason
        is_about_other_request = reason is not None and reason.cause is NoCacheCause.CREDENTIALS
        return _NO_BACKGROUND_FETCH if is_about_other_request else reason

    def _remove_matched_entry(self) -> None:
        """Remove the entry that this request matched, because the new response cannot be stored."""
        self._cache.shared.store.remove_outdated(
            self._slot.key, self._identity, self._lines, self._fetched_at
        )

    def _will_be_stored(self, body: BodyReader | None) -> bool:
        """
        Whether the headers already show that the response is stored, provided that all of it arrives.

        A body of unknown length may prove too large, and the disk may have no room or fail.
        """
        entry, shared = self._entry, self._cache.shared
        if entry is None or (entry.length < 0 and body is not None and not body.would_complete(b"")):
            return False
        length = max(entry.length, self._buffered)
        if length > CHUNK_BYTES and shared.disk_bytes_max:
            return False
        return shared.store.has_room_to_store(length + entry.size_without_body)

    def _with_cache_status(
        self,
        head: ResponseHead,
        body: BodyReader | None,
        reason: NoCacheReason | None,
        *,
        may_have_proxy_lines: bool,
    ) -> ResponseHead:
        """Return the client's headers, with Cache-Status (RFC 9211)."""
        forward, result = b"miss" if self._stale is None else b"stale", b""
        if self.is_recording():
            result = b"; stored" if self._will_be_stored(body) else b""
        elif reason is not None:
            result = b'; detail="%b"' % reason.text.encode()
        lines = head.fields.forwarded
        if may_have_proxy_lines and not self._exchange.client_info.trusted:
            lines = strip_proxy_only_headers(lines)
        lines = b"%b\r\nCache-Status: %b; fwd=%b%b" % (lines, self._exchange.worker.via, forward, result)
        fields = head.fields.with_forwarded(lines, same_flags=True)
        return ResponseHead(head.raw, head.minor, head.status, head.text, fields)

    def _start_recording_if_cacheable(
        self, head: ResponseHead, signature: bytes, now: float, *, until_close: bool
    ) -> None:
        """Start recording if the response is cacheable, and wake the waiters that cannot use it."""
        slot, exchange, lines = self._slot, self._exchange, head.fields.forwarded
        freshness = (
            _NO_FRAMING if until_close else self._freshness_or_uncacheable_reason(head, signature, now)
        )
        if exchange.versioned_upstream_id != slot.key[1].partition(" ")[0]:  # For example after a retry.
            self._mark_uncacheable(NoCacheReason(NoCacheCause.OTHER_VERSION), now, FAILURE_PASS_S)
            return
        if isinstance(freshness, NoCacheReason):
            remove_or_dispute(self._cache.shared.store, self._stale, self._identity, head.status)
            # One client's bad request must not disable coalescing for a URL that was cacheable.
            is_exception = self._stale is not None and self._identity is not None
            brief = head.status >= 500 or (is_exception and head.status not in CACHEABLE_STATUSES)
            self._mark_uncacheable(freshness, now, FAILURE_PASS_S if brief else HIT_FOR_PASS_S)
            if head.status >= 500:
                self._suspend_coalescing(now)
            return
        if head.fields.length < 0 and self._cache.shared.disk_bytes_max and self._was_too_large(now):
            self._finish_fetch()  # Each attempt would write `body_max` bytes in vain.
            return
        if not head.fields.has_date:
            lines += b"\r\nDate: " + exchange.worker.date
        has_proxy_lines = not signature
        stored_head = head.status, head.text, headers_to_store(lines) if has_proxy_lines else strip_age(lines)
        entry = self._entry = CacheEntry(slot, stored_head, freshness, self._fetched_at)
        entry.length = head.fields.length
        self._set_variant(entry)
        slot.vary = entry.vary
        if has_proxy_lines:
            entry.tags, entry.proxy_lines = "\n".join(parse_cache_tags(lines)), proxy_only_lines(lines)
        self._mark_cacheable(freshness)
        if self._fetch is not None and self._fetch.waiting:
            self._fetch.wake_mismatched(entry.matches_request)

    def _was_too_large(self, now: float) -> bool:
        """Whether a recent body for this URL has exceeded the limit that applies now."""
        reason = self._slot.reason
        if reason is None or reason.cause is not NoCacheCause.TOO_LARGE:
            return False
        return reason.limit >= self._cache.body_max and self._slot.passes(self._identity, now)

    def _set_variant(self, entry: CacheEntry) -> None:
        """Record which requests an entry matches."""
        entry.vary = effective_vary(entry.lines, has_origin=self._slot.key[-1])
        entry.variant = variant_key(entry.vary, self._lines)
        entry.identity = self._identity

    def _freshness_or_uncacheable_reason(
        self, head: ResponseHead, signature: bytes, now: float
    ) -> Freshness | NoCacheReason:
        """
        Return the response's freshness information, or the reason why it is not cacheable.

        `signature` is the response's `CacheabilityMemo.signature`.
        """
        cache, lines = self._cache, head.fields.forwarded
        if head.fields.length > cache.body_max:
            return _EVENT_STREAM if is_event_stream(head) else cache.too_large_reason
        if reason := cache.cacheability.reason(signature):
            return reason
        known = cache.cacheability.freshness(signature)
        if known is not None:
            return known
        result = (
            _EVENT_STREAM if is_event_stream(head) else self._freshness_from_headers(head.status, lines, now)
        )
        if isinstance(result, NoCacheReason):
            cache.cacheability.remember(signature, result, head.status, lines)
        else:
            cache.cacheability.remember_freshness(signature, result, lines)
        return result

    def _freshness_from_headers(self, status: int, lines: bytes, now: float) -> Freshness | NoCacheReason:
        cache = self._cache
        for name in cache.session_headers:
            if header_values(lines, name):
                return NoCacheReason(NoCacheCause.SESSION_HEADER, name.decode())
        wall = self._exchange.worker.wall_offset + now
        return freshness_or_no_store_reason(
            status, lines, cache.defaults, personal=self._identity is None, now=wall
        )

    def _mark_cacheable(self, freshness: Freshness) -> None:
        """Enable coalescing again for the requests that may share such a response."""
        slot = self._slot
        slot.reason, slot.pass_until, slot.public = None, 0.0, freshness.public
        if freshness.public:
            slot.personal_pass_until = 0.0

    def _mark_uncacheable(self, reason: NoCacheReason, now: float, pass_s: float = HIT_FOR_PASS_S) -> None:
        """Give up on caching the response, and disable coalescing for `pass_s` seconds."""
        self._entry = None
        self._free_buffers()
        self._slot.reason = self._name_credentials(reason)
        if self._identity is None:  # Anonymous requests may still get a cacheable response.
            self._slot.personal_pass_until = now + pass_s
        else:
            self._slot.pass_until = now + pass_s
        self._finish_fetch()

    def _name_credentials(self, reason: NoCacheReason) -> NoCacheReason:
        """Add this request's credentials to a reason that is about them. The memo has only the cause."""
        is_about_them = reason.cause is NoCacheCause.CREDENTIALS
        return self._cache.credentials_reason(self._exchange) if is_about_them else reason

    def _record_backend_failure(self, now: float) -> None:
        self._slot.failed_until = now + FAILURE_PASS_S
        self._suspend_coalescing(now)
        self._finish_fetch()

    def _suspend_coalescing(self, now: float) -> None:
        """Send all requests for this URL to the backend for a moment, the waiting ones included."""
        self._slot.pass_until = self._slot.personal_pass_until = now + FAILURE_PASS_S

    def _buffer_body(self, payload: bytes) -> None:
        """Record more of the body."""
        size, entry = len(payload), self._entry
        if self._buffered + size > self._cache.body_max:
            self._remove_matched_entry()
            self._mark_uncacheable(self._cache.too_large_reason, monotonic())
        elif entry is not None and not self._settle_allowance(entry, size):
            self._remove_matched_entry()
            self._mark_uncacheable(NO_ALLOWANCE, monotonic(), FAILURE_PASS_S)
        elif (
            self._cache.shared.disk_bytes_max
            and entry is not None
            and max(entry.length, self._buffered + size) > MEMORY_BODY_BYTES
        ):
            self._continue_on_disk(entry, payload)
        elif not self._cache.shared.store.reserve(size):
            self._mark_uncacheable(_MEMORY_FULL, monotonic())
        else:
            self._buffered += size
            self._pieces.append(payload)
            return
        if self._write_paused:
            self._exchange.pause_backend()  # From now on, the client's pace limits the backend.
        else:
            self._exchange.remove_filter(self)

    def _settle_allowance(self, entry: CacheEntry, size: int) -> bool:
        """Count `size` more bytes of a body for the disk. Return False if it may not be fetched."""
        shared = self._cache.shared
        # Hits repay no debt, so the allowance would soon stop the refreshes of popular pages.
        free = MEMORY_BODY_BYTES if self._is_refresh else CHUNK_BYTES
        if not shared.disk_bytes_max or max(entry.length, self._buffered + size) <= free:
            return True
        allowance, address = shared.background.allowance, self._exchange.client_info.address
        if self._exchange not in shared.background.exchanges:
            allowance.earn(address, 0 if self._write_paused else size)
            return True
        if not self.is_paid:
            if not allowance.allows(address):
                return False
            self.is_paid = True
            allowance.spend(address, entry.length)
        if entry.length < 0:
            allowance.spend(address, size)
        return True

    def _continue_on_disk(self, entry: CacheEntry, payload: bytes) -> None:
        """Hand the recording to a `DiskFill`. This filter then only sends what it has read ahead."""
        cache, exchange, fetches = self._cache, self._exchange, self._cache.shared.background
        self._start_writer(entry, payload, is_last=False)
        writer, disk = self._writer, cache.shared.disk
        if writer is not None and disk is not None:
            if writer.growing is not None and exchange not in fetches.exchanges:
                exchange.prepend_filter(
                    FirstClient(exchange, disk, fetches.allowance, writer, writer.growing)
                )
            refetch = partial(cache.refetch, exchange, entry)
            admit = partial(cache.admit_background_fetch, exchange, abandoned=True)
            fill = DiskFill(exchange, writer, fetches, cache.body_max, cache.too_large_reason, refetch, admit)
            fill.is_client_behind = self._write_paused
            exchange.prepend_filter(fill)

    def _start_writer(self, entry: CacheEntry, payload: bytes, *, is_last: bool) -> None:
        shared, address = self._cache.shared, self._exchange.client_info.address
        if shared.disk is None or shared.store.ring is None or not can_write(shared.disk, address):
            self._remove_matched_entry()
            self._mark_uncacheable(DISK_UNAVAILABLE, monotonic(), FAILURE_PASS_S)
            return
        entry.source = self._exchange.endpoint_name
        self._writer = BodyWriter(
            shared.disk, shared.store, shared.claims, entry, self._lines, self._fetch, address
        )
        if not is_last and not self._pieces:  # Only then has the client received nothing yet.
            self._writer.allow_followers()
        self._writer.add(b"".join([*self._pieces, payload]), is_last=is_last)
        self._entry = None
        self._fetch = None
        self._free_buffers()

    def _free_buffers(self) -> None:
        """
        Free the recording. What was read ahead for the client stays counted until it is sent.

        The read that exceeded the share is not counted: an uncached response holds as much.
        """
        self._set_pinned_bytes(min(self._granted, self._read_ahead_bytes))
        self._cache.shared.store.bytes -= self._buffered - self._pinned
        self._buffered = self._pinned
        self._pieces.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _refresh_entry(self, stale: CacheEntry, head: ResponseHead, now: float) -> CacheEntry:
        """
        Return `stale` updated with the headers of a 304 (RFC 9111 4.3.4). Store it if allowed.
        """
        lines = merge_304_headers(stale.lines + stale.proxy_lines, head.fields.forwarded)
        freshness = self._freshness_from_headers(stale.status, lines, now)
        stored_head = stale.status, stale.text, headers_to_store(lines)
        new = CacheEntry(self._slot, stored_head, stale.freshness, self._fetched_at)
        self._set_variant(new)  # The 304 may have changed Vary.
        carry_over(stale, new, lines)
        if isinstance(freshness, NoCacheReason):
            remove_or_dispute(self._cache.shared.store, self._stale, self._identity, stale.status)
            self._mark_uncacheable(freshness, now)
        else:
            new.freshness, new.stored_at = freshness, monotonic()
            self._mark_cacheable(freshness)
            self._cache.shared.store.insert(new, self._lines)
            self._cache.shared.store.remove(stale)
            self._finish_fetch()
        return new

    def _serve_entry(self, entry: CacheEntry, status: CacheResult, now: float) -> None:
        """Send a cached response in place of the backend's. `status` is the cache status."""
        self._state = _REPLACED
        self._record_cache_status(status)
        request = self._request
        if not entry.satisfies_if_match(request):  # It did, until the backend's 304 changed the ETag.
            request = with_headers(request, strip_if_match(request.fields.forwarded))
        response, at, end = entry.select_head_and_range(self._exchange, request, now)
        has_client = self._exchange not in self._cache.shared.background.exchanges
        if at == end or request.method != b"GET" or not has_client:
            self.next_filter.send_head(response, None, b"", now)
            return
        if self._stale_body is not None:
            self._replacement = entry, (response, at, end)
        else:
            self.next_filter.send_head(response, ContentLengthReader(0), entry.body[at:end], now)

    def _send_stale_body(self, entry: CacheEntry, part: ResponseRange) -> None:
        """Leave the filter chain, and serve a large stale body now that the backend is released."""
        exchange, held = self._exchange, self._stale_body
        assert held is not None, "internal error: the cached body is not held"
        self._stale_body = None
        self._abort_fill()
        # Buffering would only copy the body to another place.
        others = [each for each in exchange.filters if not each.only_buffers()]
        exchange.set_filters(*[each for each in others if each is not self])
        exchange.serve_locally(held.origin(entry, part))

    def _finish_fetch(self) -> None:
        fetch, self._fetch = self._fetch, None
        self._cache.shared.claims.finish_fetch(self._slot, fetch)
