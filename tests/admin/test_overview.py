"""The overview that the dashboard polls each second, and the last hour's history."""

import asyncio
import os
import pkgutil
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from click.testing import CliRunner

from admin import dashboard_fixture
from harness.admin_api import AdminHarness, admin_harness_in
from harness.waiting import until
from lb.admin.endpoints import metrics
from lb.admin.endpoints.overview import CachedResponse, OverviewHandlers
from lb.admin.endpoints.route_rows import cache_hits_per_second, describe_route_conditions
from lb.admin.stats.figures import CounterSample, Figures
from lb.admin.stats.traffic_rates import COLUMNS, TrafficHistory, merge_histories, traffic_rates
from lb.cli.root import lb
from lb.cluster.transport.rpc import Replies
from lb.config.sections.schema import Route
from lb.model import Health
from lb.support import tasks
from lb.telemetry.exposition import render_metrics, wants_openmetrics
from lb.telemetry.metrics import MetricsSnapshot, MetricsWriter, create_metrics_memory

pytestmark = pytest.mark.core


def test_overview_has_everything_the_dashboard_needs(admin_api: AdminHarness) -> None:
    admin_api.set_health("app", "127.0.0.1:9001", Health.HEALTHY)
    admin_api.set_health("app", "127.0.0.1:9002", Health.UNHEALTHY, "refused")

    overview = admin_api.get("/v1/overview").plain

    app = next(each for each in overview["upstreams"] if each["name"] == "app")
    assert (app["usable"], app["total"]) == (1, 2)
    assert admin_api.get("/v1/overview").plain["problems"][0]["text"] == "backend app/127.0.0.1:9002: refused"
    assert app["backends"][1]["check"] == {"ok": False, "reason": "refused"}
    assert [each["name"] for each in overview["listeners"]] == ["web"]
    assert {each["name"]: each["to"] for each in overview["routes"]}["images"] == ["images"]
    # The sample data of the browser tests matches the real response.
    staged = dashboard_fixture.overview()
    assert staged.keys() <= overview.keys()
    assert staged["upstreams"][0].keys() <= app.keys()
    assert staged["upstreams"][0]["backends"][0].keys() <= app["backends"][0].keys()
    for part in ("traffic", "listeners", "routes"):
        one, other = (each[part] if part == "traffic" else each[part][0] for each in (overview, staged))
        assert other.keys() <= one.keys(), part
    summary = admin_api.get("/v1/overview?view=cluster").plain["members"]["a"]
    assert dashboard_fixture.instances()["members"]["lb-1"].keys() <= summary.keys()
    assert summary["unusable"] == {"app/127.0.0.1:9002": "refused"}


def test_backends_are_searchable_and_failing_ones_come_first(admin_api: AdminHarness) -> None:
    admin_api.set_health("app", "127.0.0.1:9002", Health.UNHEALTHY)

    def keys(query: str) -> list[str]:
        plain = admin_api.get(f"/v1/overview?{query}").plain
        return [each["key"] for upstream in plain["upstreams"] for each in upstream["backends"]]

    assert keys("find=ONE") == ["one"]
    assert keys("limit=0") == []
    assert keys("upstream=app&limit=1") == ["127.0.0.1:9002"]
    assert admin_api.get("/v1/overview?upstream=none").code == "not-found"
    for rows in ("x", "-1", "1000000"):
        assert admin_api.get(f"/v1/overview?limit={rows}").code == "bad-request"
    assert admin_api.get("/v1/overview?view=all").code == "bad-request"


def test_a_backend_that_returns_500_has_errors(admin_api: AdminHarness) -> None:
    meters, labels = admin_api.instance.meters, {"upstream": "app", "backend": "127.0.0.1:9001"}
    for code in ("2xx", "5xx", "5xx"):
        meters.view[meters.counter("lb_backend_requests_total", **labels, code=code)] += 1
    meters.view[meters.counter("lb_backend_errors_total", **labels, kind="reset")] += 1

    app = admin_api.get("/v1/overview?upstream=app").plain["upstreams"][0]

    assert [each["errors"] for each in app["backends"]] == [3, 0]
    assert app["errors"] == 3
    assert app["backends"][0]["responses"] == {"2xx": 1, "3xx": 0, "4xx": 0, "5xx": 2}


