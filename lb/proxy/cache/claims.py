"""
Request coalescing between workers.

A worker announces each shared fetch with a claim in shared memory. If another worker misses the
same variant, its requests wait until the claim ends, and then repeat their lookup. A claim is not a
lock: two workers that miss at the same instant both fetch, and a claim expires unless its worker
renews it. A killed or stopped worker therefore delays requests by at most `CLAIM_S`.

Timers run only while this worker has a claim or follows one. All times are monotonic seconds.
"""

import asyncio
from time import monotonic
from typing import Final

from lb.proxy.cache.coalescing import LONG_FILL, PendingFetch
from lb.proxy.cache.entry import CacheKey, CacheSlot
from lb.proxy.cache.store import CacheStore

CLAIM_S = 1.0  # how long a claim lasts without renewal. Not Final: tests patch it.
RENEW_S: Final = 0.25
POLL_S: Final = 0.005  # how often a worker checks the claims that its requests wait for
PASS_S: Final = 1.0  # how long coalescing is disabled after another worker has disabled it

# When a fetch ends, one of these replaces its claim's expiry time.
_ENDED: Final = 0.0
_PASS: Final = -1.0  # The response was not cacheable, or the fetch failed.
_PERSONAL_PASS: Final = -2.0  # The response was not cacheable for requests with credentials.


class FetchClaims:
    """Starts and ends a worker's shared fetches, and follows those of other workers."""

    def __init__(self, loop: asyncio.AbstractEventLoop, store: CacheStore, *, enabled: bool) -> None:
        """`enabled` is False if the instance has no other worker."""
        self._loop = loop
        self._store = store
        self._enabled = enabled
        # Each item has a claim's digest and start time. The connection limits bound their number.
        self._own: dict[PendingFetch, tuple[bytes, float]] = {}
        self._followed: dict[PendingFetch, tuple[bytes, float, CacheSlot]] = {}
        # A miss checks a claim, and then makes it. This has the last key, variant, salt and digest.
        self._last_hashed: tuple[object, object, bytes, bytes] = None, None, b"", b""
        self._renew_timer: asyncio.TimerHandle | None = None
        self._poll_timer: asyncio.TimerHandle | None = None

    def is_claimed(self, key: CacheKey, variant: tuple[bytes, ...], now: float) -> bool:
        """Whether a worker is fetching this variant."""
        return self._read(self._digest(key, variant))[1] > now

    def is_running(self, slot: CacheSlot, variant: tuple[bytes, ...], now: float) -> bool:
        """Whether this worker or another is fetching this variant."""
        return variant in slot.fetches or self.is_claimed(slot.key, variant, now)

    def start_fetch(self, slot: CacheSlot, variant: tuple[bytes, ...], now: float) -> PendingFetch:
        """Register a fetch that requests in all workers may wait for. End it with `finish_fetch`."""
        fetch = slot.fetches[variant] = PendingFetch(variant)
        if digest := self._digest(slot.key, variant):
            self._own[fetch] = digest, now
            self._write(digest, now, monotonic() + CLAIM_S)
            if self._renew_timer is None:
                self._renew_timer = self._loop.call_later(RENEW_S, self._renew)
        return fetch

    def follow_fetch(self, slot: CacheSlot, variant: tuple[bytes, ...]) -> PendingFetch:
        """Register a local stand-in for another worker's fetch. It ends when that fetch's claim does."""
        fetch = slot.fetches[variant] = PendingFetch(variant)
        digest = self._digest(slot.key, variant)
        self._followed[fetch] = digest, self._read(digest)[0], slot
        if self._poll_timer is None:
            self._poll_timer = self._loop.call_later(POLL_S, self._poll)
        return fetch

    def finish_fetch(self, slot: CacheSlot, fetch: PendingFetch | None) -> None:
        """End a fetch and wake its waiters, whether or not the response was stored."""
        if fetch is not None:
            if slot.fetches.get(fetch.variant) is fetch:  # A newer fetch may have replaced it.
                del slot.fetches[fetch.variant]
            claim = self._own.pop(fetch, None)
            if claim is not None and self._read(claim[0])[0] == claim[1]:
                self._write(claim[0], claim[1], _outcome(slot, monotonic()))
            fetch.wake_all()
        self._store.release_slot(slot)

    def close(self) -> None:
        """Stop the timers."""
        for timer in (self._renew_timer, self._poll_timer):
            if timer is not None:
                timer.cancel()

    def _renew(self) -> None:
        now = monotonic()
        for digest, started in self._own.values():
            holder, expires = self._read(digest)
            if holder == started or expires <= now:
                self._write(digest, started, now + CLAIM_S)
        self._renew_timer = self._loop.call_later(RENEW_S, self._renew) if self._own else None

    def _poll(self) -> None:
        now = monotonic()
        for fetch, (digest, started, slot) in tuple(self._followed.items()):
            if fetch.has_seeks and self.is_claimed(slot.key, LONG_FILL, now):
                fetch.wake_seeks()
            holder, expires = self._read(digest)
            if holder == started and expires > now and fetch.waiting:
                continue
            if expires == _PASS:
                slot.pass_until = max(slot.pass_until, now + PASS_S)
            if expires in (_PASS, _PERSONAL_PASS):
                slot.personal_pass_until = max(slot.personal_pass_until, now + PASS_S)
            del self._followed[fetch]
            self.finish_fetch(slot, fetch)
        self._poll_timer = self._loop.call_later(POLL_S, self._poll) if self._followed else None

    def _digest(self, key: CacheKey, variant: tuple[bytes, ...]) -> bytes:
        """Return the digest of a claim, or b"" if no claims are in use."""
        ring = self._store.ring
        if ring is None or not self._enabled:
            return b""
        last_key, last_variant, salt, digest = self._last_hashed
        if last_key != key or last_variant != variant or salt != ring.salt:
            salt = ring.salt
            digest = ring.digest(repr((key, variant)).encode())
            self._last_hashed = key, variant, salt, digest
        return digest

    def _read(self, digest: bytes) -> tuple[float, float]:
        ring = self._store.ring
        return ring.read_claim(digest) if ring is not None and digest else (0.0, _ENDED)

    def _write(self, digest: bytes, started: float, expires: float) -> None:
        if self._store.ring is not None:
            self._store.ring.claim(digest, started, expires)


def _outcome(slot: CacheSlot, now: float) -> float:
    if now < slot.pass_until:
        return _PASS
    return _PERSONAL_PASS if now < slot.personal_pass_until else _ENDED
