"""Shared-memory metrics: one process writes, another aggregates, even after crashes."""

import gc
import mmap
import os
import random
import re
import sys
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest
from prometheus_client.metrics_core import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_plain

from lb.errors import InternalError
from lb.proxy.exchanges.route_context import RouteContext
from lb.support.linux import create_memfd
from lb.telemetry import metrics
from lb.telemetry.exposition import OPENMETRICS, build_and_process_metrics, make_family, render_metrics
from lb.telemetry.metric_names import FAMILIES, MetricType, method_label
from lb.telemetry.metrics import BOUNDS, SUM, MetricsSnapshot, MetricsWriter, create_metrics_memory

REQUESTS = {"listener": "web", "route": "api", "upstream": "app", "method": "GET", "code": "200"}


@pytest.fixture
def memory() -> Iterator[int]:
    descriptor = create_metrics_memory()
    yield descriptor
    os.close(descriptor)


def families_in(content_type: str, body: bytes) -> list[Metric]:
    if content_type.startswith(OPENMETRICS):
        return list(parse_openmetrics(body.decode()))  # type: ignore[no-untyped-call]
    return list(parse_plain(body.decode()))


def parsed_as(content_type: str, body: bytes) -> dict[str, Metric]:
    return {metric.name: metric for metric in families_in(content_type, body)}


def backend_slot(meters: MetricsWriter, backend: str, code: str = "2xx", upstream: str = "app") -> int:
    labels = {"upstream": upstream, "backend": backend}
    return meters.counter("lb_backend_requests_total", **labels, code=code)


@pytest.mark.parametrize(
    "ask",
    [
        lambda reading: reading.sum_by("lb_backend_requests_total", "backend"),
        lambda reading: reading.sum_by_label("lb_backend_requests_total", "backend", upstream="app"),
    ],
)
def test_concurrent_readers_get_complete_results(
    memory: int, ask: Callable[[MetricsSnapshot], dict[Any, float]]
) -> None:
    """
    A series missing from one reading looked like a counter reset, and so like a traffic spike.
    """

    class Slow(dict[Any, Any]):
        def items(self) -> Any:
            for number, each in enumerate(list(super().items())):
                if number == 1 and not meanwhile:  # Switch to another thread.
                    meanwhile.append({})
                    meanwhile[0] = dict(ask(reading))
                yield each

    meters, meanwhile = MetricsWriter(memory), list[dict[Any, float]]()
    for backend in ("a", "b"):
        meters.view[backend_slot(meters, backend)] += 1
    reading = MetricsSnapshot([memory])
    reading._sums = {name: Slow(series) for name, series in reading._sums.items()}

    assert len(ask(reading)) == 2
    assert len(meanwhile[0]) == 2


def test_worker_counts_are_summed(memory: int) -> None:
    other = create_metrics_memory()
    for block, count in ((memory, 3), (other, 4)):
        meters = MetricsWriter(block)
        meters.view[meters.counter("lb_requests_total", **REQUESTS)] += count
        meters.view[meters.gauge("lb_connections", listener="web")] = 10
    os.close(other)  # The mapping no longer needs the descriptor.

    reading = MetricsSnapshot([memory])
    assert reading.total("lb_requests_total") == 3

    other = create_metrics_memory()
    MetricsWriter(other).view[MetricsWriter(other).counter("lb_requests_total", **REQUESTS)] += 4
    reading = MetricsSnapshot([memory, other])
    os.close(other)
    assert reading.total("lb_requests_total", **REQUESTS) == 7
    assert reading.total("lb_requests_total", code="200", route="api") == 7
    assert reading.total("lb_requests_total", code="500") == 0
    assert reading.total("lb_connections") == 10


@pytest.mark.parametrize("accept", ["", OPENMETRICS])
def test_a_gauge_and_a_counter_of_one_name_are_both_shown(memory: int, accept: str) -> None:
    meters = MetricsWriter(memory)
    meters.view[meters.gauge("lb_connections", listener="web")] = 2
    meters.view[meters.counter("lb_connections_total", listener="web")] = 7

    body, content_type = render_metrics(MetricsSnapshot([memory]), accept=accept)

    assert b'\nlb_connections{listener="web"} 2' in body
    assert b'\nlb_connections_total{listener="web"} 7' in body
    types = [each.type for each in families_in(content_type, body) if "connections" in each.name]
    assert types == ["gauge", "counter" if accept == "" else "unknown"]