def test_status_names_a_slow_backend(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    admin_api.set_health("app", "127.0.0.1:9002", Health.HEALTHY)

    def status_after_more_requests() -> str:
        for key, seconds in {"one": 0.005, "127.0.0.1:9002": 0.4}.items():
            slot = meters.histogram("lb_backend_first_byte_seconds", upstream="app", backend=key)
            for _ in range(10):
                meters.observe(slot, seconds)
        return CliRunner().invoke(lb, ["status"], env={"LB_ADMIN": admin_api.address}).stdout

    line = "127.0.0.1:9002  in use, but its median response time is "
    until(lambda: line in status_after_more_requests(), "the backend is named")


def test_route_row_follows_a_runtime_split(admin_api: AdminHarness) -> None:
    def row() -> tuple[object, object]:
        [found] = [each for each in admin_api.get("/v1/overview").plain["routes"] if each["name"] == "images"]
        return found["to"], found["split"]

    def run(*words: str) -> None:
        assert CliRunner().invoke(lb, ["split", *words], env={"LB_ADMIN": admin_api.address}).exit_code == 0

    assert row() == (["images"], None)
    run("set", "images", "app=100%", "images=0%")
    assert row() == (["app"], {"shares": {"app": "100%"}, "by": "client_ip", "source": "api"})
    run("reset", "images")
    assert row() == (["images"], None)


def test_match_rule_is_described_without_credentials() -> None:
    conditions = {
        "path": ["/a/", "=/b"],
        "header": {"x-key": "0123456789abcdef" * 2},
        "cookie": {"beta": "1"},
    }

    assert describe_route_conditions(Route.model_validate({**conditions, "upstream": "app"})) == [
        "path /a/ or =/b",
        "header x-key = ***",
        "cookie beta = 1",
    ]


def test_callers_share_a_response_until_something_changes(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = 0
    written = OverviewHandlers._render_overview

    def counted(self: OverviewHandlers, *args: object) -> str:
        nonlocal made
        made += 1
        return written(self, *args)  # type: ignore[arg-type]

    monkeypatch.setattr(OverviewHandlers, "_render_overview", counted)
    for name in (
        "peers.cluster_figures.REFRESH_MIN_S",
        "peers.cluster_figures.REFRESH_MAX_S",
        "endpoints.overview.SLOW_BUILD_S",
    ):
        monkeypatch.setattr(f"lb.admin.{name}", 60.0)

    first = admin_api.get("/v1/overview").body
    assert [admin_api.get("/v1/overview").body for _ in range(5)] == [first] * 5
    assert made == 1
    admin_api.ask("PATCH", "/v1/upstreams/app/backends/127.0.0.1:9001", {"state": "draining"})
    changed = admin_api.get("/v1/overview").plain["upstreams"][0]["backends"][0]
    assert changed["state"] == "draining"


def test_responses_are_built_one_at_a_time_despite_changes(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If backends change each second and a response takes as long, no time would be left."""
    begun, resume = threading.Semaphore(0), threading.Event()
    at_once: list[int] = []
    written = OverviewHandlers._render_overview

    def slow(self: OverviewHandlers, *args: Any) -> str:
        at_once.append(0)
        begun.release()
        resume.wait(60)
        at_once.pop()
        return written(self, *args)

    monkeypatch.setattr(OverviewHandlers, "_render_overview", slow)
    with ThreadPoolExecutor(8) as pool:
        responses = [pool.submit(admin_api.get, "/v1/overview")]
        assert begun.acquire(timeout=60)
        for weight in range(2, 6):
            admin_api.ask("PATCH", "/v1/upstreams/app/backends/127.0.0.1:9001", {"weight": weight})
            responses.append(pool.submit(admin_api.get, "/v1/overview"))
        admin_api.ask("PATCH", "/v1/upstreams/app/backends/127.0.0.1:9001", {"weight": 9})
        assert len(at_once) == 1
        resume.set()
        weights = [each.result().plain["upstreams"][0]["backends"][0]["weight"] for each in responses]

    assert weights == [9] * 5


def test_change_invalidates_a_response_later_if_it_was_slow_to_build() -> None:
    def made(took: float) -> CachedResponse:
        response = CachedResponse(0.9)
        response.task = Future()  # type: ignore[assignment]
        assert response.is_fresh(1.0, "new"), "it will have that"
        response.mark_started(1.0, "old")
        assert (response.is_fresh(1.0, "old"), response.is_fresh(1.0, "new")) == (True, False)
        response.task.set_result("")
        response.build_s = took
        return response

    short, long = made(0.01), made(1.0)
    assert not short.is_fresh(1.02, "new")
    assert long.is_fresh(2.9, "new")
    assert not long.is_fresh(3.1, "new")
    assert long.is_fresh(20.0, "old")


EXPLAINED = {"method": "GET", "url": "http://shop.example/"}
LONG = {  # The steps that take a second with thousands of upstreams.
    "GET /v1/config": "lb.config.sections.schema:Config.model_dump_json",
    "POST /v1/explain": "lb.admin.endpoints.instance_actions:explain_request",
    "GET /v1/cluster/backup": "harness.admin_api:to_dict",
    "POST /v1/cluster/restore": "lb.admin.endpoints.cluster:parse_new_backup",
    "GET /metrics": "lb.admin.endpoints.metrics:controller_metrics",
}


@pytest.mark.parametrize("asked", LONG)
def test_slow_steps_run_off_the_event_loop(
    trusted: AdminHarness, monkeypatch: pytest.MonkeyPatch, asked: str
) -> None:
    """The loop must keep handling leases and cluster heartbeats."""
    backup = trusted.get("/v1/cluster/backup").plain
    made = pkgutil.resolve_name(LONG[asked])
    on_loop: list[bool] = []

    def noted(*args: Any, **named: Any) -> Any:
        on_loop.append(asyncio._get_running_loop() is not None)
        return made(*args, **named)

    monkeypatch.setattr(LONG[asked].replace(":", "."), noted)
    method, path = asked.split()
    body = {"POST /v1/explain": EXPLAINED, "POST /v1/cluster/restore": backup}.get(asked)

    assert trusted.ask(method, path, body).status == 200
    assert not on_loop[-1]


def test_concurrent_scrapes_share_a_response(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`admin.probe_address` is unauthenticated, and a response can take a second to build."""
    come, resume = threading.Semaphore(0), threading.Event()
    texts: list[tuple[bytes, str]] = []

    def slow(*args: Any) -> Any:
        resume.wait(60)
        texts.append(render_metrics(*args))
        return texts[-1]

    def asked(accept: str) -> bool:
        come.release()
        return wants_openmetrics(accept)

    monkeypatch.setattr(metrics, "render_metrics", slow)
    monkeypatch.setattr(metrics, "wants_openmetrics", asked)
    with ThreadPoolExecutor(5) as pool:
        responses = [pool.submit(admin_api.get, "/metrics") for _ in range(5)]
        assert all(come.acquire(timeout=60) for _ in responses)
        resume.set()
        assert {each.result().body for each in responses} == {texts[0][0]}

    assert len(texts) == 1


def test_history_starts_with_its_first_second(admin_api: AdminHarness) -> None:
    history, reading = TrafficHistory(admin_api.instance), admin_api.instance.read_counters()
    history.take_sample(reading)
    assert history.newest is not None
    soon = CounterSample(history.newest.at + 1.0, reading)

    assert len(history.report_with_partial_point(soon).points) == 1, "what has begun"
    for _ in range(3):
        history.take_sample(reading)
    assert not history.is_starting
    assert len(history.report(soon.at).points) == 3


def test_rates_are_differences_between_two_readings() -> None:
    memory = create_metrics_memory()
    meters = MetricsWriter(memory)
    labels = {"listener": "web", "route": "", "upstream": "app", "method": "GET"}
    ok, bad = (meters.counter("lb_requests_total", **labels, code=code) for code in ("200", "502"))
    took = meters.histogram("lb_request_duration_seconds", route="", upstream="app")
    streams = meters.counter("lb_http2_streams_total", listener="web")
    meters.view[ok] += 1000
    reading = MetricsSnapshot([memory])
    before = CounterSample(100.0, reading.new_snapshot())
    meters.view[ok] += 40
    meters.view[bad] += 10
    meters.view[streams] += 30
    meters.observe(took, 0.02)

    span = Figures.between(before, CounterSample(110.0, reading.new_snapshot()))
    traffic: dict[str, Any] = {**traffic_rates(span), **span.latency()}
    os.close(memory)

    assert {name: traffic[name] for name in ("2xx", "4xx", "5xx", "http2")} == {
        "2xx": 4.0,
        "4xx": 0.0,
        "5xx": 1.0,
        "http2": 3.0,
    }
    assert 10 < traffic["p99_ms"] <= 25


def test_cache_statistics_are_counted_by_route() -> None:
    memory = create_metrics_memory()
    meters, reading = MetricsWriter(memory), MetricsSnapshot([memory])
    before = CounterSample(100.0, reading.new_snapshot())
    for result, count in {"hit": 20, "collapsed": 5, "stale": 5, "revalidated": 7, "miss": 9}.items():
        slot = meters.counter("lb_cache_requests_total", route="shop", result=result)
        meters.view[slot] += count

    assert cache_hits_per_second(Figures.between(before, CounterSample(110.0, reading.new_snapshot()))) == {
        "shop": 3.0
    }
    os.close(memory)


def test_history_holds_only_the_last_hour(admin_api: AdminHarness) -> None:
    history = TrafficHistory(admin_api.instance)
    for _ in range(400):
        history.take_sample(admin_api.instance.read_counters())

    plain = merge_histories(Replies({"a": history.report(monotonic())}, {}))

    assert len(plain["points"]) == 360
    assert len(plain["points"][0]) == len(COLUMNS)
    assert admin_api.get("/v1/traffic").plain["columns"] == list(COLUMNS)


def test_one_exception_does_not_stop_the_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    again = threading.Event()
    turns = 0

    def turn(_: TrafficHistory, reading: MetricsSnapshot) -> None:
        nonlocal turns
        turns += 1
        if turns == 1:
            raise ValueError("a worker's counters make no sense")
        again.set()

    monkeypatch.setattr(TrafficHistory, "take_sample", turn)
    monkeypatch.setattr(tasks, "RESTART_DELAY_S", 0.01)
    with admin_harness_in(tmp_path):
        assert again.wait(60)
