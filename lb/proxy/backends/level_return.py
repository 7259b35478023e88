"""
Probes a level that has been left, so that even a quiet site returns before its next request.

`lb.balance.standby.returning` has the rules. Every `now` and `started` is monotonic time in seconds.
"""

from collections.abc import Sequence
from functools import partial
from math import inf
from time import monotonic

from lb.balance.standby.comparison import shows_service
from lb.balance.standby.returning import RETURN_PROBES_MAX, accepts_again, take_probe_turn
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.level_probe import PageProbe, WatchedUpstream


def probe_for_return(
    upstream: WatchedUpstream, ejected: Sequence[LiveEndpoint], probe: PageProbe, timeout_s: float, now: float
) -> None:
    """Probe those of the `ejected` endpoints that have waited longest, if it is this worker's turn."""
    due = [
        (live, live.ejection.slot)
        for live in ejected
        if live.can_serve and live.ejection is not None and now >= live.ejection.until
    ]
    is_reporter = any(slot == upstream.reporter.slot for _, slot in due)
    if not due or not take_probe_turn(upstream.load.words, now, is_reporter=is_reporter):
        return
    idle = [live for live, _ in due if live.next_probe_at < inf]
    idle.sort(key=lambda each: each.next_probe_at)
    for live in idle[:RETURN_PROBES_MAX]:
        live.next_probe_at = inf
        probe.send(upstream, live, timeout_s, partial(_on_result, upstream, live, probe, now))


def _on_result(
    upstream: WatchedUpstream, live: LiveEndpoint, probe: PageProbe, started: float, result: str
) -> None:
    live.next_probe_at = now = monotonic()
    # The page may always fail, unless it is known to have worked.
    is_up = not probe.has_worked and live.ejection is not None and accepts_again(live.ejection, result)
    if is_up or shows_service(probe, result):
        upstream.outliers.record_success(upstream, live, started, now)
