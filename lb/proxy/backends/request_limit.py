"""
Applies an upstream's `limits.requests_per_backend` to all workers together.

No event tells a worker that another one has freed a place, so a worker with queued requests polls.
Every `now` argument is monotonic time in seconds.
"""

from __future__ import annotations

from typing import Final

from lb.ipc.shared_counts import SharedCount, SharedCounts
from lb.proxy.backends.endpoint import LiveEndpoint

POLL_S: Final = 0.005  # The interval at which a worker with queued requests looks for a free place.
REFRESH_S: Final = 0.000_1  # The minimum interval between two looks, for each saturated endpoint.
# A worker leaves a place for one whose first request has waited this much longer.
OVERTAKE_MAX_MS: Final = 50


class RequestLimit:
    """
    One worker's view of the limit on each endpoint's concurrent requests.

    Attributes:
        limit: The maximum for the whole instance, or 0 for none.
        saturated: The endpoints that were at the limit when this worker last looked.
        is_shared: Whether there are other workers.
    """

    def __init__(self, upstream: str, counts: SharedCounts) -> None:
        self.limit = 0
        self.saturated: set[LiveEndpoint] = set()
        self.is_shared = counts.workers > 1
        self._upstream = upstream
        self._counts = counts
        self._waited_ms = counts.count(f"wait {upstream}")  # See `UpstreamQueue.waited_s`.
        self._reserved = 0  # The places on each endpoint that are left for workers that have waited longer.
        self._refresh_at = 0.0
        self._claimed: LiveEndpoint | None = None  # It has a place for a request that has not started yet.

    def configure(self, limit: int, endpoints: list[LiveEndpoint]) -> None:
        """Apply a new limit to all of the upstream's endpoints, including those that are draining."""
        self.limit, self._reserved, self._claimed = limit, 0, None
        self.saturated.clear()
        for live in endpoints:
            if limit:
                self.update(live)
            elif live.shared_requests is not None:
                live.shared_requests.set(0)
                live.shared_requests = None

    def claim(self, live: LiveEndpoint) -> bool:
        """Take a place for a request that is about to start, or else mark the endpoint as saturated."""
        self.release_unused_claim()
        if self._count_of(live).claim(live.active_requests + 1, self.limit - self._reserved):
            self._claimed = live
            return True
        self.saturated.add(live)
        return False

    def release_unused_claim(self) -> None:
        """Give back the last claimed place if no request has used it."""
        if self._claimed is not None:
            self.update(self._claimed)

    def update(self, live: LiveEndpoint) -> None:
        """Publish an endpoint's number of requests, and find out whether it is saturated."""
        if live is self._claimed:
            self._claimed = None
        count = self._count_of(live)
        count.set(live.active_requests)
        if count.value + count.others() >= self.limit - self._reserved:
            self.saturated.add(live)
        else:
            self.saturated.discard(live)

    def refresh(self, now: float) -> None:
        """Find the places that other workers have freed, unless that was done a moment ago."""
        if now < self._refresh_at:
            return
        self._refresh_at = now + REFRESH_S * len(self.saturated)
        # Without this, a worker would pass each free place to its own queue, and starve the others.
        self._reserved = self._waited_ms.workers_above(self._waited_ms.value + OVERTAKE_MAX_MS)
        for live in tuple(self.saturated):
            self.update(live)

    def set_wait(self, seconds: float) -> None:
        """Publish how long this worker's first queued request has waited for a place."""
        self._waited_ms.set(max(0, int(seconds * 1000)))

    def _count_of(self, live: LiveEndpoint) -> SharedCount:
        count = live.shared_requests
        if count is None:
            name = f"requests {self._upstream} {live.key} {live.address}"
            count = live.shared_requests = self._counts.count(name)
        return count
