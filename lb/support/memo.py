"""Bounds the dictionaries in which the request path remembers results."""

# Compiled: it runs for most requests.


def memoise[K, V](memo: dict[K, V], key: K, value: V, entries_max: int) -> V:
    """
    Store `value` under `key`, and return it.

    A full memo is emptied first. Unlike evicting the least recently used entry, this adds no work to a
    lookup. If clients choose the keys, the caller must also limit their length.
    """
    if len(memo) >= entries_max:
        memo.clear()
    memo[key] = value
    return value
