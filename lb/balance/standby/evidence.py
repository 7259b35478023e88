"""
One worker's evidence that a level has stopped serving, rather than that some of its pages are broken.

On a quiet site, a few broken URLs cause long runs of failures, and `/` may be one of them. Only pages that
used to work therefore count. A page that fails while others go on working counts for nothing until it has
worked again.
"""

from collections.abc import Collection
from math import inf
from typing import Final

PAGES_MAX: Final = 256
STRANGERS_MAX: Final = 16  # The failed pages of a run that have never worked.
PAGES_NEEDED: Final = 2  # These come in addition to `/`, for which the probes ask.
RECENT_S: Final = 300.0  # For this long, a page that has worked is assumed to work still.
HOME: Final = "/"

type Page = tuple[bytes, str]  # A host, and a pattern that similar paths share.


class _History:
    """The successes of one page."""

    def __init__(self) -> None:
        self.successes = 0
        self.worked_at = 0.0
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
        self._run_began_at = -inf
        self._run_length = 0
        self._failed: set[Page] = set()  # The pages of the run that had worked until then.
        self._strangers: set[Page] = set()

    def record_success(self, page: Page, now: float) -> int:
        """Note that a page works, and return how often that has been recorded."""
        history = self._pages.pop(page, None) or _History()
        history.successes += 1
        history.worked_at, history.has_failed_since = now, False
        self._pages[page] = history
        if len(self._pages) > PAGES_MAX:
            del self._pages[next(iter(self._pages))]
        return history.successes

    def record_failure(self, page: Page, served_at: float, now: float) -> bool:
        """
        Count a failed request, and return whether its page had worked until now.

        `served_at` is when the latest request started that the level has served for any worker. A slow
        request from before the failures proves nothing, so it does not end the run.
        """
        if served_at > self._run_began_at:
            self._start_run(now)
        self._run_length += 1
        history = self._pages.get(page)
        if history is None:
            if len(self._strangers) < STRANGERS_MAX:
                self._strangers.add(page)
            return False
        if history.has_failed_since:
            return False
        history.has_failed_since = True
        if len(self._failed) < PAGES_MAX:
            self._failed.add(page)
        return True

    def forgive(self) -> None:
        """Forget all failures, because they were the level's fault and not that of the pages."""
        for history in self._pages.values():
            history.has_failed_since = False
        self._start_run(-inf)

    def _start_run(self, now: float) -> None:
        self._run_began_at, self._run_length = now, 0
        self._failed.clear()
        self._strangers.clear()

    def shows_failure(self, errors: int, served_at: float, now: float) -> bool:
        """Whether the current run of failures points to the level. `errors` is `outlier.errors`."""
        if served_at > self._run_began_at:
            return False
        # If a site has more pages than the table holds, most of its ordinary requests are for unknown ones.
        if len(self._pages) == PAGES_MAX and len(self._strangers) >= min(errors, STRANGERS_MAX):
            return True
        return self._is_enough(self._failed, self._run_length >= errors, now)

    def shows_silence(self, unanswered: Collection[Page], errors: int, now: float) -> bool:
        """Whether it points to the level that the requests for these pages have no answer."""
        known = {page for page in unanswered if page in self._pages}
        return self._is_enough(known, len(unanswered) >= errors, now)

    def _is_enough(self, pages: set[Page], is_long_run: bool, now: float) -> bool:
        if len({pattern for _, pattern in pages if pattern != HOME}) >= PAGES_NEEDED:
            return True
        # Clients may ask for a single page. Any other must then have been tried, or be left to the probes.
        homes = {(host, HOME) for host, _ in pages}
        return is_long_run and not self._has_working_page(pages | homes | self.probed, now)

    def _has_working_page(self, excluded: set[Page], now: float) -> bool:
        for page, history in reversed(self._pages.items()):
            if not history.has_failed_since and page not in excluded:
                return now < history.worked_at + RECENT_S
        return False
