"""Remembers which requests to an upstream have succeeded, in a fixed amount of memory. It does no I/O."""

from collections import OrderedDict
from math import inf
from typing import Final, NamedTuple

from lb.ipc.worker_reports import RequestSample

# Each request has three keys. Assets have their own table, so that they cannot evict the pages.
PAGE_KEYS_MAX: Final = 512
AUXILIARY_KEYS_MAX: Final = 128
CLIENTS_MAX: Final = 128
# The usual response time starts as the mean of the first responses, and then adapts over `ADAPTATION_S`.
FIRST_RESPONSES: Final = 10
ADAPTATION_S: Final = 900.0


class Successes:
    """
    The successes of a URL, a page or a group of pages.

    Attributes:
        last_at: The time of the last one.
        page_at: The time of the last one that was a page, rather than a redirect or an asset.
        usual_s: Their usual duration.
    """

    __slots__ = ("_client", "_count", "_other_at", "_other_client", "last_at", "page_at", "usual_s")

    def __init__(self, client: int, now: float) -> None:
        self.last_at = now
        self.page_at = -inf
        self.usual_s = 0.0
        self._count = 0
        self._client = client
        self._other_client = client
        self._other_at = -inf

    def add(self, sample: RequestSample, now: float) -> None:
        """Record a success at the monotonic time `now`."""
        self._count += 1
        weight = 1 / self._count
        if self._count > FIRST_RESPONSES:
            weight = min(1 / FIRST_RESPONSES, (now - self.last_at) / ADAPTATION_S)
        self.usual_s += weight * (sample["seconds"] - self.usual_s)
        if sample["client"] != self._client:
            self._other_client, self._other_at = self._client, self.last_at
        self._client, self.last_at = sample["client"], now
        if not sample["is_auxiliary"]:
            self.page_at = now

    def only_client_since(self, client: int) -> float:
        """Return when another client last succeeded, or infinity if `client` is not one of the last two."""
        if client == self._client:
            return self._other_at
        return self.last_at if client == self._other_client else inf


class PageHistory:
    """The `Successes` for the most recently used keys of `RequestSample`."""

    def __init__(self) -> None:
        self._pages: OrderedDict[int, Successes] = OrderedDict()
        self._auxiliary: OrderedDict[int, Successes] = OrderedDict()

    def add(self, sample: RequestSample, now: float) -> None:
        """Record a success at the monotonic time `now`."""
        table, limit = self._pages, PAGE_KEYS_MAX
        if sample["is_auxiliary"]:
            table, limit = self._auxiliary, AUXILIARY_KEYS_MAX
        for key in (sample["url"], sample["page"], sample["group"]):
            successes = self.get(key) or table.setdefault(key, Successes(sample["client"], now))
            successes.add(sample, now)
        while len(table) > limit:
            table.popitem(last=False)

    def get(self, key: int) -> Successes | None:
        """Return the successes for a key, and mark it as recently used."""
        for table in (self._pages, self._auxiliary):
            if key in table:
                table.move_to_end(key)
                return table[key]
        return None


class _Visit(NamedTuple):
    """A client's latest working page, its time, and when a different page last worked for that client."""

    page: int
    at: float
    other_page_at: float


class ServedClients:
    """The latest clients for which a page has worked. Each has one entry, so it cannot evict the others."""

    def __init__(self) -> None:
        self._visits: OrderedDict[int, _Visit] = OrderedDict()

    def add(self, client: int, page: int, now: float) -> None:
        """Record a success at the monotonic time `now`."""
        last = self._visits.pop(client, _Visit(page, -inf, -inf))
        self._visits[client] = _Visit(page, now, last.other_page_at if page == last.page else last.at)
        if len(self._visits) > CLIENTS_MAX:
            self._visits.popitem(last=False)

    def times(self) -> list[float]:
        """Return the time of each client's last success, in ascending order."""
        return [each.at for each in self._visits.values()]

    def has_others(self, client: int, since: float) -> bool:
        """Return whether others than `client` were served, apart from one monitor that polls one page."""
        others = [each for key, each in self._visits.items() if key != client and each.at > since]
        return len(others) > 1 or any(each.other_page_at > since for each in others)