def test_same_labels_get_the_same_slot(memory: int) -> None:
    meters = MetricsWriter(memory)
    first = backend_slot(meters, "a")
    assert backend_slot(meters, "a") == first
    assert backend_slot(meters, "b") != first


def test_sums_by_label(memory: int) -> None:
    meters = MetricsWriter(memory)
    for backend, code, count in (("a", "2xx", 5), ("a", "5xx", 1), ("b", "2xx", 7)):
        meters.view[backend_slot(meters, backend, code)] += count
    reading = MetricsSnapshot([memory])

    assert reading.sum_by("lb_backend_requests_total", "backend") == {("a",): 6, ("b",): 7}
    assert reading.sum_by("lb_backend_requests_total", "code") == {("2xx",): 12, ("5xx",): 1}
    assert reading.sum_by("lb_backend_requests_total") == {(): 13}


def test_refresh_sees_new_counts_and_new_series(memory: int) -> None:
    meters = MetricsWriter(memory)
    reading = MetricsSnapshot([memory])
    assert reading.total("lb_backend_requests_total") == 0
    slot = backend_slot(meters, "a")
    meters.view[slot] += 1
    assert reading.refresh().total("lb_backend_requests_total") == 1
    meters.view[slot] += 1
    assert reading.refresh().total("lb_backend_requests_total", backend="a") == 2


def test_histogram_and_its_quantiles(memory: int) -> None:
    meters = MetricsWriter(memory)
    base = meters.histogram("lb_request_duration_seconds", route="r", upstream="u")
    for seconds in (0.0005, 0.001, 0.0015, 0.3, 60.0):  # A bucket includes its upper bound.
        meters.view[base + bisect_left(BOUNDS, seconds)] += 1
        meters.view[base + SUM] += int(seconds * 1e6)
    reading = MetricsSnapshot([memory])
    histogram = reading.histogram("lb_request_duration_seconds", upstream="u")

    assert histogram.buckets == (2, 1, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1)
    assert histogram.seconds == pytest.approx(60.303)
    assert histogram.observations == 5
    assert histogram.quantile(0.2) == pytest.approx(0.0005)
    assert histogram.quantile(0.6) == pytest.approx(0.0025)
    assert histogram.quantile(0.99) == 10.0  # Values above the last bound report that bound.
    assert reading.histogram("lb_request_duration_seconds", upstream="none").quantile(0.5) is None
    meters.observe(base, 0.02)
    assert reading.refresh().histogram("lb_request_duration_seconds").observations == 6


def test_quantile_of_random_observations_is_in_the_right_bucket(memory: int) -> None:
    rng = random.Random(7)
    meters = MetricsWriter(memory)
    base = meters.histogram("lb_backend_connect_seconds", upstream="app")
    seen = sorted(rng.expovariate(20) for _ in range(2_000))
    for seconds in seen:
        meters.observe(base, seconds)
    histogram = MetricsSnapshot([memory]).histogram("lb_backend_connect_seconds")
    for share in (0.5, 0.9, 0.99):
        true = seen[int(share * len(seen)) - 1]
        quantile = histogram.quantile(share)
        assert quantile is not None
        assert abs(bisect_left(BOUNDS, quantile) - bisect_left(BOUNDS, true)) <= 1


