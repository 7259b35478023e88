"""Every view agrees on whether a backend is usable, and why not."""

from collections.abc import Callable

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from lb.admin.stats.backend_status import HEALTH_ORDER, combine_check_statuses
from lb.balance.outlier import Ejection
from lb.cli.observe.top_view import TopViewState
from lb.health.prober import CheckStatus, LastCheck
from lb.model import Health

pytestmark = pytest.mark.core

KEY = "127.0.0.1:9002"
PATH = f"/v1/upstreams/app/backends/{KEY}"
EARLIER = LastCheck(at=10.0, ok=True, reason="status 200", duration_ms=1.0)
LATER = LastCheck(at=20.0, ok=False, reason="connection refused", duration_ms=2.0)


def fails_its_checks(admin_api: AdminHarness) -> None:
    admin_api.set_health("app", KEY, Health.UNHEALTHY, "status 503")


def is_ejected(admin_api: AdminHarness) -> None:
    admin_api.instance.ejections = {"app": {KEY: Ejection(0.0, 1e12, 1, "timeout", 0)}}


def is_forced_down(admin_api: AdminHarness) -> None:
    admin_api.ask("POST", f"{PATH}/override", {"to": "down"})


def is_drained(admin_api: AdminHarness) -> None:
    admin_api.ask("PATCH", f"{PATH}?note=new+kernel", {"state": "draining"})


def is_draining(admin_api: AdminHarness) -> None:
    is_drained(admin_api)
    meters = admin_api.instance.meters
    meters.view[meters.gauge("lb_backend_requests_in_flight", upstream="app", backend=KEY)] += 1


def has_no_weight(admin_api: AdminHarness) -> None:
    admin_api.ask("PATCH", PATH, {"weight": 0})


def fails_requests(admin_api: AdminHarness) -> None:
    meters, labels = admin_api.instance.meters, {"upstream": "app", "backend": KEY, "code": "5xx"}
    meters.view[meters.counter("lb_backend_requests_total", **labels)] += 7


def is_forced_up(admin_api: AdminHarness) -> None:
    fails_its_checks(admin_api)
    admin_api.ask("POST", f"{PATH}/override", {"to": "up"})


@pytest.mark.parametrize(
    ("happens", "usable", "why"),
    [
        (fails_its_checks, False, "status 503"),
        (is_ejected, False, "ejected: its responses time out"),
        (is_forced_down, False, "forced down on this instance only"),
        (is_draining, False, "new kernel"),
        (is_drained, False, "drained"),
        (has_no_weight, False, "its weight is 0"),
        (fails_requests, True, "7 of its last 7 requests failed"),
        (is_forced_up, True, "forced up on this instance only"),
    ],
)
def test_every_view_reports_the_same_state_and_reason(
    admin_api: AdminHarness, happens: Callable[[AdminHarness], None], usable: bool, why: str
) -> None:
    happens(admin_api)

    overview = admin_api.get("/v1/overview").plain
    [row] = [each for each in overview["upstreams"][0]["backends"] if each["key"] == KEY]
    [line] = [each for each in TopViewState(overview).body_lines(200) if each.row == ("app", KEY)]
    shown = admin_api.get(PATH).plain
    metrics = admin_api.get("/metrics").body.decode()
    texts = [run(*words, admin_api=admin_api).stdout for words in (["status"], ["backend", "list", "app"])]

    assert (row["usable"], shown["usable"]) == (usable, usable)
    assert f'lb_backend_up{{backend="{KEY}",upstream="app"}} {float(usable)}' in metrics
    assert f"app: {1 + usable} of 2 backends usable" in texts[0]
    for text in (row["reason"], shown["reason"], line.text, *texts):
        assert why in text


def test_unhealthy_backend_also_shows_its_lookup_failure(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If lookups fail, the refused connection may be due to an outdated address."""
    monkeypatch.setattr(admin_api.instance, "dns_problem", lambda _: "10.0.0.2 does not answer")
    admin_api.set_health("app", KEY, Health.UNHEALTHY, "connection refused")

    text = run("status", admin_api=admin_api).stdout

    assert "connection refused; 10.0.0.2 does not answer" in text


@pytest.mark.parametrize("health", HEALTH_ORDER)
def test_single_endpoint_needs_no_combining(health: Health) -> None:
    """`StatusReader` relies on this to skip the call."""
    for check in (CheckStatus(health), CheckStatus(health, LATER, 3, 4, 5.0, 6.0, denied=True)):
        assert combine_check_statuses([check]) == check


def test_backend_is_as_healthy_as_its_best_endpoint() -> None:
    healthy = CheckStatus(Health.HEALTHY, EARLIER, passed=3, failed=1, since=5.0, down_s=2.0)
    unhealthy = CheckStatus(Health.UNHEALTHY, LATER, passed=1, failed=4, since=9.0, down_s=7.0)

    assert combine_check_statuses([unhealthy, healthy]) == CheckStatus(
        Health.HEALTHY, LATER, 4, 5, 5.0, 2.0, False
    )
    assert combine_check_statuses([]) == CheckStatus(Health.CHECKING)
