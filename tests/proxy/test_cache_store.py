"""What a worker's cache makes room for, and what it does where there is none."""

from __future__ import annotations

from lb.http1.caching import Terms
from lb.proxy.cache.kept import Kept
from lb.proxy.cache.store import CacheStore


def keep(store: CacheStore, path: bytes, size: int) -> bool:
    key = ("r", "u", b"http", b"a", path, None, b"", False)
    what = 200, b"200 OK", b""
    return store.keep(Kept(store.place(key), what, b"x" * size, Terms(60.0), 0.0, 0))


def test_what_is_on_its_way_may_take_all_the_room() -> None:
    """Once all that was kept has gone, there is nothing more to let go of."""
    store = CacheStore()
    store.limit(100_000)
    assert keep(store, b"/1", 10_000)
    assert store.hold(80_000)
    assert not store.hold(30_000)
    assert not store.places[("r", "u", b"http", b"a", b"/1", None, b"", False)].answers
    assert store.bytes == 80_000
