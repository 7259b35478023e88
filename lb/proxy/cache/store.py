"""
All that a worker keeps, by what was asked: never more octets than it may.

What has to go is what came first, but for what was asked for since it was last looked at: that
gets a second chance. So who asks for ever new things pushes out his own.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from lb.proxy.cache.kept import Kept, Teller

if TYPE_CHECKING:
    from lb.proxy.cache.flight import Flight

VARIANTS_MAX: Final = 16  # of one URL
PLACES_MAX: Final = 10_000  # URLs of which nothing is kept, and it is known why,
PLACES_BYTES_MAX: Final = 8 * 1024**2  # and how long they may be together

# Route, upstream, scheme, Host, path and query as they came; and the last two as they go on, where
# plugins have changed something.
Key = tuple[str, str, bytes, bytes, bytes, tuple[bytes | None, bytes] | None, bytes, bool]


class Place:
    """What is known of one URL: its answers, who fetches one now, and why one was not kept."""

    __slots__ = (
        "answers", "failed_until", "flights", "for_all", "key", "names", "reason", "size",
        "told_until", "unshared_until",
    )  # fmt: skip

    def __init__(self, key: Key) -> None:
        self.key = key
        self.size = sum(len(part) for part in (*key[2:5], key[6], *(key[5] or ())) if part)
        self.answers: list[Kept] = []  # the newest last
        self.flights: dict[tuple[bytes, ...], Flight] = {}  # by what they say in these fields:
        self.names: tuple[bytes, ...] = ()
        self.reason = ""  # why the last answer was not kept
        self.for_all = True  # its last answer was, or there was none
        # Until then nobody waits for another's answer, and nobody does whom the backend knows;
        self.unshared_until = self.told_until = 0.0
        self.failed_until = 0.0  # and so long an old one stands in at once

    def find(self, teller: Teller, lines: bytes) -> Kept | None:
        """Return the answer to a request, fresh or not."""
        for kept in reversed(self.answers):
            if kept.fits(teller, lines):
                return kept
        return None


class CacheStore:
    """Places, and the answers in them."""

    def __init__(self) -> None:
        self.places: dict[Key, Place] = {}
        self.bytes_max = 0
        self.bytes = 0  # of what is kept, and of what is on its way here
        self.evicted = 0
        self._order: OrderedDict[Kept, None] = OrderedDict()
        self._empty: OrderedDict[Key, Place] = OrderedDict()
        self._empty_bytes = 0

    def place(self, key: Key) -> Place:
        """Return the place of what is asked for, made if need be; see `settle`."""
        place = self.places.get(key)
        if place is None:
            place = self.places[key] = Place(key)
        return place

    def settle(self, place: Place) -> None:
        """Learn that somebody is through with a place: one where nothing is kept may go."""
        if place.answers or place.flights:
            self._fill(place)
        elif self.places.get(place.key) is place:
            self._fill(place)
            self._empty[place.key] = place
            self._empty_bytes += place.size
            while len(self._empty) > PLACES_MAX or self._empty_bytes > PLACES_BYTES_MAX:
                oldest = next(iter(self._empty.values()))
                self._fill(oldest)
                if not oldest.answers and not oldest.flights:
                    del self.places[oldest.key]

    def _fill(self, place: Place) -> None:
        """Count it no more among those of which nothing is kept."""
        if self._empty.pop(place.key, None) is not None:
            self._empty_bytes -= place.size

    def keep(self, kept: Kept) -> bool:
        """Keep an answer, in the place of the one before to the same question; False: no room."""
        place = kept.place = self.place(kept.place.key)  # Its own may have gone meanwhile.
        for other in [each for each in place.answers if _same(each, kept)]:
            self.drop(other)
        if len(place.answers) >= VARIANTS_MAX:
            self.drop(place.answers[0])
        if not self.hold(kept.size):
            return False
        place.answers.append(kept)
        kept.counted = True
        self._order[kept] = None
        self._fill(place)
        return True

    def drop(self, kept: Kept) -> None:
        """Let go of an answer."""
        if kept in self._order:
            del self._order[kept]
            self._uncount(kept)
            kept.place.answers.remove(kept)
            self.settle(kept.place)

    def hold(self, octets: int) -> bool:
        """Make room for so much more, and count it; False if there can't be as much."""
        if octets > self.bytes_max:
            return False
        turns = 2 * len(self._order)
        while self.bytes + octets > self.bytes_max and turns and self._order:
            turns -= 1
            oldest = next(iter(self._order))
            if oldest.used or oldest.readers:
                oldest.used = False
                self._order.move_to_end(oldest)
            else:
                self.evicted += 1
                self.drop(oldest)
        if self.bytes + octets > self.bytes_max:
            return False
        self.bytes += octets
        return True

    def pin(self, kept: Kept) -> None:
        """Have an answer stay, and be counted, while a client reads it."""
        kept.readers += 1

    def unpin(self, kept: Kept) -> None:
        """Learn that a client has had all that it wants of it."""
        kept.readers -= 1
        self._uncount(kept)

    def _uncount(self, kept: Kept) -> None:
        """Count it no more, if nobody has it any more."""
        if kept.counted and not kept.readers and kept not in self._order:
            kept.counted = False
            self.bytes -= kept.size

    def limit(self, octets: int) -> None:
        """Keep no more than this from now on."""
        self.bytes_max = octets
        while self.bytes > octets and self._order:
            self.drop(next(iter(self._order)))


def _same(one: Kept, other: Kept) -> bool:
    """Whether two answer the same question."""
    return (one.names, one.values) == (other.names, other.values) and (
        one.teller == other.teller or one.terms.for_all
    )
