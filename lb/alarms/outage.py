"""
Decides from samples of its requests whether an upstream is down. This module does no I/O.

A failure is evidence if the same kind of request used to succeed, and stays evidence until such a request
succeeds again, or more pages work than fail. Enough evidence over enough time is an outage.
docs/reference/alarms.md describes the rules for operators. All times are monotonic seconds.
"""

from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final, Literal

from lb.alarms.page_history import PageHistory, ServedClients, Successes
from lb.ipc.worker_reports import RequestResult, RequestSample, UpstreamSamples
from lb.support.fast_dataclass import dataclass

DOWN_AFTER_S: Final = 30.0  # Longer than the restart of an application.
FAILURES_MIN: Final = 5
OTHERS_FAILURES_MIN: Final = 2  # Of these, the failures that are not those of the most affected client.
ONLY_CLIENT_S: Final = 300.0  # One client's failures suffice if no other has used the site for this long.
MANY_CLIENTS: Final = 3  # Against the failures of this many, each served client counts as one working page.
EVIDENCE_S: Final = 600.0  # An older failure is forgotten.
SUSPICION_S: Final = 60.0  # How long a failure, or a restart during an outage, leaves the state open.
RECOVERY_S: Final = 10.0  # An outage ends if no new evidence follows a success for this long.
SILENCE_S: Final = 3_600.0  # An outage also ends after this time without failures.
STALE_S: Final = 30.0  # This shorter time suffices if pages have since worked on another member.
EVIDENCE_MAX: Final = 64
CLIENT_EVIDENCE_MAX: Final = 32
WORKING_PAGES_MAX: Final = 2 * EVIDENCE_MAX
SUCCESSES_PER_FAILURE: Final = 4  # More of `_unseen_successes` than this refute all evidence.
# These failures precede the request, so no client can cause them, and they need no history.
CONNECT_FAILURES: Final = ("refused", "unreachable")
PAGE_FAILURES: Final = ("error", "timeout", "broken")  # A backend has received the request.

# The health checks of an upstream's best backend. They are "failing" if it has no backend in service, and
# "undecided" if the last check has failed, but not yet enough of them.
Checks = Literal["passing", "none", "undecided", "failing"]


@dataclass(slots=True)
class _Evidence:
    """
    The failures of one request, from the start of the first to the end of the last.

    Attributes:
        successes: The earlier successes of such requests, or None if the failures need no history.
    """

    sample: RequestSample
    successes: Successes | None
    first_at: float
    last_at: float
    count: int

    @property
    def page_at(self) -> float:
        """When such a request last returned a page, or minus infinity."""
        return self.successes.page_at if self.successes else -inf


