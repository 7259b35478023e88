"""
Decides whether two proxies differ for one request.

Many pages are dynamic. If the first responses differ, the request is therefore repeated on both proxies, and
anything that varies between the responses of one proxy is ignored.
"""

import operator
import re
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, StrEnum, auto
from functools import reduce
from typing import Final, NamedTuple

from lb.compare.answers import Failure, ProxyAnswer, Trial, normalise
from lb.compare.headers import changed_names
from lb.compare.requests import Request

ROUNDS_MAX: Final = 3  # The third shows whether a page only alternates between backends.
# If both proxies return one of these, the request has probably not reached the rule that it should test.
UNTESTED: Final = frozenset({429, 502, 504, *Failure}) - {Failure.CLOSED, Failure.TLS}
# Neither a missing file nor a bad request causes these.
BY_RULE: Final = frozenset({401, 403, Failure.CLOSED})
MISSING_NAME: Final = "lb-compare-missing"
PART_BYTES: Final = 64 * 1024
_WORD: Final = re.compile(rb"[\w%+=\x80-\xff-]+")


class Kind(StrEnum):
    """The kinds of difference, the most urgent first."""

    OPENED = "opened"
    UNPROTECTED = "unprotected"
    UNREDIRECTED = "unredirected"
    CERTIFICATE = "certificate"
    BROKEN = "broken"
    STATUS = "status"
    REDIRECT = "redirect"
    CONTENT = "content"
    HEADER = "header"
    UNTESTED = "untested"
    STRAY = "stray"
    FALLBACK = "fallback"
    REFUSAL = "refusal"


HARMLESS: Final = frozenset({Kind.STRAY, Kind.FALLBACK, Kind.REFUSAL})  # A correct move has these too.


class Purpose(Enum):
    """How nginx's config handles a request."""

    UNKNOWN = auto()
    REFUSED = auto()  # A rule refuses it.
    STRAY = auto()  # Its name has no server on this port, so the first one gets it.


class Difference(NamedTuple):
    """A request, and a pair of responses that shows the difference."""

    kind: Kind
    request: Request
    old: ProxyAnswer
    new: ProxyAnswer
    header_names: tuple[str, ...] = ()


type AskBoth = Callable[[Request], tuple[ProxyAnswer, ProxyAnswer]]


class Judge:
    """Compares the responses of two proxies. `ask_both` returns the old and the new proxy's response."""

    def __init__(self, ask_both: AskBoth, trial: Trial) -> None:
        self.reached: set[Request] = set()  # The old proxy served or redirected these, or required a login.
        self.has_reached_new = False  # Whether the new proxy did so for any request.
        self._ask_both, self._trial = ask_both, trial

    def compare(self, request: Request, purpose: Purpose = Purpose.UNKNOWN) -> Difference | None:
        """Return the difference for a request, if any."""
        has_refusing_rule = purpose is Purpose.REFUSED
        old: list[ProxyAnswer] = []
        new: list[ProxyAnswer] = []
        for _ in range(ROUNDS_MAX):
            before, after = self._answers(request)
            old.append(before)
            new.append(after)
            if _has_reached_site(before):
                self.reached.add(request)
            self.has_reached_new |= _has_reached_site(after)
            if before.status == after.status and all(each.status in UNTESTED for each in (*old, *new)):
                return Difference(Kind.UNTESTED, request, before, after)
            if _unexpected(old, new) is None and any(_agree(one, other) for one in old for other in new):
                is_hidden = has_refusing_rule and before.status == after.status == 404 and not after.is_denied
                is_lost = is_hidden and self._is_only_missing_now(request)
                return Difference(Kind.UNPROTECTED, request, before, after) if is_lost else None
        if (answer := _unexpected(old, new)) is None:
            return _response_difference(request, old, new)
        kind = _status_kind(old, answer)
        may_be_directory = kind in (Kind.OPENED, Kind.REFUSAL) and not has_refusing_rule
        if purpose is Purpose.STRAY and _has_lost_nothing(request, old[0], answer):
            kind = Kind.STRAY
        elif kind is Kind.BROKEN and self._is_fallback_only_for_pages(request, old[0], answer):
            kind = Kind.FALLBACK
        elif may_be_directory and self._is_unlisted_directory(request, old[0], answer):
            kind = Kind.REFUSAL
        elif kind is Kind.REFUSAL and answer.status == 404 and not answer.is_denied:
            kind = Kind.UNPROTECTED if has_refusing_rule or old[0].status in BY_RULE else kind
        return Difference(kind, request, old[0], answer)

    def _answers(self, request: Request) -> tuple[ProxyAnswer, ProxyAnswer]:
        old, new = self._ask_both(request)
        return normalise(old, request, self._trial), normalise(new, request, self._trial)

    def _is_unlisted_directory(self, request: Request, old: ProxyAnswer, new: ProxyAnswer) -> bool:
        """Whether the old 403 means only that an index is missing, and the new response reveals nothing."""
        if old.status != 403 or not request.path.endswith("/"):
            return False
        query = request.target.removeprefix(request.path)  # A rule may depend on it.
        within, _ = self._answers(request._replace(target=request.path + MISSING_NAME + query))
        is_fallback = within.is_served and request.method == "GET" and within.body == new.body
        return within.status != 403 and (new.is_refusal or is_fallback)

    def _is_fallback_only_for_pages(self, request: Request, old: ProxyAnswer, new: ProxyAnswer) -> bool:
        """Whether the new proxy still sends the old response to a browser that opens the URL."""
        if new.status != 404 or request.method != "GET" or request.headers:
            return False
        _, page = self._answers(request._replace(headers=(("accept", "text/html"),)))
        return (page.status, page.body) == (old.status, old.body)

    def _is_only_missing_now(self, request: Request) -> bool:
        """Whether only the old proxy's 404 differs from its 404 for a URL that has no rule."""
        control = Request(request.method, request.host, "/" + MISSING_NAME)
        (old, new), (old_control, new_control) = self._pages(request), self._pages(control)
        return old != old_control and new == new_control

    def _pages(self, request: Request) -> list[tuple[int | Failure, bytes]]:
        """Return each proxy's status and body, without the path that an error page may quote."""
        path = request.path[1:].encode()
        return [(each.status, each.body.replace(path, b"")) for each in self._ask_both(request)]


