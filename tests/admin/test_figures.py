"""How the members' figures are added up, and which causes of slowness they reveal."""

import asyncio
from collections.abc import Mapping, Sequence

import pytest

from harness.registries import new_registry
from lb.admin.peers.cluster_figures import SharedResult
from lb.admin.stats.figures import BACKEND, REQUEST, CounterSample, Figures
from lb.admin.stats.recent_stats import TrafficStats
from lb.admin.stats.slowdowns import full_queues, slow_instances
from lb.admin.stats.traffic_rates import SUMMED_COLUMNS, HistoryReport, merge_histories
from lb.cluster.transport.rpc import Replies
from lb.registry.state import Registry
from lb.registry.values import Actor, BackendEntry, ChangeStamp, UpstreamEntry
from lb.telemetry.metric_names import FAMILIES
from lb.telemetry.metrics import SUM, MetricsSnapshot, MetricsWriter, create_metrics_memory

pytestmark = pytest.mark.core

FAST, SLOW = [0.005] * 10, [0.4] * 10


def figures_of(
    backends: Mapping[str, Sequence[float]], window_s: float = 10.0, counts: Mapping[str, int] | None = None
) -> Figures:
    """Return the figures of an instance whose backends responded in these times, in seconds."""
    with open(create_metrics_memory(), "rb") as memory:
        meters, reading = MetricsWriter(memory.fileno()), MetricsSnapshot([memory.fileno()])
        before = CounterSample(0.0, reading.new_snapshot())
        for key, durations in backends.items():
            for seconds in durations:
                meters.observe(meters.histogram(BACKEND, upstream="app", backend=key), seconds)
                meters.observe(meters.histogram(REQUEST, route="", upstream="app"), seconds)
        for name, count in (counts or {}).items():
            allocate = meters.counter if name.endswith("_total") else meters.gauge
            meters.view[allocate(name, **dict.fromkeys(FAMILIES[name].labels, "app"))] += count
        return Figures.between(before, CounterSample(window_s, reading.new_snapshot()))


def slow_backends(figures: Figures, registry: Registry | None = None) -> list[str]:
    stats = TrafficStats(figures, figures.totals, Replies({}, {}), {}, registry)
    return sorted(key for _, key in stats.problem_backends())


def sum_of(*members: Figures) -> Figures:
    return Figures.sum_of([each.report() for each in members])


def test_percentiles_of_a_sum_are_those_of_all_requests() -> None:
    busy, quiet = FAST * 9, SLOW

    summed = sum_of(figures_of({"x": busy}), figures_of({"x": quiet}))

    together = figures_of({"x": busy + quiet})
    assert summed.latency() == together.latency()
    assert summed.backend_latency("app", "x") == together.backend_latency("app", "x")


def test_each_member_contributes_a_rate_over_its_own_window() -> None:
    old, restarted = (figures_of({}, seconds, {"lb_requests_total": 60}) for seconds in (30.0, 2.0))

    assert sum_of(old, restarted).rate("lb_requests_total") == 32


@pytest.mark.parametrize(
    ("backends", "named"),
    [
        ({"x": FAST, "y": FAST, "z": SLOW}, ["z"]),
        ({"x": FAST, "z": SLOW}, ["z"]),
        ({"x": SLOW, "y": SLOW}, []),  # The application is slow everywhere.
        ({"z": SLOW}, []),
        ({"x": FAST, "z": SLOW[:2]}, []),  # Too few responses.
        ({"x": FAST, "z": FAST + SLOW + SLOW[:2]}, []),  # Many of its responses are fast.
        ({"x": [0.001] * 10, "z": [0.02] * 10}, []),  # Nobody notices this difference.
        ({"x": FAST, "y": [3.0] * 10, "z": [3.0] * 10}, ["y", "z"]),
    ],
)
def test_slow_backends(backends: Mapping[str, Sequence[float]], named: list[str]) -> None:
    assert slow_backends(figures_of(backends)) == named


def test_backends_of_different_host_names_are_not_compared() -> None:
    figures, stamp = figures_of({"x": FAST, "z": SLOW}), ChangeStamp(Actor(), 1, 0.0)
    backends = {key: BackendEntry("10.0.0.1:80", stamp, key, host=f"{key}.example.org") for key in "xz"}

    assert slow_backends(figures)
    assert not slow_backends(figures, new_registry(upstreams={"app": UpstreamEntry(1, backends)}))


