"""
One worker's evidence that a level has stopped serving, rather than that some of its pages are broken.

On a quiet site, a few broken URLs cause long runs of failures, and `/` may be one of them. Only pages that
used to work therefore count. A page that fails while others go on working counts for nothing until it has
worked again.
"""

from collections.abc import Collection
from math import inf
from typing import Final, NamedTuple

PAGES_MAX: Final = 256
STRANGERS_MAX: Final = 16  # On a site whose URLs hardly repeat, this many unknown pages are evidence too.
PAGES_NEEDED: Final = 2  # These come in addition to `/`, for which the probes ask.
RECENT_S: Final = 300.0  # For this long, a page that has worked is assumed to work still.
RECENT_SUCCESSES: Final = 50  # After this many of other pages, an anonymous read is too rare to matter.
LOGIN_RECENT_S: Final = 30.0  # The same for all requests with credentials, which no probe can imitate.
NOVELTY_GAIN: Final = 1 / 16  # The weight of a success in the share of pages that are new.
MOSTLY_NEW: Final = 0.5
HOME: Final = "/"

type Page = tuple[bytes, str]  # A host, and a pattern that similar paths share.


class Visit(NamedTuple):
    """A request, as far as it is evidence."""

    page: Page
    has_credentials: bool = False
    is_read: bool = True


class _History:
    """When a page last worked, and whether it has failed since."""

    def __init__(self, number: int, now: float, *, matters_if_rare: bool) -> None:
        self.number = number  # That of its last success, among those of all pages.
        self.matters_if_rare = matters_if_rare
        self.worked_at = now
        self.has_failed_since = False


class PageEvidence:
    """
    The pages that have worked, and the current run of failures, which ends when a request is served.

    Attributes:
        probed: The pages for which a comparison asks besides `/`. The caller sets them.
    """

    def __init__(self) -> None:
        self.probed: set[Page] = set()
        self._pages: dict[Page, _History] = {}  # The one that has worked last is last.
        self._successes = 0
        self._novelty = 0.0
        self._login_worked_at = -inf
        self._run_began_at = -inf
        self._run_length = 0
        self._run_has_login = False
        self._failed: set[Page] = set()  # The pages of the run that had worked until then.
        self._strangers: set[Page] = set()

    def record_success(self, visit: Visit, now: float) -> float:
        """Note that a page works, and return the seconds since it last did, which may be infinite."""
        earlier = self._pages.pop(visit.page, None)
        self._successes += 1
        self._novelty += NOVELTY_GAIN * ((1.0 if earlier is None else 0.0) - self._novelty)
        matters = (
            visit.has_credentials or not visit.is_read or (earlier is not None and earlier.matters_if_rare)
        )
        self._pages[visit.page] = _History(self._successes, now, matters_if_rare=matters)
        if len(self._pages) > PAGES_MAX:
            del self._pages[next(iter(self._pages))]
        if visit.has_credentials:
            self._login_worked_at = now
        return inf if earlier is None else now - earlier.worked_at

    def record_failure(self, visit: Visit, served_at: float, now: float) -> bool:
        """
        Count a failed request, and return whether its page had worked until now.

        `served_at` is when the latest request started that the level has served for any worker. A slow
        request from before the failures proves nothing, so it does not end the run.
        """
        if served_at > self._run_began_at:
            self._start_run(now)
        self._run_length += 1
        self._run_has_login = self._run_has_login or visit.has_credentials
        if visit.page not in self._pages and len(self._strangers) < STRANGERS_MAX:
            self._strangers.add(visit.page)
        has_worked = self.take_working(visit.page)
        if has_worked and len(self._failed) < PAGES_MAX:
            self._failed.add(visit.page)
        return has_worked

    def take_working(self, page: Page) -> bool:
        """Return whether a page has not failed since it worked. It counts as failed until it works again."""
        history = self._pages.get(page)
        if history is None or history.has_failed_since:
            return False
        history.has_failed_since = True
        return True

    def has_worked(self, page: Page) -> bool:
        """Whether a page is known to have worked at some time."""
        return page in self._pages

    def failed_pages(self) -> set[Page]:
        """Return the pages that have stopped working in the current run."""
        return set(self._failed)

    def end_run(self, *, forgives: bool) -> None:
        """End the run of failures. With `forgives`, they were the level's fault, and not the pages'."""
        self._start_run(-inf)
        for history in self._pages.values() if forgives else ():
            history.has_failed_since = False

    def _start_run(self, now: float) -> None:
        self._run_began_at, self._run_length, self._run_has_login = now, 0, False
        self._failed.clear()
        self._strangers.clear()

    def shows_failure(self, errors: int, served_at: float, now: float) -> bool:
        """Whether the current run of failures points to the level. `errors` is `outlier.errors`."""
        if served_at > self._run_began_at or not (self._run_has_login or self._lacks_logins(now)):
            return False
        if self._novelty > MOSTLY_NEW and len(self._strangers) == STRANGERS_MAX:
            return True
        return self._is_enough(self._failed, self._run_length >= errors, now)

    def shows_silence(self, unanswered: Collection[Visit], errors: int, now: float) -> bool:
        """Whether it points to the level that these requests have no answer."""
        if not (any(each.has_credentials for each in unanswered) or self._lacks_logins(now)):
            return False
        if self._novelty > MOSTLY_NEW and len({each.page for each in unanswered}) >= STRANGERS_MAX:
            return True
        known = {each.page for each in unanswered if each.page in self._pages}
        return self._is_enough(known, len(unanswered) >= errors, now)

    def _lacks_logins(self, now: float) -> bool:
        return now >= self._login_worked_at + LOGIN_RECENT_S

    def _is_enough(self, pages: set[Page], is_long_run: bool, now: float) -> bool:
        if len({pattern for _, pattern in pages if pattern != HOME}) >= PAGES_NEEDED:
            return True
        # Clients may ask for a single page. Any other must then have been tried, or be left to the probes.
        homes = {(host, HOME) for host, _ in pages}
        return is_long_run and not self._has_working_page(pages | homes | self.probed, now)

    def _has_working_page(self, excluded: set[Page], now: float) -> bool:
        for page, history in reversed(self._pages.items()):
            if now >= history.worked_at + RECENT_S:
                break
            matters = history.matters_if_rare or self._successes - history.number < RECENT_SUCCESSES
            if matters and not history.has_failed_since and page not in excluded:
                return True
        return False
