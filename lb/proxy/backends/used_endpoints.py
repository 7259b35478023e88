"""Tracks the endpoints that have attempts or connections in this worker, so that a tick can skip the rest."""

from lb.proxy.backends.endpoint import LiveEndpoint
from lb.telemetry.metrics import MetricsWriter


class UsedEndpoints:
    """
    The endpoints of one upstream whose gauges may be other than zero.

    Only an attempt can cause a connection. So an endpoint is added when an attempt starts, and stays
    until a tick has published that it has neither attempts nor connections.
    """

    def __init__(self, upstream: str, meters: MetricsWriter) -> None:
        self.endpoints: list[LiveEndpoint] = []
        self._upstream = upstream
        self._meters = meters

    def add(self, live: LiveEndpoint) -> None:
        """Add an endpoint unless it is listed, and allocate its metric series if it has none."""
        if not live.is_listed_as_used:
            live.is_listed_as_used = True
            live.init_metrics(self._upstream, self._meters)
            self.endpoints.append(live)

    def publish_gauges(self, departed: list[LiveEndpoint]) -> None:
        """
        Update the gauges, and then drop the unused endpoints.

        Those that have `departed` from the upstream are dropped too, because their series may be reassigned.
        """
        for live in departed:
            live.is_listed_as_used = False
        totals: dict[int, int] = {}  # The endpoints of one backend share their series.
        remaining: list[LiveEndpoint] = []
        for live in self.endpoints:
            if live.is_listed_as_used and live.is_in_use():
                live.add_gauges(totals)
                remaining.append(live)
            else:
                live.is_listed_as_used = False
                for slot in live.gauges:
                    totals.setdefault(slot, 0)
        self.endpoints = remaining
        view = self._meters.view
        for slot, total in totals.items():
            view[slot] = total