def test_a_successor_keeps_counts_and_zeroes_gauges(memory: int) -> None:
    before = MetricsWriter(memory)
    slot = before.counter("lb_requests_total", **REQUESTS)
    before.view[slot] += 5
    before.view[before.gauge("lb_connections", listener="web")] = 9
    histogram = before.histogram("lb_request_duration_seconds", route="r", upstream="u")
    before.observe(histogram, 0.5)

    after = MetricsWriter(memory)
    reading = MetricsSnapshot([memory])

    assert after.counter("lb_requests_total", **REQUESTS) == slot
    assert after.histogram("lb_request_duration_seconds", route="r", upstream="u") == histogram
    assert reading.total("lb_requests_total") == 5
    assert reading.histogram("lb_request_duration_seconds").observations == 1
    assert reading.total("lb_connections") == 0
    fresh = backend_slot(after, "new")
    assert fresh > max(slot, histogram)


def test_successor_recovers_from_a_partial_write(memory: int) -> None:
    before = MetricsWriter(memory)
    before.view[backend_slot(before, "a")] += 5
    torn = backend_slot(before, "b")
    before.view[torn] += 5
    before.view[torn - 1] ^= 0xFF  # Corrupt the checksum, as after a partial write.
    before.view[metrics.EDITS] += 1

    assert MetricsSnapshot([memory]).sum_by("lb_backend_requests_total", "backend") == {("a",): 5}
    after = MetricsWriter(memory)
    again = backend_slot(after, "b")
    assert again == torn, "the torn record is a hole, and used again"
    assert after.view[again] == 0
    assert MetricsSnapshot([memory]).total("lb_backend_requests_total", backend="b") == 0
    assert MetricsSnapshot([memory]).total("lb_backend_requests_total", backend="a") == 5


def test_ten_thousand_backends_come_and_go(memory: int) -> None:
    meters = MetricsWriter(memory)
    now = 0.0
    high_water = 0
    for wave in range(100):
        present: set[metrics.OwnerKey] = {
            ("backend", "app", f"10.{wave % 256}.{i // 256}.{i % 256}:80") for i in range(100)
        }
        for *_, backend in present:
            meters.view[backend_slot(meters, backend)] += 1
            meters.observe(
                meters.histogram("lb_backend_first_byte_seconds", upstream="app", backend=backend), 0.1
            )
            meters.view[meters.gauge("lb_backend_ejected", upstream="app", backend=backend)] = 1
        meters.set_existing_config_objects(present, now)
        now += 400.0
        meters.free_expired_series(now)
        if wave == 5:
            high_water = meters.view[metrics.END]
    reading = MetricsSnapshot([memory])

    assert meters.view[metrics.END] <= high_water * 1.2
    assert reading.total("lb_metrics_dropped_total") == 0
    retained = reading.sum_by("lb_backend_requests_total", "backend")
    assert len(retained) == 200  # Current backends plus those removed in the last 10 minutes.
    assert set(retained.values()) == {1}, "a slot starts at zero for its next owner"
    assert reading.histogram("lb_backend_first_byte_seconds").observations == 200


def test_a_backend_that_returns_within_ten_minutes_keeps_its_counts(memory: int) -> None:
    meters = MetricsWriter(memory)
    slot = backend_slot(meters, "a")
    meters.view[slot] += 1
    meters.set_existing_config_objects(set(), 0.0)
    meters.free_expired_series(599.0)
    meters.set_existing_config_objects({("backend", "app", "a")}, 599.0)
    meters.free_expired_series(10_000.0)
    assert backend_slot(meters, "a") == slot
    meters.set_existing_config_objects(set(), 20_000.0)
    meters.free_expired_series(20_600.0)
    assert MetricsSnapshot([memory]).total("lb_backend_requests_total") == 0


def test_backends_that_come_and_go_between_two_checks_lose_their_series(memory: int) -> None:
    meters, present = MetricsWriter(memory), {("backend", "app", "stays")}
    backend_slot(meters, "stays")
    for wave in range(3):
        for key in (f"brief-{wave}", "returns"):
            backend_slot(meters, key)
        meters.set_existing_config_objects(set(present), wave * 1000.0)
        meters.free_expired_series(wave * 1000.0 + metrics.REMOVED_TTL_S)

    assert list(MetricsSnapshot([memory]).sum_by("lb_backend_requests_total", "backend")) == [("stays",)]


