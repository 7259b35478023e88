"""Find the causes of slow requests that counters reveal: an instance, a full queue or an overload."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from lb.admin.stats.backend_comparison import Level, find_slow
from lb.admin.stats.failure_summary import CLIENT_LEFT
from lb.admin.stats.figures import REQUEST, Figures, failures_by_tier
from lb.support.duration import format_seconds
from lb.telemetry.metrics import Histogram


def slow_instances(members: Mapping[str, Figures]) -> Iterator[str]:
    """Describe each slow instance. Upstreams are compared separately, because traffic mixes differ."""
    upstreams: defaultdict[str, dict[str, Histogram]] = defaultdict(dict)
    for name, figures in members.items():
        # The durations name the first tier, even if a slower standby has served the requests.
        failed_over = figures.recent.sum_by("lb_failovers_total", "upstream")
        for (upstream,), durations in figures.recent.histograms_by(REQUEST, "upstream").items():
            if (upstream,) not in failed_over:
                upstreams[upstream][name] = durations
    worst: dict[str, tuple[float, float, str]] = {}
    for upstream, instances in upstreams.items():
        for name, (level, p50, usual) in find_slow(instances):
            if level >= Level.DEGRADED:
                worst[name] = max(worst.get(name, (0.0, 0.0, "")), (p50, usual, upstream))
    for name, (p50, usual, upstream) in sorted(worst.items()):
        yield (
            f"instance {name} is slow: its median request{upstream and f' to upstream {upstream}'} takes "
            f"{format_seconds(p50)}, compared with {format_seconds(usual)} on other instances; "
            f"check its network and CPU, and run `lb backend list --instance {name}`"
        )


def automatic_limits(figures: Figures) -> dict[str, str]:
    """Describe what is held and what is served, for each upstream that has an automatic limit."""
    limits = figures.totals.sum_by("lb_automatic_limit", "upstream")
    if not limits:
        return {}
    held = figures.totals.sum_by("lb_queue_length", "upstream")
    # Unlike the clients' requests, the backends' responses are counted in the tier that has the limit.
    successes, failures = defaultdict[str, float](float), defaultdict[str, float](float)
    for (upstream, code), rate in figures.rates("lb_backend_requests_total", "upstream", "code").items():
        if not code.startswith("5"):
            successes[upstream] += rate
    for (upstream, _, _, code, outcome), rate in failures_by_tier(figures.rates).items():
        failures[upstream] += rate
        if _had_good_response(code, outcome):
            successes[upstream] -= rate
    texts = {}
    for key in sorted(limits):
        served, failed = max(0.0, successes[key[0]]), failures[key[0]]
        texts[key[0]] = (
            f"in the last {figures.window_s:.0f} s, {served:,.1f} requests per second were served and "
            f"{failed:,.1f} failed. Requests that now wait for the automatic limit: {held.get(key, 0):,.0f}"
        )
    return texts


def _had_good_response(code: str, outcome: str) -> bool:
    """Return whether a failed request had a status below 500 from its backend, but late or without a body."""
    return outcome == "ok" if code == CLIENT_LEFT else not code.startswith("5")


def full_queues(figures: Figures) -> dict[str, str]:
    """Describe each upstream whose requests wait in its queue, or were rejected by it."""
    waiting = figures.totals.sum_by("lb_queue_length", "upstream")
    rejected = figures.recent.sum_by("lb_queue_rejections_total", "upstream")
    expired = defaultdict[tuple[str, ...], float](float)
    for (upstream, *_, outcome), count in failures_by_tier(figures.recent.sum_by).items():
        if outcome == "queue_timeout":
            expired[upstream,] += count
    texts = {name: f"upstream {name}: {text}" for name, text in automatic_limits(figures).items()}
    for key in sorted({*waiting, *rejected, *expired}):
        if key[0] in texts:
            continue
        counts = {"waiting": waiting, "recently rejected": rejected, "recently timed out": expired}
        details = ", ".join(f"{each[key]:.0f} {what}" for what, each in counts.items() if key in each)
        problem = "its queue is full" if key in rejected else "requests wait in its queue"
        texts[key[0]] = (
            f"upstream {key[0]}: {problem} ({details}), because its backends are unavailable, too slow "
            "or at limits.requests_per_backend; restore or add backends, and raise that setting only if they "
            "are not busy"
        )
    return texts