def test_figures_cover_the_cluster_only_if_every_member_has_reported() -> None:
    figures = figures_of({"x": FAST})
    stats = TrafficStats(figures, figures.totals, Replies({"a": figures}, {}), {})
    with_error = TrafficStats(figures, figures.totals, Replies({"a": figures}, {"b": "timeout"}), {})

    assert stats.covers(1)
    assert not stats.covers(2)
    assert not with_error.covers(1)


def test_backend_that_is_slow_for_one_member_is_not_hidden_by_the_sum() -> None:
    good, bad = figures_of({"x": FAST, "z": FAST * 9}), figures_of({"x": FAST, "z": SLOW})
    seen_by_b = TrafficStats(bad, bad.totals, Replies({"b": bad}, {}), {}).worst_backends()

    stats = TrafficStats(sum_of(good, bad), good.totals, Replies({"a": good, "b": bad}, {}), {"b": seen_by_b})

    assert stats.problem_backends()["app", "z"].startswith("on instance b, its median response time is ")


def test_slow_instance_is_named() -> None:
    members = {name: figures_of({"x": times}) for name, times in {"a": FAST, "b": SLOW, "c": FAST}.items()}

    [text] = slow_instances(members)

    assert text.startswith("instance b is slow: ")


@pytest.mark.parametrize(
    ("counts", "problem"),
    [
        ({"lb_queue_length": 3}, "requests wait in its queue (6 waiting)"),
        ({"lb_queue_rejections_total": 2}, "its queue is full (4 recently rejected)"),
        (
            {"lb_automatic_limit": 4, "lb_queue_length": 3, "lb_backend_requests_total": 60},
            "in the last 10 s, 12.0 requests per second were served and 0.0 failed. "
            "Requests that now wait for the automatic limit: 6",
        ),
    ],
)
def test_queue_is_reported(counts: Mapping[str, int], problem: str) -> None:
    member = figures_of({}, counts=counts)

    [text] = full_queues(sum_of(member, member)).values()

    assert text.startswith(f"upstream app: {problem}")


def test_histories_that_are_sampled_at_different_times_count_each_member_once() -> None:
    def history(rate: float, *ages: float) -> HistoryReport:
        return HistoryReport([(age, (rate,) * len(SUMMED_COLUMNS), (0,) * SUM) for age in ages])

    members = {"old": history(1, 1, 11, 21, 31), "new": history(10, 6.5, 16.5), "idle": history(0)}

    assert [point[1] for point in merge_histories(Replies(members, {}))["points"]] == [1, 11, 11, 11]
    assert list(merge_histories(Replies(members, {}))["missing_until"]) == ["idle"]


def test_samples_that_one_member_skips_leave_no_dip_in_the_sum() -> None:
    def history(rate: float, *ages: float) -> HistoryReport:
        return HistoryReport([(age, (rate,) * len(SUMMED_COLUMNS), (0,) * SUM) for age in ages])

    members = {"steady": history(1, *range(0, 70, 10)), "overloaded": history(10, 0, 60)}

    assert [point[1] for point in merge_histories(Replies(members, {}))["points"]] == [11] * 7


def test_a_new_member_has_no_missing_traffic() -> None:
    points = [(float(age), (1.0,) * len(SUMMED_COLUMNS), (0,) * SUM) for age in range(0, 100, 10)]
    members = {
        "old": HistoryReport(points),
        "restarted": HistoryReport(points[:2]),
        "new": HistoryReport(points[:2], is_new=True),
    }

    assert list(merge_histories(Replies(members, {}))["missing_until"]) == ["restarted"]


async def test_caller_that_wants_fresh_figures_does_not_join_a_running_computation() -> None:
    shared, numbers = SharedResult[int](), iter(range(9))

    async def compute() -> int:
        return next(numbers)

    results = await asyncio.gather(*(shared.get(age_max_s, compute) for age_max_s in (60, 60, 0, 0, 60)))

    assert results == [0, 0, 1, 2, 2]