def test_successor_expires_series_of_its_predecessor(memory: int) -> None:
    backend_slot(MetricsWriter(memory), "gone")
    after = MetricsWriter(memory)
    after.set_existing_config_objects(set(), 100.0)
    after.free_expired_series(699.0)
    assert ("gone",) in MetricsSnapshot([memory]).sum_by("lb_backend_requests_total", "backend")
    after.free_expired_series(701.0)
    assert MetricsSnapshot([memory]).sum_by("lb_backend_requests_total", "backend") == {}


def count_route(meters: MetricsWriter, name: str) -> set[metrics.OwnerKey]:
    """Count a request for a route and upstream of that name; return their series names."""
    labels = {"listener": "web", "route": name, "upstream": name}
    meters.view[meters.counter("lb_requests_total", **labels, method="GET", code="200")] += 1
    meters.observe(meters.histogram("lb_request_duration_seconds", route=name, upstream=name), 0.1)
    backend_slot(meters, "a", upstream=name)
    return {("listener", "web"), ("route", name), ("upstream", name), ("backend", name, "a")}


def test_retired_series_are_limited_by_the_number_of_live_ones(memory: int) -> None:
    """Previews for 100 branches came and went within minutes, and all their series were scanned."""
    meters = MetricsWriter(memory)
    for build in range(20):
        names = set[metrics.OwnerKey]().union(*(count_route(meters, f"{build}-{i}") for i in range(30)))
        meters.set_existing_config_objects(names, float(build))
        while meters.free_expired_series(float(build)):
            pass
    routes = MetricsSnapshot([memory]).sum_by("lb_requests_total", "route")
    assert {name for (name,) in routes} >= {f"19-{i}" for i in range(30)}
    assert len(routes) <= 62


def test_retired_series_are_evicted_when_the_table_is_full(
    memory: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "SLOTS_MAX", 400)
    meters = MetricsWriter(memory)
    for build in range(50):
        names = set[metrics.OwnerKey]().union(*(count_route(meters, f"{build}-{i}") for i in range(8)))
        meters.set_existing_config_objects(names, 0.0)
    reading = MetricsSnapshot([memory])
    assert reading.total("lb_metrics_dropped_total") == 0
    assert {reading.total("lb_requests_total", route=f"49-{i}") for i in range(8)} == {1}


def test_returning_series_is_not_evicted(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "SLOTS_MAX", 120)
    meters = MetricsWriter(memory)
    count_route(meters, "a")
    meters.set_existing_config_objects(set(), 0.0)
    count_route(meters, "a")  # This happens in the tick before `set_existing_config_objects` is called.
    for i in range(20):
        count_route(meters, f"new-{i}")
    assert MetricsSnapshot([memory]).total("lb_requests_total", route="a") == 2


def test_failures_without_a_backend_stay_as_long_as_their_upstream(memory: int) -> None:
    meters = MetricsWriter(memory)
    labels = {"upstream": "app", "backend": "", "method": "GET", "code": "503", "outcome": "no_backend"}
    meters.view[meters.counter("lb_failures_total", **labels)] += 1
    living: set[metrics.OwnerKey] = {("upstream", "app")}
    for names, count in ((living, 1), (set[metrics.OwnerKey](), 0)):
        meters.set_existing_config_objects(names, 0.0)
        meters.free_expired_series(2 * metrics.REMOVED_TTL_S)
        assert MetricsSnapshot([memory]).total("lb_failures_total", upstream="app") == count


def test_counts_from_before_an_upgrade_last_while_their_route_exists(memory: int) -> None:
    former = metrics.create_metrics_memory()
    try:
        before, now = MetricsWriter(former), MetricsWriter(memory)
        names = count_route(before, "stays") | {("route", "other")}
        for name in ("counted", "gone"):
            count_route(before, name)
        count_route(now, "counted")
        reading = MetricsSnapshot([memory], [former], lambda: names)
        by_route = reading.sum_by("lb_requests_total", "route")
        assert by_route == {("stays",): 1, ("counted",): 2}
        names.clear()
        assert reading.new_snapshot().sum_by("lb_requests_total", "route") == {("counted",): 2}
        reading.close()
    finally:
        os.close(former)


