"""The alarms, the figures and the readiness of an instance whose upstream has a standby."""

from typing import Any

import pytest

from admin.tier_estate import MAIN, STANDBY, close_loop, drain, eject, set_up_tiers
from harness.admin_api import AdminHarness
from harness.peer_reports import status_report
from harness.waiting import until
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import REQUEST, CounterSample, Figures
from lb.admin.stats.recent_stats import TrafficStats
from lb.admin.stats.slowdowns import automatic_limits, full_queues, slow_instances
from lb.alarms.upstream_facts import upstreams_with_unsampled_clients
from lb.balance.overload.governor import Change
from lb.cluster.transport.rpc import Replies
from lb.control.traffic.readiness import ISOLATED_AFTER_S, IsolationDetector
from lb.model import Health
from lb.telemetry.metric_names import FAMILIES
from lb.telemetry.metrics import MetricsSnapshot, MetricsWriter, create_metrics_memory

pytestmark = pytest.mark.core


# Alarms


def outages(admin_api: AdminHarness) -> list[str]:
    alarms = admin_api.get("/v1/status").plain["alarms"]
    return sorted(each["text"] for each in alarms if each["alarm"] == "upstream-down")


@pytest.mark.parametrize(("upstream", "address"), [("main", MAIN), ("standby", STANDBY)])
def test_a_drained_tier_raises_no_alarm_while_another_serves(
    admin_api: AdminHarness, upstream: str, address: str
) -> None:
    set_up_tiers(admin_api)
    machine = {"machine": address.removesuffix(":80"), "state": "draining"}
    assert admin_api.ask("PATCH", "/v1/backends", machine).status == 200
    admin_api.set_health(upstream, address, Health.UNHEALTHY, "status 503")

    assert outages(admin_api) == []


