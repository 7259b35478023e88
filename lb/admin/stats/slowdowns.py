"""Find the causes of slow requests that counters reveal: a backend, an instance or a full queue."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import Final

from lb.admin.stats.figures import BACKEND, REQUEST, Figures
from lb.registry.values import UpstreamEntry
from lb.telemetry.metrics import Histogram

RESPONSES_MIN: Final = 5  # Minimum number of responses for comparing latency.
# A backend or instance is slow if most of its responses take much longer than its peers' median.
# Using the lower quartile keeps a few expensive requests from making it look slow.
SLOW_QUANTILE: Final = 0.25
SLOW_FACTOR: Final = 3  # Latency is bucketed, so a factor of 2 could be noise.
SLOWER_S: Final = 0.05  # Smaller differences are ignored.
# If most peers are slow too, a median of this many seconds is compared with the fastest peer's.
VERY_SLOW_S: Final = 1.0
VERY_SLOW_FACTOR: Final = 5
NO_UPSTREAMS: Final[Mapping[str, UpstreamEntry]] = {}


def slow_backends(
    figures: Figures, entries: Mapping[str, UpstreamEntry] = NO_UPSTREAMS
) -> Iterator[tuple[tuple[str, str], str]]:
    """
    Yield backends that are slow relative to their upstream, whose work may just be slow.

    A backend that serves one host name according to `entries` is compared only with those of that name.
    """
    groups: defaultdict[tuple[str, str], dict[str, Histogram]] = defaultdict(dict)
    for (upstream, key), durations in figures.recent.histograms_by(BACKEND, "upstream", "backend").items():
        backend = entries[upstream].backends.get(key) if upstream in entries else None
        groups[upstream, backend.host if backend else ""][key] = durations
    for (upstream, _), backends in groups.items():
        for key, p50, usual in _much_slower(backends):
            own = format_seconds(p50)
            others = format_seconds(usual)
            yield (upstream, key), f"its median response time is {own}, compared with {others} for others"


def slow_instances(members: Mapping[str, Figures]) -> Iterator[str]:
    """Describe each slow instance. Upstreams are compared separately, because traffic mixes differ."""
    upstreams: defaultdict[str, dict[str, Histogram]] = defaultdict(dict)
    for name, figures in members.items():
        for (upstream,), durations in figures.recent.histograms_by(REQUEST, "upstream").items():
            upstreams[upstream][name] = durations
    worst: dict[str, tuple[float, float, str]] = {}
    for upstream, instances in upstreams.items():
        for name, p50, usual in _much_slower(instances):
            worst[name] = max(worst.get(name, (0.0, 0.0, "")), (p50, usual, upstream))
    for name, (p50, usual, upstream) in sorted(worst.items()):
        yield (
            f"instance {name} is slow: its median request{upstream and f' to upstream {upstream}'} takes "
            f"{format_seconds(p50)}, compared with {format_seconds(usual)} on other instances; "
            f"check its network and CPU, and run `lb backend list --instance {name}`"
        )


def full_queues(figures: Figures) -> dict[str, str]:
    """Describe each upstream whose requests wait in its queue, or were rejected by it."""
    waiting = figures.totals.sum_by("lb_queue_length", "upstream")
    rejected = figures.recent.sum_by("lb_queue_rejections_total", "upstream")
    outcomes = figures.recent.sum_by("lb_failures_total", "upstream", "outcome")
    expired = {key[:1]: count for key, count in outcomes.items() if key[1] == "queue_timeout"}
    texts = {}
    for key in sorted({*waiting, *rejected, *expired}):
        counts = {"waiting": waiting, "recently rejected": rejected, "recently timed out": expired}
        details = ", ".join(f"{each[key]:.0f} {what}" for what, each in counts.items() if key in each)
        problem = "its queue is full" if key in rejected else "requests wait in its queue"
        texts[key[0]] = (
            f"upstream {key[0]}: {problem} ({details}), because its backends are unavailable or at "
            "their concurrency limit; restore or add backends, or raise limits.requests_per_backend"
        )
    return texts


def _much_slower(peers: Mapping[str, Histogram]) -> Iterator[tuple[str, float, float]]:
    """Yield each slow peer's name, its median and the median that it was compared with, in seconds."""
    medians = {
        name: each.quantile(0.5) or 0.0 for name, each in peers.items() if each.observations >= RESPONSES_MIN
    }
    if len(medians) < 2:
        return
    usual, fastest = median_low(medians.values()), min(medians.values())
    threshold = max(SLOW_FACTOR * usual, usual + SLOWER_S)
    for name, p50 in medians.items():
        if p50 >= threshold and (peers[name].quantile(SLOW_QUANTILE) or 0.0) >= threshold:
            yield name, p50, usual
        elif p50 >= max(VERY_SLOW_S, VERY_SLOW_FACTOR * fastest):
            yield name, p50, fastest


def format_seconds(seconds: float) -> str:
    """Return a response time with its unit."""
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.3g} ms"