def test_counts_over_the_limit_are_recorded_as_dropped(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "SLOTS_MAX", 40)
    meters = MetricsWriter(memory)
    slots = [backend_slot(meters, str(i)) for i in range(100)]
    for slot in slots:
        meters.view[slot] += 1
    base = meters.histogram("lb_request_duration_seconds", route="r", upstream="u")
    meters.observe(base, 0.2)
    meters.observe(base, 99.0)
    gauge = meters.gauge("lb_connections", listener="web")
    meters.view[gauge] = 5
    reading = MetricsSnapshot([memory])

    retained = reading.total("lb_backend_requests_total")
    assert 0 < retained < 40
    assert reading.total("lb_metrics_dropped_total") == (100 - retained) + 2 + 1
    assert reading.total("lb_connections") == 0
    assert reading.histogram("lb_request_duration_seconds").observations == 0


def test_table_fills_up_to_the_slot_limit(memory: int) -> None:
    meters = MetricsWriter(memory)
    count = 0
    code = 0
    lost = meters.counter("lb_metrics_dropped_total")
    while backend_slot(meters, "10.0.0.1:8080", str(code)) != lost:
        code += 1
        count += 1
        assert count <= metrics.SLOTS_MAX
    assert count > metrics.SLOTS_MAX - 100, "names of usual length reach the bound of slots"


def test_undeclared_metric_or_label_is_an_internal_error(memory: int) -> None:
    meters = MetricsWriter(memory)
    with pytest.raises(InternalError, match="lb_nothing"):
        meters.counter("lb_nothing")
    with pytest.raises(InternalError, match="no gauge metric lb_requests_total"):
        meters.gauge("lb_requests_total", **REQUESTS)
    with pytest.raises(InternalError, match="no counter metric lb_connections_total"):
        meters.counter("lb_connections_total")
    with pytest.raises(InternalError, match="lacks the label 'listener'"):
        meters.counter("lb_connections_total", colour="web")


def test_long_label_is_dropped_and_unusual_labels_are_kept(memory: int) -> None:
    meters = MetricsWriter(memory)
    backend_slot(meters, "x" * 5_000)
    odd = 'a"b\\c\nd\0e\u202ef\ud800'
    meters.view[backend_slot(meters, odd)] += 1
    body, _ = render_metrics(MetricsSnapshot([memory]), accept="")

    parsed = parsed_as("", body)
    sample = parsed["lb_backend_requests"].samples[0]
    assert sample.labels["backend"] == 'a"b\\c\nd\ufffde\u202ef?'


@pytest.mark.parametrize("seed", range(20))
def test_garbage_never_crashes_the_reader_nor_the_successor(seed: int) -> None:
    rng = random.Random(seed)
    block = mmap.mmap(-1, 64 * 1024)
    meters = MetricsWriter(block)
    for i in range(50):
        meters.view[backend_slot(meters, f"10.0.0.{i}:80")] += 1
        meters.observe(meters.histogram("lb_backend_first_byte_seconds", upstream="app", backend=str(i)), 1)
    used = meters.view[metrics.END] * 8
    reading = MetricsSnapshot([block])
    whole = MetricsSnapshot([block]).total("lb_backend_requests_total")
    for _ in range(30):
        start = rng.randrange(0 if seed % 2 else 8, used)
        piece = rng.randbytes(min(rng.randrange(1, 64), len(block) - start))
        block[start : start + len(piece)] = piece
        reading.refresh()
        render_metrics(reading)
        MetricsSnapshot([block]).total("lb_backend_requests_total")
    after = MetricsWriter(block)
    after.view[backend_slot(after, "new")] = 1
    assert whole == 50
    assert MetricsSnapshot([block]).total("lb_backend_requests_total", backend="new") == 1


