"""
The idempotency cache: recorded results for the last `ANSWERS_MAX` idempotency keys.

Every admin API write has a key and registries are immutable, so adding a result must be cheap.
Successive registries therefore share one append-only list, and each records the range that belongs
to it. Adding to any version but the latest copies its range first.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from lb.registry.serialize import Plain, from_plain, to_plain
from lb.registry.values import encode
from lb.support.fast_dataclass import dataclass, replace

ANSWERS_MAX: Final = 10_000  # Number of idempotency keys retained.
UNUSED_MAX: Final = ANSWERS_MAX // 4  # Evicted results that may stay in the shared list.
BACKEND_LENGTH_MAX: Final = 1_000  # Longest backend JSON stored with a result, in characters.
PIECE_ANSWERS: Final = 256  # Results serialised per step; other threads are blocked during a step.


@dataclass(frozen=True, slots=True)
class RecordedAnswer:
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


class _Row:
    """
    The shared append-only list of results.

    `places` maps each key to its latest position. `texts` caches serialised results by position.
    """

    __slots__ = ("items", "places", "texts")

    def __init__(self, items: list[tuple[str, RecordedAnswer]], texts: dict[int, str]) -> None:
        self.items = items
        self.texts = texts
        self.places = {key: place for place, (key, _) in enumerate(items)}

    def part(self, start: int, end: int) -> _Row:
        """Return a copy that contains only positions [start, end)."""
        # Copy atomically: a thread that hashes the state may add entries.
        known = self.texts.copy()
        texts = {at - start: text for at, text in known.items() if start <= at < end}
        return _Row(self.items[start:end], texts)

    def text(self, place: int) -> str:
        """Return the cached JSON `"key":result` of one position. See `Answers.pieces`."""
        text = self.texts.get(place)
        if text is None:
            key, answer = self.items[place]
            if answer.detail or answer.hint:
                answer = replace(answer, detail="", hint="")
            text = self.texts[place] = f"{encode(key)}:{encode(to_plain(answer))}"
        return text


class Answers(Mapping[str, RecordedAnswer]):
    """An immutable mapping from idempotency key to result, oldest first."""

    __slots__ = ("_end", "_row", "_start")

    def __init__(self, row: _Row | None = None, start: int = 0, end: int = 0) -> None:
        self._row = row or _Row([], {})
        self._start = start
        self._end = end

    def with_answer(self, key: str, answer: RecordedAnswer) -> Answers:
        """Return a version with a result added under a new key, evicting the oldest if full."""
        assert key not in self, "internal error: an idempotency key was recorded twice"
        row, start, end = self._row, self._start, self._end
        if end < len(row.items) or start > UNUSED_MAX:
            # A later version has already appended to the list, or it has too many evicted results.
            row = row.part(start, end)
            start, end = 0, end - start
        row.items.append((key, answer))
        row.places[key] = end
        return Answers(row, max(start, end + 1 - ANSWERS_MAX), end + 1)

    def to_plain(self) -> dict[str, Any]:
        return {key: to_plain(answer) for key, answer in self._items()}

    @classmethod
    def from_plain(cls, plain: Mapping[str, Plain]) -> Answers:
        items = [(key, from_plain(RecordedAnswer, answer)) for key, answer in plain.items()]
        return cls(_Row(items, {}), 0, len(items))

    def pieces(self) -> Iterator[str]:
        """
        Yield the JSON of `to_plain` in chunks, with sorted keys and no messages, for `state_hash`.

        The hash is computed every thousand revisions, when about 90% of the results are unchanged,
        so their JSON is cached.
        """
        row = self._row
        places = sorted(range(self._start, self._end), key=lambda place: row.items[place][0])
        before = "{"
        for first in range(0, len(places), PIECE_ANSWERS):
            yield before + ",".join(map(row.text, places[first : first + PIECE_ANSWERS]))
            before = ","
        yield "}" if places else "{}"

    def _items(self) -> list[tuple[str, RecordedAnswer]]:
        return self._row.items[self._start : self._end]

    def __repr__(self) -> str:
        return f"<{len(self)} answers>"

    def __getitem__(self, key: str) -> RecordedAnswer:
        place = self._row.places.get(key, -1)
        if place < self._start:
            raise KeyError(key)
        if place < self._end:
            return self._row.items[place][1]
        # A later version recorded this key, possibly for a second time after evicting it.
        return dict(self._items())[key]

    def __iter__(self) -> Iterator[str]:
        return iter([key for key, _ in self._items()])

    def __len__(self) -> int:
        return self._end - self._start
