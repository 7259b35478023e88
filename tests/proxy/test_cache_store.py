"""Eviction in a worker's cache, and behavior when no space can be freed."""

from __future__ import annotations

from lb.http.cache_policy import Freshness
from lb.proxy.cache.entry import CacheEntry
from lb.proxy.cache.store import CacheStore


def keep(store: CacheStore, path: bytes, size: int) -> bool:
    key = ("r", "u", b"http", b"a", path, None, b"", False)
    what = 200, b"200 OK", b""
    return store.insert(CacheEntry(store.get_or_create_slot(key), what, b"x" * size, Freshness(60.0), 0.0, 0))


def test_in_flight_responses_may_use_the_whole_cache() -> None:
    """Once every cached response is evicted, no more space can be freed."""
    store = CacheStore()
    store.set_limit(100_000)
    assert keep(store, b"/1", 10_000)
    assert store.reserve(80_000)
    assert not store.reserve(30_000)
    assert not store.slots[("r", "u", b"http", b"a", b"/1", None, b"", False)].entries
    assert store.bytes == 80_000