def test_empty_or_all_ones_block_reads_as_empty(memory: int) -> None:
    assert MetricsSnapshot([]).total("lb_requests_total") == 0
    assert MetricsSnapshot([memory]).total("lb_requests_total") == 0, "no worker has attached yet"
    short = create_memfd("short")
    assert MetricsSnapshot([short]).total("lb_requests_total") == 0
    os.close(short)
    ones = mmap.mmap(-1, 4_096)
    ones[:] = b"\xff" * 4_096
    assert MetricsSnapshot([ones]).total("lb_requests_total") == 0
    assert MetricsWriter(ones).view[metrics.END] > 0


def test_block_cannot_be_truncated(memory: int) -> None:
    with pytest.raises(PermissionError):
        os.ftruncate(memory, 0)


@pytest.mark.parametrize(
    ("accept", "content_type"),
    [
        ("", "text/plain; version=0.0.4"),
        ("*/*", "text/plain; version=0.0.4"),
        ("text/plain;version=9.9", "text/plain; version=0.0.4"),
        ("application/openmetrics-text", "application/openmetrics-text; version=1.0.0"),
        (
            "application/openmetrics-text;version=1.0.0;q=0.75,text/plain;version=0.0.4;q=0.5",
            "application/openmetrics-text; version=1.0.0",
        ),
        ("application/openmetrics-text;q=0.2, text/plain", "text/plain; version=0.0.4"),
        ("application/openmetrics-text;q=0", "text/plain; version=0.0.4"),
        ("application/openmetrics-text;version=evil;q=x", "text/plain; version=0.0.4"),
    ],
)
def test_accept_header_selects_the_format(memory: int, accept: str, content_type: str) -> None:
    meters = MetricsWriter(memory)
    meters.view[meters.counter("lb_requests_total", **REQUESTS)] += 3
    meters.observe(meters.histogram("lb_request_duration_seconds", route="r", upstream="u"), 0.3)

    body, got = render_metrics(MetricsSnapshot([memory]), accept=accept)

    assert got.startswith(content_type)
    parsed = parsed_as(got, body)
    assert parsed["lb_requests"].type == "counter"
    assert parsed["lb_requests"].samples[0].labels == REQUESTS
    assert parsed["lb_requests"].samples[0].value == 3
    buckets = {s.labels.get("le"): s.value for s in parsed["lb_request_duration_seconds"].samples}
    assert (buckets["0.25"], buckets["0.5"], buckets["+Inf"]) == (0, 1, 1)


def test_every_name_of_the_table_passes_both_parsers(memory: int) -> None:
    meters = MetricsWriter(memory)
    for name, (kind, labels, meaning, _) in FAMILIES.items():
        carried = dict.fromkeys(labels, "x")
        match kind:
            case MetricType.COUNTER:
                meters.view[meters.counter(name, **carried)] += 1
            case MetricType.GAUGE:
                meters.view[meters.gauge(name, **carried)] += 1
            case MetricType.HISTOGRAM:
                meters.observe(meters.histogram(name, **carried), 1.0)
        assert name.endswith("_total") == (kind is MetricType.COUNTER), name
        assert meaning.endswith("."), name
    reading = MetricsSnapshot([memory])
    plain, _ = render_metrics(reading)
    openmetrics, _ = render_metrics(reading, accept=OPENMETRICS)

    for accept, body in (("", plain), (OPENMETRICS, openmetrics)):
        names = {s.name for family in families_in(accept, body) for s in family.samples}
        assert {re.sub("_(bucket|count|sum)$", "", name) for name in names} == FAMILIES.keys()


def test_controller_metrics_are_included(memory: int) -> None:
    meters = MetricsWriter(memory)
    meters.view[meters.counter("lb_ejections_total", upstream="u", backend="a", reason="x")] += 1
    labels = {"upstream": "u", "backend": "b", "reason": "x"}
    extra = [
        make_family("lb_backend_up", [({"upstream": "u", "backend": "a"}, 1)]),
        make_family("lb_ejections_total", [(labels, 2)]),
        make_family("lb_queue_length", []),
        *build_and_process_metrics("1.2.3"),
    ]
    body, _ = render_metrics(MetricsSnapshot([memory]), extra)

    parsed = parsed_as("", body)
    assert [s.value for s in parsed["lb_ejections"].samples] == [1, 2]
    assert parsed["lb_backend_up"].samples[0].value == 1
    assert parsed["lb_build_info"].samples[0].labels["version"] == "1.2.3"
    assert "process_open_fds" in parsed
    assert "lb_queue_length" not in parsed
    assert parsed["lb_metrics_dropped"].samples[0].value == 0


