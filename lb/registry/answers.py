"""What was answered under idempotency keys: the newest ten thousand, and cheap to add to.

Each write of the admin API carries a key, and a registry never changes once it is made. So the
answers of one registry and of those after it share one row that only grows, and each registry
knows from where to where it is its own. Whoever adds to one that is not the newest copies it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from lb.frozen import dataclass
from lb.registry.plain import Plain, from_plain, to_plain
from lb.registry.values import encode

ANSWERS_MAX: Final = 10_000  # Idempotency keys whose answer is remembered.
UNUSED_MAX: Final = ANSWERS_MAX // 4  # Forgotten ones that are still in the row.
BACKEND_LENGTH_MAX: Final = 1_000  # Of a backend that an answer showed, to be shown again.
PIECE_ANSWERS: Final = 256  # Written out at once: no other thread goes on meanwhile.


@dataclass(frozen=True, slots=True)
class RecordedAnswer:
    """
    What was answered under an idempotency key, to a command with this digest.

    `backend` is the one that was shown, as JSON; empty where none was, or a large one.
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
    Answers in the order in which they were given, and where the newest of each key is.

    `texts` has what was written out of them before, by their places.
    """

    __slots__ = ("items", "places", "texts")

    def __init__(self, items: list[tuple[str, RecordedAnswer]], texts: dict[int, str]) -> None:
        self.items = items
        self.texts = texts
        self.places = {key: place for place, (key, _) in enumerate(items)}

    def part(self, start: int, end: int) -> _Row:
        """Return a row that holds these alone."""
        known = self.texts.copy()  # At once: a thread that names a state may add to them.
        texts = {at - start: text for at, text in known.items() if start <= at < end}
        return _Row(self.items[start:end], texts)

    def text(self, place: int) -> str:
        """Return an answer with its key, in JSON. All are asked for again and again: see below."""
        text = self.texts.get(place)
        if text is None:
            key, answer = self.items[place]
            text = self.texts[place] = f"{encode(key)}:{encode(to_plain(answer))}"
        return text


class Answers(Mapping[str, RecordedAnswer]):
    """Answers by key, the oldest first. Immutable: `with_answer` makes the next one."""

    __slots__ = ("_end", "_row", "_start")

    def __init__(self, row: _Row | None = None, start: int = 0, end: int = 0) -> None:
        self._row = row or _Row([], {})
        self._start = start
        self._end = end

    def with_answer(self, key: str, answer: RecordedAnswer) -> Answers:
        """Return these and one more, whose key is new; without the oldest if they are full."""
        assert key not in self, "a key has only one recorded response"
        row, start, end = self._row, self._start, self._end
        if end < len(row.items) or start > UNUSED_MAX:
            # Another registry came after this one, or too much of the row is nobody's.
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
        Yield the text of `to_plain` in JSON, with sorted keys, for the name of a whole state.

        That is made every thousand revisions, when nine tenths of all answers are the same.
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
        # A later registry has answered it, perhaps anew after its answer here was forgotten.
        return dict(self._items())[key]

    def __iter__(self) -> Iterator[str]:
        return iter([key for key, _ in self._items()])

    def __len__(self) -> int:
        return self._end - self._start
