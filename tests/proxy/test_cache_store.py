"""A worker's own cache memory, and its behavior when no space can be freed."""

from collections.abc import Iterator
from time import monotonic

import pytest

from lb.http.caching.cache_policy import Freshness
from lb.proxy.cache.entry import CHUNK_BYTES, CacheEntry, CacheKey
from lb.proxy.cache.store import EMPTY_SLOT_TTL_S, CacheStore


@pytest.fixture
def store() -> Iterator[CacheStore]:
    made = CacheStore()
    made.set_shared_size(10**6)
    made.set_limit(100_000)
    yield made
    made.close()


def key(path: bytes) -> CacheKey:
    return "r", "u", b"http", b"a", path, None, b"", False


def keep(store: CacheStore, path: bytes, size: int) -> CacheEntry:
    entry = CacheEntry(store.get_or_create_slot(key(path)), (200, b"200 OK", b""), Freshness(60.0), 0.0)
    entry.set_body(b"x" * size)
    assert store.insert(entry, b"")
    return entry


def test_in_flight_responses_may_use_all_of_the_workers_memory(store: CacheStore) -> None:
    """Once every copy is dropped, no more space can be freed."""
    keep(store, b"/1", 10_000)
    assert store.reserve(80_000)
    assert not store.reserve(30_000)
    assert not store.slots
    assert store.bytes == 80_000


@pytest.mark.parametrize(("size", "loaded"), [(CHUNK_BYTES, True), (CHUNK_BYTES + 1, False)])
def test_only_a_small_body_is_copied_without_room(store: CacheStore, size: int, loaded: bool) -> None:
    keep(store, b"/1", size)
    assert store.reserve(80_000)
    entry = store.find(store.peek_slot(key(b"/1")), b"", b"")
    assert entry is not None
    assert store.load_body(entry) is loaded
    assert store.bytes == 80_000


def test_copy_that_a_fetch_holds_is_not_dropped(store: CacheStore) -> None:
    held = keep(store, b"/1", 70_000)
    held.holders = 1
    keep(store, b"/2", 10_000)
    assert not store.reserve(50_000)
    assert store.find(store.peek_slot(key(b"/1")), b"", b"") is held


def test_key_is_found_by_other_workers_after_the_memory_is_resized(store: CacheStore) -> None:
    """A resize changes the salt, so the digest that a slot remembers is out of date."""
    slot = keep(store, b"/1", 100).slot
    store.set_shared_size(2 * store._shared_size)
    assert keep(store, b"/1", 200).slot is slot

    store.slots.clear()
    assert [each.length for each in store.variants(key(b"/1"))] == [200]


def test_key_without_a_response_expires_unless_it_is_used_again(store: CacheStore) -> None:
    """Unique URLs, such as searches, would otherwise make the worker grow for hours."""
    keep(store, b"/cached", 10)
    for path in (b"/again", b"/once"):
        store.release_slot(store.get_or_create_slot(key(path)))
    between = monotonic()
    store.release_slot(store.get_or_create_slot(key(b"/again")))

    store.expire_empty_slots(between)
    assert len(store.slots) == 3
    store.expire_empty_slots(between + EMPTY_SLOT_TTL_S)
    assert set(store.slots) == {key(b"/cached"), key(b"/again")}
    store.expire_empty_slots(monotonic() + EMPTY_SLOT_TTL_S + 1)
    assert set(store.slots) == {key(b"/cached")}