def test_gauges_in_microseconds_are_shown_in_seconds(memory: int) -> None:
    meters = MetricsWriter(memory)
    meters.view[meters.gauge("lb_worker_loop_lag_seconds", worker="0")] = 1_500
    reading = MetricsSnapshot([memory])
    assert reading.total("lb_worker_loop_lag_seconds") == pytest.approx(0.0015)
    assert b'lb_worker_loop_lag_seconds{worker="0"} 0.0015' in render_metrics(reading)[0]


def test_labels_of_methods() -> None:
    assert method_label(b"GET") == "GET"
    assert method_label(b"get") == method_label(b"BREW") == method_label(b"\xff") == "other"


def test_unknown_methods_share_one_slot(memory: int) -> None:
    stats = RouteContext(MetricsWriter(memory), "web", None, "app")
    known = len(stats.slots)
    for number in range(1000):
        stats.add((b"BREW%d" % number, 200), 0.0)
    stats.add((b"GET", 200), 0.0)
    stats.flush()
    assert len(stats.slots) == known + 1


def test_requests_are_counted_by_the_next_tick(memory: int) -> None:
    meters, reading = MetricsWriter(memory), MetricsSnapshot([memory])
    stats = RouteContext(meters, "web", None, "app")
    for seconds in (0.0004, 0.3):
        stats.add((b"GET", 200), seconds)
        stats.bytes_out += 100

    meters.flush()
    meters.flush()

    reading.refresh()
    assert reading.total("lb_requests_total", code="200") == 2
    assert reading.total("lb_response_bytes_total") == 200
    times = reading.histogram("lb_request_duration_seconds")
    assert (times.buckets[0], times.observations) == (1, 2)
    assert times.seconds == pytest.approx(0.3004)


def test_a_scrape_of_a_hundred_backends_is_quick(memory: int) -> None:
    meters = MetricsWriter(memory)
    for i in range(100):
        for code in ("1xx", "2xx", "3xx", "4xx", "5xx"):
            backend_slot(meters, f"10.0.0.{i}:8080", code)
        meters.histogram("lb_backend_first_byte_seconds", upstream="app", backend=f"10.0.0.{i}:8080")
    reading = MetricsSnapshot([memory])
    took = []
    for _ in range(5):
        start = time.perf_counter()
        render_metrics(reading.refresh())
        took.append(time.perf_counter() - start)
    # Measured 9 ms, of which 8 in the library; the bound allows for a busy machine.
    assert min(took) < 0.1


def test_read_series_are_not_tracked_by_the_garbage_collector(memory: int) -> None:
    """Thousands of backends have tens of thousands of series, which would slow each collection."""
    meters = MetricsWriter(memory)
    for number in range(10):
        meters.counter("lb_backend_errors_total", upstream="a", backend=str(number), kind="reset")
        meters.histogram("lb_backend_first_byte_seconds", upstream="a", backend=str(number))
    reading = MetricsSnapshot([memory], refresh=False).new_snapshot()

    for _ in range(3):  # One collection per level of nested tuples.
        gc.collect()

    names = "lb_backend_errors_total", "lb_backend_first_byte_seconds"
    series = {key: values for name in names for key, values in reading.series(name).items()}
    assert len(series) == 20
    assert not any(map(gc.is_tracked, [*series, *series.values()]))


