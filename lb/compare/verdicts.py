"""
Decides whether two proxies differ for one request.

Many pages change by themselves. So if the first answers differ, both proxies are asked again in turn, and
what varies between one proxy's own answers does not count.
"""

import operator
import re
from collections import Counter
from collections.abc import Callable, Sequence
from enum import StrEnum
from functools import reduce
from typing import Final, NamedTuple

from lb.compare.answers import Failure, ProxyAnswer
from lb.compare.requests import Request

ROUNDS_MAX: Final = 3  # The third shows whether a page only alternates between backends.
# If both proxies answer like this, the request has probably not reached the rule that it should test.
UNTESTED: Final = frozenset({429, 502, 504, *Failure}) - {Failure.CLOSED}
PART_BYTES: Final = 64 * 1024
_WORD: Final = re.compile(rb"[\w%+=\x80-\xff-]+")


class Kind(StrEnum):
    """The kinds of difference, the most urgent first."""

    OPENED = "opened"
    UNREDIRECTED = "unredirected"
    CERTIFICATE = "certificate"
    BROKEN = "broken"
    STATUS = "status"
    REDIRECT = "redirect"
    CONTENT = "content"
    REFUSAL = "refusal"
    UNTESTED = "untested"


class Difference(NamedTuple):
    """A request, and a pair of answers that shows the difference."""

    kind: Kind
    request: Request
    old: ProxyAnswer
    new: ProxyAnswer


def compare(request: Request, ask_both: Callable[[], tuple[ProxyAnswer, ProxyAnswer]]) -> Difference | None:
    """Return the difference for a request, if any. `ask_both` returns the old and the new proxy's answer."""
    old: list[ProxyAnswer] = []
    new: list[ProxyAnswer] = []
    for _ in range(ROUNDS_MAX):
        before, after = ask_both()
        old.append(before)
        new.append(after)
        if before.status == after.status and all(each.status in UNTESTED for each in (*old, *new)):
            return Difference(Kind.UNTESTED, request, before, after)
        if _unexpected(old, new) is None and set(old) & set(new):
            return None
    if (answer := _unexpected(old, new)) is not None:
        return Difference(_status_kind(old, answer), request, old[0], answer)
    answer = new[0]
    old, new = ([each for each in side if each.status == answer.status] for side in (old, new))
    if _is_noise([_text(each) for each in old], [_text(each) for each in new]):
        return None
    return Difference(Kind.REDIRECT if answer.is_redirect else Kind.CONTENT, request, old[0], answer)


def _unexpected(old: Sequence[ProxyAnswer], new: Sequence[ProxyAnswer]) -> ProxyAnswer | None:
    """Return a new answer with a status that the old proxy never gave, preferably a success."""
    known = {each.status for each in old}
    found = (each for each in new if each.status not in known)
    return max(found, key=lambda each: each.is_served, default=None)


def _status_kind(old: Sequence[ProxyAnswer], new: ProxyAnswer) -> Kind:
    was_refused = all(each.is_refusal for each in old)
    if new.is_served and was_refused:
        return Kind.OPENED
    if new.is_served and all(each.is_redirect for each in old):
        return Kind.UNREDIRECTED  # The redirect may have led to a login.
    if old[0].is_served and not (new.is_served or new.is_redirect):
        return Kind.BROKEN
    return Kind.REFUSAL if was_refused and new.is_refusal else Kind.STATUS


def _text(answer: ProxyAnswer) -> bytes:
    return answer.location.encode() + answer.body


def _is_noise(old: Sequence[bytes], new: Sequence[bytes]) -> bool:
    """Whether texts that are never the same on both sides differ only in words that change anyway."""
    if len(set(old)) < len(old) and len(set(new)) < len(new):
        return False  # Each side repeats itself, so it could also have repeated the other.
    # Counted words take many times the memory of their text, so large texts are compared in parts.
    count = 1 + max(map(len, (*old, *new))) // PART_BYTES
    for parts in zip(*(_partition_words(text, count) for text in (*old, *new)), strict=True):
        if all(part == parts[0] for part in parts):
            continue
        words = [Counter(match[0] for match in _WORD.finditer(part)) for part in parts]
        old_words, new_words = words[: len(old)], words[len(old) :]
        if _only_in(old_words, new_words) or _only_in(new_words, old_words):
            return False
    return True


def _partition_words(text: bytes, count: int) -> list[bytearray]:
    """Divide the words of a text among `count` parts. A word has the same part in every text."""
    parts = [bytearray() for _ in range(count)]
    for match in _WORD.finditer(text):
        word = match[0]
        parts[hash(word) % count] += word + b" "
    return parts


def _only_in(one: Sequence[Counter[bytes]], other: Sequence[Counter[bytes]]) -> Counter[bytes]:
    """Return the words that are in every text of one side, and in none of the other."""
    return reduce(operator.and_, one) - reduce(operator.or_, other)