class OutageDetector:
    """
    The evidence about one upstream.

    Attributes:
        down_since: The start of the outage, or None if the upstream is not down.
        cause: The most common of the latest failures, if there were any.
        responded_at: When a backend last returned any status.
        worked_at: When a request for a page last succeeded.
        failed_at: When a failure last counted as evidence.
        needs_page: Pages have failed in this outage without the health checks, so only a page can end it.
    """

    def __init__(self, history: PageHistory) -> None:
        self.down_since: float | None = None
        self.cause: RequestResult | None = None
        self.responded_at = -inf
        self.worked_at = -inf
        self.failed_at = -inf
        self.needs_page = False
        self._has_failed_checks = False
        self._has_begun_recovery = False  # A failed request has succeeded during the current outage.
        self._history = history
        self._evidence: dict[tuple[int, ...], _Evidence] = {}
        self._working_pages: OrderedDict[int, float] = OrderedDict()  # With the time of the last success.
        self._working_assets: OrderedDict[int, float] = OrderedDict()
        self._served = ServedClients()
        self._ends_at = inf
        self._lacks_history = False  # The current outage began before any page was seen to work.

    def resume_outage(self, now: float) -> None:
        """Continue an outage that another controller has announced, although this one has no history."""
        if self.down_since is None and self.worked_at == -inf:
            self._lacks_history = True
            self.down_since = now
            self.failed_at = now
            self._ends_at = now + SUSPICION_S

    def end_if_stale(self, worked_at: float, now: float) -> None:
        """End the outage if a page has worked on another member, at `worked_at`, and none fails here."""
        is_stale = worked_at > self.failed_at and now - self.failed_at >= STALE_S
        is_hearsay = self.worked_at == -inf and not self._evidence and now - worked_at < STALE_S
        if self.down_since is not None and (is_stale or is_hearsay):
            self.forget_outage()

    def note_checks(self, checks: Checks, now: float) -> None:
        """Follow the health checks during an outage. Call this after `update`, with the same `now`."""
        if checks == "failing":
            self._has_failed_checks = True
        elif checks == "undecided" or self.needs_page:
            return
        elif self._has_failed_checks:  # A site may get no requests after its repair.
            self._has_failed_checks = False
            self._ends_at = min(self._ends_at, self.failed_at + RECOVERY_S)
        else:
            self.needs_page = any(
                each.last_at == now and each.page_at > -inf and each.sample["result"] in PAGE_FAILURES
                for each in self._evidence.values()
            )

    def is_suspected(self, now: float) -> bool:
        """Return whether the latest requests look like the start of an outage."""
        return bool(self._evidence) and self.failed_at > max(self.worked_at, now - SUSPICION_S)

    @property
    def failing_s(self) -> float:
        """The time from the first to the last failure since a page has worked."""
        starts = [each.first_at for each in self._evidence.values() if each.first_at > self.worked_at]
        return self.failed_at - min(starts) if starts else 0.0

    def update(self, rows: Sequence[UpstreamSamples], now: float) -> None:
        """Add the workers' samples of the period that ends `now`, to this object and to the history."""
        failures = [each for row in rows for each in row["failures"]]
        for each in failures:
            self._add_failure(each, now)
        for row in rows:
            self._add_responses(row, now)
        if not self._evidence and self.down_since is None:
            return
        has_recovered = self._drop_refuted(now)
        self._has_begun_recovery |= has_recovered and self.down_since is not None
        self._drop_outnumbered(rows, now)
        latest = [each.sample for each in self._evidence.values() if each.last_at == now]
        if self._lacks_history and len(self._working_pages) <= 1 and not has_recovered:
            # Any failure continues the outage. One page, such as the login form, may have worked throughout.
            latest = latest or [each for each in failures if each["page"] not in self._working_pages]
        if latest:
            [(self.cause, _)] = Counter(each["result"] for each in latest).most_common(1)
            self.failed_at = now
            self._ends_at = now + SILENCE_S
            if self.down_since is None and self._is_conclusive(now):
                self.down_since = min(each.first_at for each in self._evidence.values())
                self._lacks_history = not self._working_pages
        elif has_recovered or (self.worked_at == now and not self._evidence):
            self._ends_at = min(self._ends_at, now + RECOVERY_S)
        if self.down_since is not None and now >= self._ends_at:
            self.forget_outage()

    def forget_outage(self) -> None:
        """End any outage, and drop its evidence."""
        self.down_since = None
        self.needs_page = self._has_failed_checks = False
        self._lacks_history = self._has_begun_recovery = False
        self._evidence = {}

    def _add_failure(self, sample: RequestSample, now: float) -> None:
        if sample["result"] == "error":
            self.responded_at = now
        key, successes, counts_repeats = self._precedent(sample)
        if successes is None:
            if sample["result"] not in CONNECT_FAILURES:
                return
        elif sample["result"] == "timeout" and sample["seconds"] < successes.usual_s:
            return  # The client is too impatient for this page.
        # Few requests end while the backends hang, so a long wait counts twice.
        count = 2 if sample["seconds"] >= DOWN_AFTER_S else 1
        if known := self._evidence.get(key):
            if counts_repeats:
                known.sample, known.last_at = sample, now
                known.count += count
        else:
            self._evict_if_full(sample["client"])
            self._evidence[key] = _Evidence(sample, successes, now - sample["seconds"], now, count)

    def _precedent(self, sample: RequestSample) -> tuple[tuple[int, ...], Successes | None, bool]:
        """
        Return the key of a failure's evidence, the most similar successes, and whether repeats count.

        A URL or page that has never worked may always have been broken, so it counts only once.
        """
        if sample["result"] in CONNECT_FAILURES:
            return (), None, True
        if successes := self._history.get(sample["url"]):
            return (sample["url"], sample["client"]), successes, True
        if successes := self._history.get(sample["page"]):
            return (sample["url"],), successes, False
        return (sample["page"],), self._history.get(sample["group"]), False

    def _evict_if_full(self, client: int) -> None:
        """Evict the newest evidence if a limit is reached, because the oldest marks the outage's start."""
        own = [key for key, each in self._evidence.items() if each.sample["client"] == client]
        if len(own) >= CLIENT_EVIDENCE_MAX:
            del self._evidence[own[-1]]
        elif len(self._evidence) >= EVIDENCE_MAX:
            self._evidence.popitem()

    def _add_responses(self, row: UpstreamSamples, now: float) -> None:
        if row["late"]:
            self.responded_at = now
        for each in row["responses"]:
            self._add_response(each, now)

    def _add_response(self, sample: RequestSample, now: float) -> None:
        self.responded_at = now
        if sample["result"] == "rejected":
            return
        self._history.add(sample, now)
        working = self._working_assets if sample["is_auxiliary"] else self._working_pages
        working[sample["page"]] = now
        working.move_to_end(sample["page"])
        if len(working) > WORKING_PAGES_MAX:
            working.popitem(last=False)
        if not sample["is_auxiliary"]:
            self.worked_at = now
            self._served.add(sample["client"], sample["page"], now)

    def _drop_refuted(self, now: float) -> bool:
        """Drop the evidence that is old or refuted by a success. Return whether that shows a recovery."""
        standing = {}
        has_recovered = False
        for key, each in self._evidence.items():
            awaits_page = self.needs_page and each.page_at > -inf
            succeeded_at = each.successes.last_at if each.successes else self.responded_at
            if each.sample["result"] == "queue":  # Any page could have been the one that had to wait.
                succeeded_at = max(succeeded_at, self.worked_at)
            if each.first_at > (each.page_at if awaits_page else succeeded_at):
                standing[key] = each
            elif awaits_page or not self.needs_page:
                has_recovered = True
        lifetime_s = EVIDENCE_S if self.down_since is None else SILENCE_S
        self._evidence = {key: each for key, each in standing.items() if now - each.last_at < lifetime_s}
        return has_recovered

    def _is_undisputed(self, now: float) -> bool:
        """
        Return whether an outage goes on, with nothing against it but other pages of one or two clients.

        A client can request a page that never failed, such as the login form, under any number of URLs.
        """
        if self.down_since is None or self._has_begun_recovery or now - self.failed_at >= SUSPICION_S:
            return False
        return sum(at > self.down_since for at in self._served.times()) < MANY_CLIENTS

    def _drop_outnumbered(self, rows: Sequence[UpstreamSamples], now: float) -> None:
        """Keep the longest recent stretch of evidence during which at least half of the pages have failed."""
        if self._is_undisputed(now):
            return
        if _unseen_successes(rows) > SUCCESSES_PER_FAILURE * max(
            1, sum(row["failure_count"] for row in rows)
        ):
            self._evidence = {}
        page_times = list(self._working_pages.values())
        asset_times = list(self._working_assets.values())
        client_times = self._served.times()
        failing_clients: set[int] = set()
        failing_pages: set[int] = set()
        failing_assets: set[int] = set()
        start = inf
        for each in sorted(self._evidence.values(), key=lambda each: -each.first_at):
            (failing_assets if each.sample["is_auxiliary"] else failing_pages).add(each.sample["page"])
            pages = len(page_times) - bisect_left(page_times, each.first_at)
            assets = len(asset_times) - bisect_left(asset_times, each.first_at)
            clients = len(client_times) - bisect_left(client_times, each.first_at)
            failing_clients.add(each.sample["client"])
            # A client can invent any number of failing or working pages, so the clients count too.
            if len(failing_clients) < min(pages, clients):
                continue
            if len(failing_clients) >= MANY_CLIENTS and len(failing_pages) > 1:
                pages = min(pages, clients)
            # Assets matter only to an upstream that serves nothing else.
            if len(failing_pages) >= pages and (failing_pages or len(failing_assets) >= assets):
                start = each.first_at
        self._evidence = {key: each for key, each in self._evidence.items() if each.first_at >= start}

    def _is_conclusive(self, now: float) -> bool:
        by_client = Counter[int]()
        for each in self._evidence.values():
            by_client[each.sample["client"]] += each.count
        is_widespread = by_client.total() - max(by_client.values()) >= OTHERS_FAILURES_MIN
        credible = [
            each
            for each in self._evidence.values()
            if is_widespread
            or each.successes is None
            or self._is_only_client(each.sample["client"], each.successes, now - ONLY_CLIENT_S)
        ]
        # One stray failure must not make a later restart look long.
        is_lasting = sum(each.count for each in credible if now - each.first_at >= DOWN_AFTER_S) > 1
        return is_lasting and sum(each.count for each in credible) >= FAILURES_MIN

    def _is_only_client(self, client: int, successes: Successes, since: float) -> bool:
        return successes.only_client_since(client) <= since and not self._served.has_others(client, since)


def weighted_samples(rows: Iterable[UpstreamSamples]) -> Iterator[tuple[RequestSample, float]]:
    """Yield each sample with the number of requests that it represents."""
    for row in rows:
        for each in row["responses"]:
            yield each, row["response_count"] / len(row["responses"])
        for each in row["failures"]:
            yield each, row["failure_count"] / len(row["failures"])


def is_working_page(sample: RequestSample) -> bool:
    """Return whether a request shows that the application works."""
    return sample["result"] == "ok" and not sample["is_auxiliary"]


def _unseen_successes(rows: Sequence[UpstreamSamples]) -> float:
    """
    Estimate the successful requests for pages that are missing from the samples (Good-Turing estimate).

    The samples of a busy site have most of its failures, but few of its successes.
    """
    weights = [(each["page"], weight) for each, weight in weighted_samples(rows) if is_working_page(each)]
    occurrences = Counter(page for page, _ in weights)
    return sum(weight - 1 for page, weight in weights if occurrences[page] == 1)