def test_reader_parses_only_the_appended_records(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    meters = MetricsWriter(memory)
    meters.view[backend_slot(meters, "old")] = 1
    snapshot = MetricsSnapshot([memory])
    meters.view[backend_slot(meters, "new")] = 2
    parsed: list[bytes] = []
    checksum = metrics._checksum

    def record(text: bytes, slots: int) -> int:
        parsed.append(text)
        return checksum(text, slots)

    monkeypatch.setattr(metrics, "_checksum", record)

    assert snapshot.refresh().sum_by("lb_backend_requests_total", "backend") == {("old",): 1, ("new",): 2}
    assert len(parsed) == 1


def test_reader_that_has_seen_earlier_edits_agrees_with_a_new_one(memory: int) -> None:
    """The names have equal lengths, so a reused hole differs from its old record only in the text."""
    rng, name = random.Random(1), "lb_backend_requests_total"
    meters, snapshot = MetricsWriter(memory), MetricsSnapshot([memory])
    backends: set[str] = set()
    for step in range(200):
        if rng.random() < 0.3:
            backends = {each for each in sorted(backends) if rng.random() < 0.8}
            meters.set_existing_config_objects({("backend", "app", each) for each in backends}, 0.0)
            meters.free_expired_series(metrics.REMOVED_TTL_S)
        for added in rng.sample([f"{step:03}a", f"{step:03}b"], rng.randrange(3)):
            backends.add(added)
            meters.view[backend_slot(meters, added)] = step

        fresh = MetricsSnapshot([memory])
        assert snapshot.refresh().series(name) == fresh.series(name)
        fresh.close()


def test_fences_separate_the_edit_word_from_the_records(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """On ARM64, the stores between two fences may become visible in any order."""
    with mmap.mmap(memory, 4096) as block:
        states = [block[:]]
        monkeypatch.setattr(metrics, "memory_fence", lambda: states.append(block[:]))
        meters = MetricsWriter(memory)
        meters.counter("lb_requests_total", **REQUESTS)
        meters.set_existing_config_objects(set(), 0.0)
        meters.free_expired_series(metrics.REMOVED_TTL_S)
        states.append(block[:])
        meters.close()

    edit_word = slice(metrics.EDITS * 8, metrics.EDITS * 8 + 8)
    edits = [pair for pair in pairwise(states) if pair[0][edit_word.stop :] != pair[1][edit_word.stop :]]
    assert len(edits) == 5  # The header, two built-in series, and adding and freeing the counter.
    for before, after in edits:
        assert before[edit_word] == after[edit_word]
        assert before[edit_word][0] % 2 == 1


def test_reader_copies_the_records_between_two_fences(memory: int, monkeypatch: pytest.MonkeyPatch) -> None:
    meters = MetricsWriter(memory)
    slot = meters.counter("lb_requests_total", **REQUESTS)

    def count_fence() -> None:
        meters.view[slot] += 1

    monkeypatch.setattr(metrics, "memory_fence", count_fence)
    snapshot = MetricsSnapshot([memory])

    assert (snapshot.total("lb_requests_total"), meters.view[slot]) == (1, 2)
    snapshot.close()
    meters.close()


def test_scrape_omits_only_the_process_metrics_if_their_library_cannot_be_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert [each.name for each in build_and_process_metrics("1.2.3")] == ["lb_build_info"]


@pytest.mark.parametrize("value", [0, True, 7, 999, 1000, -1, 0.5, 2**53, float("inf")])
def test_value_is_written_as_a_float(memory: int, value: float) -> None:
    family = make_family("lb_backend_weight", [({"upstream": "u", "backend": "a"}, value)])

    body, _ = render_metrics(MetricsSnapshot([memory]), [family])

    assert f'\nlb_backend_weight{{backend="a",upstream="u"}} {float(value)!r}\n'.encode() in body


def test_histogram_keeps_format_characters_in_its_labels(memory: int) -> None:
    meters, labels = MetricsWriter(memory), {"upstream": "u", "backend": 'unix:/%d{0}"%s'}
    base = meters.histogram("lb_backend_first_byte_seconds", **labels)
    for seconds in (0.002, 0.002, 60):
        meters.observe(base, seconds)

    body, _ = render_metrics(MetricsSnapshot([memory, memory]))

    samples = parsed_as("", body)["lb_backend_first_byte_seconds"].samples
    assert all(sample.labels.items() >= labels.items() for sample in samples)
    assert [sample.value for sample in samples] == pytest.approx([0, *[4] * 13, 6, 6, 120.008])