def test_a_drained_tier_is_down_once_its_standby_fails(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    close_loop(admin_api)
    drain(admin_api, "main")
    assert outages(admin_api) == []
    admin_api.set_health("main", MAIN, Health.UNHEALTHY, "status 503")
    admin_api.set_health("standby", STANDBY, Health.UNHEALTHY, "connection refused")

    assert outages(admin_api) == [
        "main is down: its only backend is out of service",
        "standby is down: its only backend refuses connections",
    ]


def test_a_tier_that_fails_undrained_is_down(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    admin_api.set_health("main", MAIN, Health.UNHEALTHY, "connection refused")

    assert outages(admin_api) == ["main is down: its only backend refuses connections"]


def test_an_ejected_tier_is_not_called_out_of_service(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    eject(admin_api, "main", MAIN)
    assert outages(admin_api) == ["main is down: its only backend is ejected, because its requests fail"]

    admin_api.ask("PUT", "/v1/upstreams/main/backends/10.0.0.3:80")
    admin_api.set_health("main", "10.0.0.3:80", Health.UNHEALTHY, "connection refused")
    assert outages(admin_api) == ["main is down: both backends are unhealthy or ejected"]


def test_the_status_tells_the_alarms_which_backends_are_backups(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    admin_api.ask("PUT", "/v1/upstreams/main/backends/10.0.0.3:80", {"backup": True})
    backends = admin_api.instance.store.registry.upstreams["main"].backends

    statuses = map(StatusReader(admin_api.instance, "main").status, backends.values())

    assert [each.backup for each in statuses] == [False, True]


# Readiness


def reason_to_withdraw(admin_api: AdminHarness, **peer: Any) -> str:
    detector = IsolationDetector(admin_api.instance, lambda: {"b": status_report(**peer)}, lambda: None)
    detector.check(0.0)
    detector.check(ISOLATED_AFTER_S)
    assert not (detector.can_reach_first_tier and detector.reason), "the others rely on this member"
    return detector.reason


ABLE = {"can_reach_backends": True, "can_reach_first_tier": True}


@pytest.mark.parametrize("is_loop", [False, True])
def test_a_member_with_only_a_standby_withdraws_while_another_has_a_first_tier(
    admin_api: AdminHarness, is_loop: bool
) -> None:
    set_up_tiers(admin_api, standby="")
    if is_loop:
        close_loop(admin_api)
    assert not reason_to_withdraw(admin_api, **ABLE)

    admin_api.set_health("main", MAIN, Health.UNHEALTHY)

    expected = "this instance can reach only standbys, although member b can reach a first tier"
    assert reason_to_withdraw(admin_api, **ABLE) == expected
    # A member of release 1.1 sends the same report, whatever it reaches.
    assert not reason_to_withdraw(admin_api, can_reach_backends=True)


def test_needs_backends_counts_a_standby(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api, more="[instance]\nneeds_backends = true")
    admin_api.set_health("main", MAIN, Health.UNHEALTHY)
    assert not reason_to_withdraw(admin_api)

    admin_api.set_health("standby", STANDBY, Health.UNHEALTHY)
    assert reason_to_withdraw(admin_api) == "this instance cannot reach any usable backend"


def test_a_reload_can_make_a_standby_a_first_tier(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    detector = IsolationDetector(admin_api.instance, dict, lambda: None)
    detector.check(0.0)
    set_up_tiers(admin_api, more='[route.own]\npath = "/own/"\nupstream = "standby"')
    admin_api.set_health("main", MAIN, Health.UNHEALTHY)

    detector.check(1.0)

    assert detector.can_reach_first_tier


# Figures

Count = tuple[str, int, dict[str, str]]
FAILED_OVER: Count = "lb_failovers_total", 100, {"upstream": "main", "failover": "standby"}


def figures_of(*counts: Count, seconds: float = 0.0) -> Figures:
    """Return ten seconds of figures. The requests for `main` take `seconds`."""
    with open(create_metrics_memory(), "rb") as memory:
        meters, reading = MetricsWriter(memory.fileno()), MetricsSnapshot([memory.fileno()])
        before = CounterSample(0.0, reading.new_snapshot())
        for name, count, labels in counts:
            allocate = meters.counter if name.endswith("_total") else meters.gauge
            meters.view[allocate(name, **dict.fromkeys(FAMILIES[name].labels, "") | labels)] += count
        for _ in range(10):
            meters.observe(meters.histogram(REQUEST, route="", upstream="main"), seconds)
        own = Figures.between(before, CounterSample(10.0, reading.new_snapshot()))
        return Figures.sum_of([own.report()])


def failures_in_standby(count: int, code: str, outcome: str) -> list[Count]:
    labels = {"upstream": "main", "code": code, "outcome": outcome}
    return [
        ("lb_requests_total", count, {"upstream": "main", "code": code}),
        ("lb_failures_total", count, labels),
        ("lb_failover_failures_total", count, labels | {"failover": "standby"}),
    ]


def stats_of(figures: Figures) -> TrafficStats:
    return TrafficStats(figures, figures.totals, Replies({}, {}), {})


def test_an_automatic_limit_has_the_figures_of_its_own_tier() -> None:
    figures = figures_of(
        ("lb_automatic_limit", 4, {"upstream": "main"}),
        ("lb_automatic_limit", 4, {"upstream": "standby"}),
        ("lb_requests_total", 80, {"upstream": "main", "code": "200"}),
        ("lb_backend_requests_total", 100, {"upstream": "standby", "code": "2xx"}),
        *failures_in_standby(20, "499", "ok"),
        *failures_in_standby(10, "499", "client_closed"),
        *failures_in_standby(40, "503", "queue_timeout"),
    )

    texts = automatic_limits(figures)

    assert " 0.0 requests per second were served and 0.0 failed." in texts["main"]
    assert " 8.0 requests per second were served and 7.0 failed." in texts["standby"]


def test_failures_in_a_standby_are_reported_there() -> None:
    figures = figures_of(*failures_in_standby(40, "503", "queue_timeout"))

    assert list(full_queues(figures)) == ["standby"]
    assert stats_of(figures).describe_failures().endswith("40 queue_timeout at upstream standby")


def test_the_dashboard_shows_the_5xx_of_a_standby_in_its_row(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    meters = admin_api.instance.meters
    admin_api.get("/v1/overview")
    for name, count, labels in failures_in_standby(40, "502", "backend_reset"):
        meters.view[meters.counter(name, **dict.fromkeys(FAMILIES[name].labels, "") | labels)] += count

    def failing() -> list[str]:
        return [each["name"] for each in admin_api.get("/v1/overview").plain["upstreams"] if each["5xx"]]

    assert until(failing, "the failures") == ["standby"]


def test_a_slower_standby_does_not_make_its_instance_slow() -> None:
    fast = figures_of(seconds=0.005)

    assert list(slow_instances({"a": fast, "b": figures_of(seconds=0.4), "c": fast}))
    assert not list(slow_instances({"a": fast, "b": figures_of(FAILED_OVER, seconds=0.4), "c": fast}))


def test_tcp_connections_that_have_failed_over_are_clients_of_the_standby(admin_api: AdminHarness) -> None:
    set_up_tiers(admin_api)
    config = admin_api.instance.config
    listener = config.listener["web"].model_copy(update={"protocol": "tcp"})
    config = config.model_copy(update={"listener": {"web": listener}})

    assert "standby" in upstreams_with_unsampled_clients(config, figures_of(FAILED_OVER))


def test_the_end_of_a_limit_claims_no_recovery() -> None:
    assert Change.CALM.value.endswith("because no request has been held for 10 s")
