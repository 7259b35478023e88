"""
The idempotency cache: recorded results for the last `RESULTS_MAX` idempotency keys.

Every admin API write has a key and registries are immutable, so adding a result must be cheap.
Successive registries therefore share one append-only list, and each records the range that belongs
to it. Adding to any version but the latest copies its range first.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from lb.registry.serialize import from_dict, to_dict
from lb.registry.values import encode
from lb.support.fast_dataclass import dataclass, replace
from lb.support.json_types import JsonDict

RESULTS_MAX: Final = 10_000  # Number of idempotency keys retained.
UNUSED_MAX: Final = RESULTS_MAX // 4  # Evicted results that may stay in the shared list.
BACKEND_LENGTH_MAX: Final = 1_000  # Longest backend JSON stored with a result, in characters.
RESULTS_PER_CHUNK: Final = 256  # Results serialised per step; other threads are blocked during a step.


@dataclass(frozen=True, slots=True)
class RecordedResult:
    """
    The result recorded under an idempotency key, with the digest of its command.

    `backend` is the JSON of the backend in the reply. It is empty if the reply had no backend or
    the JSON was too long. `detail` and `hint` are only for display; see `state_hash`.
    """

    digest: str
    outcome: str
    revision: int
    code: str = ""
    detail: str = ""
    hint: str = ""
    etag: int = 0
    backend: str = ""


class _ResultLog:
    """
    The shared append-only list of results.

    `positions` maps each key to its latest position. `json_cache` caches serialised results by
    position.
    """

    __slots__ = ("items", "json_cache", "positions")

    def __init__(self, items: list[tuple[str, RecordedResult]], json_cache: dict[int, str]) -> None:
        self.items = items
        self.json_cache = json_cache
        self.positions = {key: position for position, (key, _) in enumerate(items)}

    def copy_range(self, start: int, end: int) -> _ResultLog:
        """Return a copy that contains only positions [start, end)."""
        # Copy atomically: a thread that hashes the state may add entries.
        known = self.json_cache.copy()
        json_cache = {at - start: text for at, text in known.items() if start <= at < end}
        return _ResultLog(self.items[start:end], json_cache)

    def json_at(self, position: int) -> str:
        """
        Return the cached JSON `"key":result` of one position. See `IdempotencyCache.json_chunks`.
        """
        text = self.json_cache.get(position)
        if text is None:
            key, result = self.items[position]
            if result.detail or result.hint:
                result = replace(result, detail="", hint="")
            text = self.json_cache[position] = f"{encode(key)}:{encode(to_dict(result))}"
        return text


class IdempotencyCache(Mapping[str, RecordedResult]):
    """An immutable mapping from idempotency key to result, oldest first."""

    __slots__ = ("_end", "_log", "_start")

    def __init__(self, log: _ResultLog | None = None, start: int = 0, end: int = 0) -> None:
        self._log = log or _ResultLog([], {})
        self._start = start
        self._end = end

    def with_result(self, key: str, result: RecordedResult) -> IdempotencyCache:
        """Return a version with a result added under a new key, evicting the oldest if full."""
        assert key not in self, "internal error: an idempotency key was recorded twice"
        log, start, end = self._log, self._start, self._end
        if end < len(log.items) or start > UNUSED_MAX:
            # A later version has already appended to the list, or it has too many evicted results.
            log = log.copy_range(start, end)
            start, end = 0, end - start
        log.items.append((key, result))
        log.positions[key] = end
        return IdempotencyCache(log, max(start, end + 1 - RESULTS_MAX), end + 1)

    def to_dict(self) -> dict[str, Any]:
        return {key: to_dict(result) for key, result in self._items()}

    @classmethod
    def from_dict(cls, data: Mapping[str, JsonDict]) -> IdempotencyCache:
        items = [(key, from_dict(RecordedResult, result)) for key, result in data.items()]
        return cls(_ResultLog(items, {}), 0, len(items))

    def json_chunks(self) -> Iterator[str]:
        """
        Yield the JSON of `to_dict` in chunks, with sorted keys and no messages, for `state_hash`.

        The hash is computed every thousand revisions, when about 90% of the results are unchanged,
        so their JSON is cached.
        """
        log = self._log
        positions = sorted(range(self._start, self._end), key=lambda position: log.items[position][0])
        separator = "{"
        for first in range(0, len(positions), RESULTS_PER_CHUNK):
            yield separator + ",".join(map(log.json_at, positions[first : first + RESULTS_PER_CHUNK]))
            separator = ","
        yield "}" if positions else "{}"

    def _items(self) -> list[tuple[str, RecordedResult]]:
        return self._log.items[self._start : self._end]

    def __repr__(self) -> str:
        return f"<{len(self)} results>"

    def __getitem__(self, key: str) -> RecordedResult:
        position = self._log.positions.get(key, -1)
        if position < self._start:
            raise KeyError(key)
        if position < self._end:
            return self._log.items[position][1]
        # A later version recorded this key, possibly for a second time after evicting it.
        return dict(self._items())[key]

    def __iter__(self) -> Iterator[str]:
        return iter([key for key, _ in self._items()])

    def __len__(self) -> int:
        return self._end - self._start