def _has_reached_site(answer: ProxyAnswer) -> bool:
    return answer.is_served or answer.is_redirect or answer.status == 401


def _has_lost_nothing(request: Request, old: ProxyAnswer, new: ProxyAnswer) -> bool:
    """Whether a name has no site now, and was not redirected to the port on which it has one."""
    has_no_site = new.status == Failure.TLS or (new.status == 404 and new.is_denied)
    own_origins = tuple(f"{scheme}://{request.host}{end}" for scheme in ("http", "https") for end in ":/")
    return has_no_site and not old.location.startswith(own_origins)


def _agree(old: ProxyAnswer, new: ProxyAnswer) -> bool:
    return old.status == new.status and _text(old) == _text(new) and not _changed_headers(old, new)


def _changed_headers(old: ProxyAnswer, new: ProxyAnswer) -> set[str]:
    return set(changed_names(old.headers, new.headers, is_error=not (old.is_served or old.is_redirect)))


def _response_difference(
    request: Request, old: Sequence[ProxyAnswer], new: Sequence[ProxyAnswer]
) -> Difference | None:
    """Compare the responses that have the new proxy's first status."""
    status = new[0].status
    old, new = ([each for each in side if each.status == status] for side in (old, new))
    if not _is_noise([_text(each) for each in old], [_text(each) for each in new]):
        return Difference(Kind.REDIRECT if new[0].is_redirect else Kind.CONTENT, request, old[0], new[0])

    def only_varies(name: str) -> bool:
        before, after = ([dict(each.headers).get(name, "").encode() for each in side] for side in (old, new))
        return all(before + after) and _is_noise(before, after)

    always = set.intersection(*(_changed_headers(one, other) for one in old for other in new))
    names = tuple(name for name in sorted(always) if not only_varies(name))
    return Difference(Kind.HEADER, request, old[0], new[0], names) if names else None


def _unexpected(old: Sequence[ProxyAnswer], new: Sequence[ProxyAnswer]) -> ProxyAnswer | None:
    """Return a new response with a status that the old proxy never returned, preferably a success."""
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
    # A route that the importer has closed returns 503, also for the URLs that exist.
    return Kind.REFUSAL if was_refused and new.is_refusal and new.status != 503 else Kind.STATUS


def _text(answer: ProxyAnswer) -> bytes:
    return answer.location.encode() + answer.body


def _is_noise(old: Sequence[bytes], new: Sequence[bytes]) -> bool:
    """Whether the texts of the two sides differ only by words that vary between requests."""
    if set(old) & set(new):
        return True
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
