"""
Writing a body to the disk cache.

The entry becomes a hit only after the last write. Until then, clients can follow a body that has a length
and a strong validator (see `followers`), and wait for any other body while it keeps growing. No client
depends on the file alone, so a recording can be given up at any moment.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final

from lb.http.caching.fetch_allowance import FetchAllowance
from lb.http.caching.no_cache_reason import NoCacheCause, NoCacheReason
from lb.http.caching.resumption import strong_validator
from lb.http.conditional import OK
from lb.http.reply import Reply
from lb.http1.framing import BytesLike, as_bytes
from lb.proxy.cache import disk as disk_module
from lb.proxy.cache import fill_reader
from lb.proxy.cache.background_fetch import BackgroundFetches, BackgroundSink
from lb.proxy.cache.claims import FetchClaims
from lb.proxy.cache.coalescing import LONG_FILL, WAIT_S_MAX, PendingFetch, growing_marker
from lb.proxy.cache.disk import DiskCache, slow_disk_error
from lb.proxy.cache.disk_files import NewFile, new_file_name, withdraw_progress
from lb.proxy.cache.entry import CacheEntry, CacheSlot
from lb.proxy.cache.growing_file import GrowingFile
from lb.proxy.cache.store import CacheStore
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter

# The limits apply to each worker.
UNWRITTEN_BYTES_MAX: Final = 32 * 1024**2
BACKLOG_BYTES_MAX: Final = 1024**2  # The backend is paused while this much of its body waits for the disk.
# A file grows in steps, so that a download that is abandoned early evicts little.
ALLOCATION_BYTES_MAX: Final = 4 * 1024**2
LONG_FILL_S: Final = 2.0  # After this long, seeks no longer wait for a body that cannot be followed.
AWAITED_FILL_S_MAX = WAIT_S_MAX  # Nobody waits for a body that will take longer. Tests patch it.
WAITERS_CHECK_S: Final = 0.25
PACE_CHECK_S: Final = 2.0
CLIENT_BYTES_PER_S_MIN = 1024**2  # A background fetch replaces the fetch of a slower client. Tests patch it.
RETRY_S: Final = 1.0  # How long coalescing is disabled after a recording was given up.
TOO_LARGE_S: Final = 120.0  # How long a body of unknown length is not recorded after it was too large.

DISK_UNAVAILABLE: Final = NoCacheReason(NoCacheCause.DISK_UNAVAILABLE)
NO_ALLOWANCE: Final = NoCacheReason(NoCacheCause.NO_ALLOWANCE)
_UNKNOWN_LENGTH: Final = NoCacheReason(NoCacheCause.DISK_FULL_FOR_UNKNOWN_LENGTH)


def can_write(disk: DiskCache, address: str) -> bool:
    """Whether another `BodyWriter` may start for the client at `address`."""
    has_room = disk.unwritten_bytes < UNWRITTEN_BYTES_MAX and disk.writers.has_room(address)
    return has_room and not disk.is_failing


def obstacle_to_fetch(
    disk: DiskCache | None, allowance: FetchAllowance, address: str
) -> NoCacheReason | None:
    """Return why the client at `address` cannot cause a background fetch of a large body, or None."""
    if disk is None or not can_write(disk, address):
        return DISK_UNAVAILABLE
    return None if allowance.allows(address) else NO_ALLOWANCE


def _ignore(_result: object) -> None:
    """Ignore the result of a job. If it has failed, followers notice that their file stalls."""


class BodyWriter:
    """
    Writes one body, and then stores its entry. It can outlive the request.

    Attributes:
        size: The bytes that were added so far.
        growing: The file as its followers see it, or None if the body cannot be followed any longer.
        is_paid: The rest of the body has been taken from the `FetchAllowance`.
        on_progress: Called after each write, and when the recording ends.
    """

    def __init__(
        self,
        disk: DiskCache,
        store: CacheStore,
        claims: FetchClaims,
        entry: CacheEntry,
        lines: bytes,
        fetch: PendingFetch | None,
        address: str,
    ) -> None:
        """
        Start a recording that `can_write` allows for `address`. It takes over the waiters of `fetch`.

        `entry.length` is the expected length, or -1. `lines` holds the request's forwarded headers.
        """
        self.entry = entry
        self.size = 0
        self.is_active = True
        self.is_paid = False
        self.on_progress: Callable[[], None] | None = None
        self._disk = disk
        self._store = store
        self._claims = claims
        self._lines = lines
        self._address = address
        self._fetches = [] if fetch is None else [fetch]
        # The response's headers may have changed the key under which further requests look for a fetch.
        variant = entry.slot.coalescing_key(entry.identity, lines)
        if variant not in entry.slot.fetches:
            self._fetches.append(claims.start_fetch(entry.slot, variant, monotonic()))
        length = entry.slot.known_length if entry.length < 0 else entry.length
        self._new = NewFile(new_file_name(store.digest(entry.slot)), length)
        self._pieces: list[bytes] = []
        self._backlog = 0  # the bytes in `_pieces`
        self._is_complete = False
        self._loop = disk.write_threads.loop
        self._write_timer: asyncio.TimerHandle | None = None  # It is set while a thread writes.
        self._started_at = self._grew_at = monotonic()
        self._marker: tuple[CacheSlot, PendingFetch] | None = None  # `LONG_FILL`, or a `growing_marker`
        self._waiters_timer = self._loop.call_later(WAITERS_CHECK_S, self._check_waiters)
        self.growing: GrowingFile | None = None
        disk.writers.take(address)

    def allow_followers(self) -> None:
        """Set `growing` if the backend could continue this response. Call this before `add`."""
        entry = self.entry
        if entry.status == OK and entry.length > 0 and strong_validator(entry.lines):
            growing = self.growing = self._disk.growing_file(self._new.name, entry.length, is_local=True)
            self._disk.hold_growing(self._address, growing)
            self._new.is_followed = True

    def dismiss_followers(self) -> None:
        """Send the followers and all further requests to the backend, but keep recording the body."""
        if self.growing is None:
            return
        self._waiters_timer.cancel()
        self._set_marker(LONG_FILL)
        self._finish_fetches()
        self._end_following(0)
        if self._write_timer is None:
            self._withdraw_progress()

    @property
    def is_behind(self) -> bool:
        """Whether the caller should wait for `on_progress` before it adds more."""
        return self._backlog >= BACKLOG_BYTES_MAX

    def add(self, data: bytes, *, is_last: bool = False) -> None:
        """Append to the body."""
        if self._disk.unwritten_bytes + len(data) > UNWRITTEN_BYTES_MAX:
            self.reject(DISK_UNAVAILABLE)
        if self.is_active:
            self._pieces.append(data)
            self.size += len(data)
            self._backlog += len(data)
            self._disk.unwritten_bytes += len(data)
            self._is_complete = is_last
            self._grew_at = monotonic()
            self._write()

    def give_up(self, reason: NoCacheReason) -> None:
        """Discard the recording, and disable coalescing for `RETRY_S` seconds."""
        if self.is_active:
            self._record_reason(reason, RETRY_S)
            self._end(0)

    def _record_reason(self, reason: NoCacheReason, pass_s: float) -> None:
        slot = self.entry.slot
        slot.reason = reason
        slot.pass_until = slot.personal_pass_until = monotonic() + pass_s

    def reject_as_too_large(self, reason: NoCacheReason) -> None:
        """Reject the body, and remember that it is too large, even if the recording has already ended."""
        self.entry.slot.known_length = -1
        self.reject(reason)
        self._record_reason(reason, TOO_LARGE_S)

    def reject(self, reason: NoCacheReason) -> None:
        """Give up because the body cannot be stored, and remove the version that it would have replaced."""
        if self.is_active:
            entry = self.entry
            self._store.remove_outdated(entry.slot.key, entry.identity, self._lines, entry.fetched_at)
            self.give_up(reason)

    def _write(self) -> None:
        if self._write_timer is not None or not (self._backlog or self._is_complete):
            return
        remaining = self.size if self.entry.length < 0 else self.entry.length - self.size
        ahead = 0 if self._is_complete else min(remaining, ALLOCATION_BYTES_MAX)
        if self._is_complete:
            self._new.length = self.size
        job = partial(self._disk.files.append, self._new, self._pieces, ahead)
        self._disk.write_threads.submit(job, partial(self._on_written, self._backlog, self._is_complete))
        self._pieces, self._backlog = [], 0
        self._write_timer = self._loop.call_later(disk_module.DISK_WAIT_S_MAX, self._on_write_timeout)

    def _on_write_timeout(self) -> None:
        self._disk.record_failure(slow_disk_error())
        self.reject(DISK_UNAVAILABLE)

    def _on_written(self, size: int, is_last: bool, result: bool | OSError) -> None:
        self._disk.unwritten_bytes -= size
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None
        if isinstance(result, OSError):
            self._disk.record_failure(result)
        if not self.is_active:
            self._release_file()
        elif result is not True:
            self.reject(_UNKNOWN_LENGTH if result is False and self._new.length < 0 else DISK_UNAVAILABLE)
        elif is_last:
            self.entry.set_file(self._new.name, self.size)
            self.entry.stored_at = monotonic()
            self._store.insert(self.entry, self._lines)
            self._end(self.size)
        else:
            written = self._new.written  # The next write changes it in a thread.
            if self.growing is None:
                self._withdraw_progress()
            self._write()
            self._tell_followers(written)
            if self.on_progress is not None:
                self.on_progress()

    def _tell_followers(self, written: int) -> None:
        """Report a write. After the first one, let the requests in all workers follow the file."""
        growing, entry = self.growing, self.entry
        if growing is None:
            return
        growing.update(self._new.file, written, is_growing=True)
        if self.is_active and not entry.file:
            entry.set_file(growing.name, growing.length)
            entry.stored_at = monotonic()
            if self._store.add_growing(entry):
                self._waiters_timer.cancel()
                self._set_marker(growing_marker(growing.name))
                self._finish_fetches()

    def _check_waiters(self) -> None:
        """Let seeks reach the backend if the body takes long, and all waiters if they would wait in vain."""
        now = monotonic()
        elapsed_s = now - self._started_at
        is_long = elapsed_s > LONG_FILL_S
        is_too_slow = is_long and elapsed_s * self.entry.length > AWAITED_FILL_S_MAX * self.size
        is_in_vain = is_too_slow or now > self._grew_at + fill_reader.STALL_S_MAX
        if self._marker is None and (is_in_vain or is_long):
            self._set_marker(LONG_FILL)
            for fetch in self._fetches:
                fetch.wake_seeks()
        if is_in_vain:
            self._finish_fetches()
        else:
            self._waiters_timer = self._loop.call_later(WAITERS_CHECK_S, self._check_waiters)

    def _set_marker(self, variant: tuple[bytes, ...]) -> None:
        self._clear_marker()
        slot = self._store.get_or_create_slot(self.entry.slot.key)
        self._marker = slot, self._claims.start_fetch(slot, variant, monotonic())
        self.entry.slot = slot  # It differs only if the old one had no fetches, and was therefore dropped.

    def _clear_marker(self) -> None:
        marker, self._marker = self._marker, None
        if marker is not None:
            self._claims.finish_fetch(marker[0], marker[1])

    def _finish_fetches(self) -> None:
        while self._fetches:
            self._claims.finish_fetch(self.entry.slot, self._fetches.pop())

    def _end(self, written: int) -> None:
        """End the recording. `written` is the size of a complete body, or else 0."""
        self.is_active = False
        self._waiters_timer.cancel()
        self._end_following(written)
        self._clear_marker()
        self._disk.unwritten_bytes -= self._backlog
        self._pieces, self._backlog = [], 0
        if self._write_timer is None:
            self._release_file()
        self._finish_fetches()
        on_progress, self.on_progress = self.on_progress, None
        if on_progress is not None:
            self._loop.call_soon(on_progress)

    def _end_following(self, written: int) -> None:
        growing, self.growing = self.growing, None
        if growing is not None:
            self._store.remove_growing(self.entry)
            growing.update(self._new.file, written, is_growing=False)
            self._disk.release_growing(self._address, growing)

    def _withdraw_progress(self) -> None:
        """Tell the followers in other workers not to wait. A write in progress would undo that."""
        new = self._new
        if new.file is not None and new.is_followed:
            self._disk.write_threads.submit(partial(withdraw_progress, new.file), _ignore)
        new.is_followed = False

    def _release_file(self) -> None:
        self._withdraw_progress()
        self._new.file = None
        self._disk.writers.release(self._address)
        self._disk.sweeper.suspect(self._new.name)  # Even a complete body may have been purged meanwhile.


class DiskFill(ResponseFilter):
    """Passes the rest of a large body to a `BodyWriter`, at the pace of the disk and the next filter."""

    def __init__(
        self,
        exchange: FilterExchange,
        writer: BodyWriter,
        fetches: BackgroundFetches,
        body_max: int,
        too_large_reason: NoCacheReason,
        refetch: Callable[[], None],
        admit: Callable[[], bool],
    ) -> None:
        """
        `refetch` starts a background fetch of the same response, if one is allowed.

        `admit` returns whether this fetch may continue without its client, and counts it if so.
        """
        self.is_client_behind = False
        self._exchange = exchange
        self._writer: BodyWriter | None = writer  # None once the body is complete
        self._size = writer.size  # This keeps counting after the recording was given up.
        self._fetches = fetches
        self._body_max = body_max
        self._too_large_reason = too_large_reason
        self._refetch = refetch
        self._admit = admit
        self._waits_for_disk = False
        self._behind_since = monotonic()
        self._behind_s = 0.0  # how long the client has been behind since the last `_check_pace`
        self._timer = exchange.worker.loop.call_later(PACE_CHECK_S, self._check_pace, 0)
        writer.on_progress = self._on_disk_progress

    def is_recording(self) -> bool:
        """Whether the body is still wanted."""
        return self._writer is not None and self._writer.is_active

    def send_data(self, payload: BytesLike) -> None:
        writer = self._writer
        if writer is not None:
            address = self._exchange.client_info.address
            if self._exchange not in self._fetches.exchanges:
                # Once the fill runs ahead of its client, `FirstClient` counts what the client gets.
                self._fetches.allowance.earn(address, 0 if writer.is_paid else len(payload))
            elif writer.entry.length < 0:
                self._fetches.allowance.spend(address, len(payload))
            if self._size <= self._body_max < self._size + len(payload):
                writer.reject_as_too_large(self._too_large_reason)
            self._size += len(payload)
            if writer.is_active:
                writer.add(as_bytes(payload))
            if writer.is_behind:
                self._waits_for_disk = True
                self._exchange.pause_backend()
        self.next_filter.send_data(payload)

    def send_end(self, now: float) -> None:
        writer, self._writer = self._writer, None
        self._waits_for_disk = False
        if writer is not None and self._size <= self._body_max:
            writer.entry.slot.known_length = self._size
            writer.add(b"", is_last=True)
        self.next_filter.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        self.close()
        self.next_filter.send_reply(reply)

    def pause(self) -> bool:
        self._count_time_behind()
        self.is_client_behind = True
        return False

    def resume(self) -> bool:
        self._count_time_behind()
        self.is_client_behind = False
        return self._waits_for_disk

    def _count_time_behind(self) -> None:
        now = monotonic()
        if self.is_client_behind:
            self._behind_s += now - self._behind_since
        self._behind_since = now

    def _on_disk_progress(self) -> None:
        if self._waits_for_disk:
            self._waits_for_disk = False
            # A plugin that holds the response resumes the backend itself.
            if not self.is_client_behind and not self._exchange.awaiting_response:
                self._exchange.resume_backend()

    def _check_pace(self, previous_size: int) -> None:
        """Keep a slow or paused client from holding back a body that other clients want."""
        writer = self._writer
        if writer is None or not writer.is_active:
            return
        self._count_time_behind()
        sets_pace = self._behind_s > PACE_CHECK_S / 2  # Otherwise it is the backend that is slow.
        self._behind_s = 0.0
        if sets_pace and writer.size - previous_size < CLIENT_BYTES_PER_S_MIN * PACE_CHECK_S:
            writer.give_up(NoCacheReason(NoCacheCause.SLOW_CLIENT))
            self._refetch()
            return
        if sets_pace and not writer.is_paid:
            writer.dismiss_followers()
        self._timer = self._exchange.worker.loop.call_later(PACE_CHECK_S, self._check_pace, writer.size)

    def needs_response_without_client(self) -> bool:
        return self.is_recording() and not self._exchange.awaiting_response

    def try_continue_without_client(self) -> bool:
        exchange, fetches, writer = self._exchange, self._fetches, self._writer
        if writer is None or exchange in fetches.exchanges or not self.needs_response_without_client():
            return False
        address = exchange.client_info.address
        is_allowed = writer.is_paid or fetches.allowance.allows(address)
        if not exchange.has_backend or not is_allowed or not self._admit():
            return False
        if not writer.is_paid:
            fetches.allowance.spend(address, writer.entry.length - writer.size)
        exchange.detach_client()
        exchange.set_filters(self, BackgroundSink(fetches, exchange, self.is_recording))
        if not self.resume():
            exchange.resume_backend()
        return True

    def close(self) -> None:
        writer, self._writer = self._writer, None
        self._waits_for_disk = False
        self._timer.cancel()
        if writer is not None:
            writer.give_up(NoCacheReason(NoCacheCause.INCOMPLETE))
