"""`CredentialCache` is bounded, fair, and never returns an expired or replaced value."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.plugin import CredentialCache
from lb.plugin.credential_cache import LIFETIME_MAX_S, SIZE_MAX

TENTH = SIZE_MAX // 10  # Nine entries of this size fit.


def fill(cache: CredentialCache[int], keys: list[str], *, now: float = 0.0, ttl: float = 60.0) -> None:
    """Store large entries. The first letter of a key is its user."""
    for key in keys:
        cache.put(key, 1, user=key[0], now=now, ttl=ttl, size=TENTH)


@pytest.mark.parametrize("ttl", [60.0, 1e9])
def test_entry_expires(ttl: float) -> None:
    cache: CredentialCache[int] = CredentialCache()
    fill(cache, ["a"], now=5.0, ttl=ttl)
    end = 5.0 + min(ttl, LIFETIME_MAX_S)

    assert (cache.get("a", end - 0.1), cache.get("a", end)) == (1, None)


def test_user_who_filled_the_cache_gives_way_to_others() -> None:
    cache: CredentialCache[int] = CredentialCache()
    greedy = [f"g{number}" for number in range(40)]

    fill(cache, [*greedy[:20], *"abcde", *greedy[20:]])

    assert [key for key in (*"abcde", *greedy) if cache.get(key, 0.0)] == [*"abcde", *greedy[-4:]]


def test_expired_entries_are_evicted_first() -> None:
    cache: CredentialCache[int] = CredentialCache()
    live = [f"g{number}" for number in range(9)]
    fill(cache, list("abcdef"))

    fill(cache, live, now=100.0)

    assert all(cache.get(key, 100.0) for key in live)


STORES = st.tuples(st.sampled_from("abcdef"), st.sampled_from("xyz"), st.integers(0, 11), st.integers(0, 5))


@given(st.lists(st.none() | STORES, max_size=30))
def test_cache_is_bounded_and_returns_only_current_values(
    steps: list[tuple[str, str, int, int] | None],
) -> None:
    cache: CredentialCache[int] = CredentialCache()
    stored: dict[str, tuple[int, int, int]] = {}
    for now, step in enumerate(steps):
        if step is None:
            cache.clear()
            stored.clear()
            continue
        key, user, tenths, ttl = step
        cache.put(key, now, user=user, now=now, ttl=ttl, size=tenths * TENTH)
        stored[key] = now, now + ttl, tenths

        found = {each: value for each in "abcdef" if (value := cache.get(each, now)) is not None}
        assert all(value == stored[each][0] and now < stored[each][1] for each, value in found.items())
        assert sum(stored[each][2] for each in found) < 10
        assert cache._shares.keys() == {entry[2] for entry in cache._entries.values()}
