"""Puts one upstream's endpoints in their zones, and counts the attempts that each zone gets."""

from collections.abc import Iterable

from lb.model import ZoneMap
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.telemetry.metrics import MetricsWriter


class ZoneTraffic:
    """The counts of `lb_zone_requests_total`, for an instance that is in one of `zones`."""

    def __init__(self, zones: ZoneMap, upstream: str, meters: MetricsWriter) -> None:
        self.zones = zones
        self._upstream = upstream
        self._meters = meters
        self._slots: dict[str, int] = {}

    def publish(self, endpoints: Iterable[LiveEndpoint]) -> None:
        """Move the endpoints' `unpublished_attempts` to the metric."""
        for live in endpoints:
            if live.unpublished_attempts:
                self._meters.view[self._slot(live.zone or "")] += live.unpublished_attempts
                live.unpublished_attempts = 0

    def locate(self, endpoints: Iterable[LiveEndpoint]) -> None:
        """Find the zone of each endpoint whose `zone` is None."""
        for live in endpoints:
            if live.zone is None:
                live.zone = zone = self.zones.zone_of(live.address)
                live.load.is_local = zone == self.zones.own
                self._slot(zone)  # A series that starts at 0 lets Prometheus see its first increase.

    def _slot(self, zone: str) -> int:
        slot = self._slots.get(zone)
        if slot is None:
            locality = "local" if zone == self.zones.own else "remote"
            slot = self._slots[zone] = self._meters.counter(
                "lb_zone_requests_total", upstream=self._upstream, zone=zone, locality=locality
            )
        return slot
