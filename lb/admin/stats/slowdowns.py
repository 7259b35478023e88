"""Find the causes of slow requests that counters reveal: an instance, a full queue or an overload."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from lb.admin.stats.backend_comparison import Level, find_slow
from lb.admin.stats.figures import REQUEST, Figures
from lb.support.duration import format_seconds
from lb.telemetry.metrics import Histogram


def slow_instances(members: Mapping[str, Figures]) -> Iterator[str]:
    """Describe each slow instance. Upstreams are compared separately, because traffic mixes differ."""
    upstreams: defaultdict[str, dict[str, Histogram]] = defaultdict(dict)
    for name, figures in members.items():
        for (upstream,), durations in figures.recent.histograms_by(REQUEST, "upstream").items():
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
    requests, failures = (
        figures.rates(each, "upstream") for each in ("lb_requests_total", "lb_failures_total")
    )
    texts = {}
    for key, limit in sorted(limits.items()):
        failed = failures.get(key, 0.0)
        served = max(0.0, requests.get(key, 0.0) - failed)
        texts[key[0]] = (
            f"the automatic limit admits {limit:,.0f} requests at a time and holds {held.get(key, 0):,.0f}; "
            f"per second, {served:,.1f} are served and {failed:,.1f} fail"
        )
    return texts


def full_queues(figures: Figures) -> dict[str, str]:
    """Describe each upstream whose requests wait in its queue, or were rejected by it."""
    waiting = figures.totals.sum_by("lb_queue_length", "upstream")
    rejected = figures.recent.sum_by("lb_queue_rejections_total", "upstream")
    outcomes = figures.recent.sum_by("lb_failures_total", "upstream", "outcome")
    expired = {key[:1]: count for key, count in outcomes.items() if key[1] == "queue_timeout"}
    texts = {name: f"upstream {name}: {text}" for name, text in automatic_limits(figures).items()}
    for key in sorted({*waiting, *rejected, *expired}):
        if key[0] in texts:
            continue
        counts = {"waiting": waiting, "recently rejected": rejected, "recently timed out": expired}
        details = ", ".join(f"{each[key]:.0f} {what}" for what, each in counts.items() if key in each)
        problem = "its queue is full" if key in rejected else "requests wait in its queue"
        texts[key[0]] = (
            f"upstream {key[0]}: {problem} ({details}), because its backends are unavailable or at "
            "their concurrency limit; restore or add backends, and raise the limit only if they are not busy"
        )
    return texts
