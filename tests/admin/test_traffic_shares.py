"""Each backend's actual and configured share of the traffic, and the reason for a difference."""

from typing import cast

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from harness.waiting import until
from lb.admin import api_types as api
from lb.admin.stats.traffic_shares import REASONS, ShareSample, compare_shares
from lb.cli.demo.demo import share_changes

pytestmark = pytest.mark.core

USUAL = ShareSample(weight=1, requests=300)
AVOIDED = USUAL._replace(requests=20)


@pytest.mark.parametrize(
    ("odd", "follows_load", "cause"),
    [
        (USUAL._replace(requests=280, symptom="slow"), True, ""),
        (USUAL._replace(weight=3, requests=900), True, ""),
        (ShareSample(0, 0, known_cause="backup"), True, ""),
        (ShareSample(0, 50, known_cause="backup"), True, "backup"),
        (AVOIDED._replace(symptom="rejecting"), True, "failing"),
        (AVOIDED._replace(symptom="slow"), True, "slow"),
        (AVOIDED._replace(symptom="slow"), False, "affinity"),
        (ShareSample(1, 0, symptom="hung"), True, "hung"),
        (AVOIDED._replace(symptom="failing", known_cause="ejected"), True, "ejected"),
        (AVOIDED._replace(has_changed=True), True, "changed"),
        (AVOIDED, True, "busy"),
        (USUAL._replace(requests=900), True, "others"),
    ],
)
def test_cause_of_a_difference(odd: ShareSample, follows_load: bool, cause: str) -> None:
    assert (
        compare_shares({"a": odd, "b": USUAL, "c": USUAL}, follows_load=follows_load)["a"]["cause"] == cause
    )


@pytest.mark.parametrize(("odd", "cause"), [(AVOIDED, "zone"), (AVOIDED._replace(symptom="slow"), "slow")])
def test_zones_explain_a_small_share_without_symptoms(odd: ShareSample, cause: str) -> None:
    shares = compare_shares({"a": odd, "b": USUAL}, follows_load=True, prefers_zone=True)

    assert shares["a"]["cause"] == cause


@pytest.mark.parametrize(
    "changed",
    [ShareSample(0, 300, known_cause="unusable", has_changed=True), ShareSample(1, 900, has_changed=True)],
    ids=["drained", "weight lowered"],
)
def test_change_of_one_backend_casts_no_suspicion_on_the_others(changed: ShareSample) -> None:
    def causes(second: ShareSample) -> list[str]:
        shares = compare_shares({"a": USUAL, "b": second, "c": changed}, follows_load=True)
        return [shares[key]["cause"] for key in "ab"]

    assert causes(USUAL) == ["", ""]
    assert causes(AVOIDED) == ["", "busy"]


def test_idle_upstream_has_only_configured_shares() -> None:
    shares = compare_shares({"a": ShareSample(3, 0), "b": ShareSample(1, 0)}, follows_load=True)

    assert shares["a"] == {"actual": None, "configured": 0.75, "cause": "", "reason": ""}


def test_commands_dashboard_and_metrics_show_the_share(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    fast, slow = admin_api.instance.store.registry.upstreams["app"].backends
    until(lambda: admin_api.get("/v1/overview").plain["coverage"]["window_s"], "the first sample")
    for key, count, seconds in ((fast, 95, 0.01), (slow, 5, 0.03)):
        labels = {"upstream": "app", "backend": key}
        meters.view[meters.counter("lb_backend_requests_total", **labels, code="2xx")] += count
        meters.observe(meters.histogram("lb_backend_first_byte_seconds", **labels), seconds)
    until(lambda: "5%/50%" in run("backend", "list", "app", admin_api=admin_api).stdout, "the share")

    assert REASONS["slow"] in run("backend", "list", "app", admin_api=admin_api).stdout
    explained = run("explain", "GET", "http://localhost/", admin_api=admin_api).stdout
    assert f"{slow} received 5% of recent requests (configured: 50%): {REASONS['slow']}" in explained
    until(lambda: b"slowly" in admin_api.get("/v1/overview").body, "the next overview")
    [row] = [each for each in admin_api.get("/v1/overview").plain["upstreams"] if each["name"] == "app"]
    assert [each["share"]["cause"] for each in row["backends"]] == ["others", "slow"]
    metrics = admin_api.get("/metrics").body.decode()
    assert f'lb_backend_share_ratio{{backend="{slow}",upstream="app"}} 0.05' in metrics
    assert f'lb_backend_configured_share_ratio{{backend="{slow}",upstream="app"}} 0.5' in metrics
    assert f'lb_backend_share_differs{{backend="{slow}",reason="slow",upstream="app"}} 1' in metrics


def test_demo_does_not_mistake_a_deploy_for_a_recovery() -> None:
    avoided: dict[str, float] = {}
    counts = []
    for actual, configured, cause in ((0.24, 0.33, "slow"), (0.23, 0.25, None), (0.32, 0.33, None)):
        share = {"actual": actual, "configured": configured, "cause": cause, "reason": ""}
        counts.append(len(list(share_changes([cast("api.Backend", {"name": "a", "share": share})], avoided))))

    assert counts == [1, 0, 1]


def test_demo_reports_once_that_traffic_leaves_and_returns() -> None:
    avoided: dict[str, float] = {}
    slow = AVOIDED._replace(symptom="slow")
    lines: list[str] = []
    for sample in (USUAL, slow, slow, AVOIDED, USUAL, USUAL):
        share = compare_shares({"a": sample, "b": USUAL}, follows_load=True)["a"]
        lines += share_changes([cast("api.Backend", {"name": "a", "share": share})], avoided)

    assert [each.partition(",")[0] for each in lines] == [
        "traffic is leaving backend a",
        "traffic has returned to backend a",
    ]


@pytest.mark.parametrize("counts", [(0, 0), (52, 48), (95, 5)])
def test_single_backend_has_the_same_figures_as_in_its_upstream(
    counts: tuple[int, int], admin_api: AdminHarness
) -> None:
    meters, keys = admin_api.instance.meters, admin_api.instance.store.registry.upstreams["app"].backends
    until(lambda: admin_api.get("/v1/overview").plain["coverage"]["window_s"], "the first sample")
    for key, count in zip(keys, counts, strict=True):
        labels = {"upstream": "app", "backend": key}
        meters.view[meters.counter("lb_backend_requests_total", **labels, code="5xx")] += count
        meters.observe(meters.histogram("lb_backend_first_byte_seconds", **labels), 0.01)

    singles = [admin_api.get(f"/v1/upstreams/app/backends/{key}").plain for key in keys]

    assert singles == admin_api.get("/v1/upstreams/app").plain["backends"]
