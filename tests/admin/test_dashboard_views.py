"""The dashboard in a real browser against a scripted admin API."""

import json
import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, expect

from admin import dashboard_fixture
from admin.dashboard_fixture import group, member
from admin.dashboard_harness import (
    WAIT_TIMEOUT_MS,
    SampleAdmin,
    View,
    chromium,
    first_event_frame,
    stage,
    view_of,
)
from harness.waiting import until
from lb.support.json_types import JsonDict

# Screenshot directory; `make -f tools/Makefile pictures` sets docs/pictures.
PICTURES = os.environ.get("LB_PICTURES", "")
SIZES = {"wide": 1280, "narrow": 390}

pytestmark = pytest.mark.needs("chromium")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture
def fake() -> Iterator[SampleAdmin]:
    with stage() as made:
        yield made


@pytest.fixture
def view(browser: Browser, fake: SampleAdmin) -> Iterator[View]:
    with view_of(browser, f"http://{fake.address}/") as opened:
        yield opened
        assert opened.abroad == []


def with_group(**more: Any) -> JsonDict:
    return {**dashboard_fixture.overview(), "cluster": group() | more}


def event(number: int, text: str, **more: Any) -> str:
    plain = {"revision": number, "at": 1.0, "kind": "put-backend", "text": text, **more}
    return f"id: {number}\ndata: {json.dumps(plain)}\n\n"


@pytest.mark.parametrize(
    ("size", "scheme"),
    [
        ("wide", "light"),
        ("narrow", "dark"),
        pytest.param("wide", "dark", marks=pytest.mark.long("only combines the other cases differently")),
        pytest.param("narrow", "light", marks=pytest.mark.long("only combines the other cases differently")),
    ],
)
def test_every_view_fits_and_is_rendered(
    browser: Browser, fake: SampleAdmin, tmp_path: Path, size: str, scheme: str
) -> None:
    directory = Path(PICTURES) if PICTURES else tmp_path
    with view_of(browser, f"http://{fake.address}/", SIZES[size], scheme) as view:
        for name, shows in {
            "overview": "shop",
            "sites": "oidc on /admin/",
            "upstreams": "connection refused",
            "traffic": "api.shop.example",
            "requests": "HTTP/2 from 203.0.113.9",
            "cluster": "3 of 3 instances responding",
            "changes": "backup on db1",
            "instance": "/etc/lb/lb.toml",
        }.items():
            view.open(name)
            view.expect_text(f"#view-{name}", shows)
            assert view.fits_the_screen()
            assert view.tab.evaluate("scrollY") == 0, "its top is to be seen"
            if name in ("overview", "upstreams") or (
                name in ("sites", "traffic") and (size, scheme) == ("wide", "light")
            ):
                view.expect_text("#tiles", "1,063")
                expect(view.tab.locator("#events-state")).to_have_text(
                    re.compile("connected|connection lost"), timeout=WAIT_TIMEOUT_MS
                )
                view.tab.screenshot(path=directory / f"{name}-{size}-{scheme}.png")
        ground = view.tab.evaluate("getComputedStyle(document.body).backgroundColor")

        assert (sum(map(int, ground[4:-1].split(","))) < 200) == (scheme == "dark")
        assert view.errors == []
        assert view.abroad == []


def test_traffic_is_summed_until_an_instance_is_selected(view: View, fake: SampleAdmin) -> None:
    def selections(path: str) -> list[str]:
        return [each.query["instance"] for each in fake.asked if each.path == path]

    view.open()
    view.expect_text("#coverage", "the last 34 s. Traffic is from lb-1, lb-2, lb-3;")
    assert {*selections("/v1/overview"), *selections("/v1/traffic")} == {"*"}

    coverage = {"instances": [], "unresponsive": {"lb-3": "not responding"}, "window_s": 1.0}
    fake.respond("GET /v1/overview", {**dashboard_fixture.overview(), "coverage": coverage})
    view.tab.select_option("#instance", "lb-3")

    view.expect_text("#coverage", "there was no response: lb-3")
    until(lambda: selections("/v1/overview")[-1] == selections("/v1/traffic")[-1] == "lb-3", "both follow")


def test_upstream_shows_its_primary_and_replicas(view: View, fake: SampleAdmin) -> None:
    overview = dashboard_fixture.overview()
    upstream = overview["upstreams"][0]
    upstream["primary"] = {
        "mode": "follow",
        "address": "10.0.0.6:5432",
        "since": None,
        "open": True,
        "alone": True,
        "candidates": [],
    }
    upstream["backends"][0]["role"] = "replica"
    fake.respond("GET /v1/overview", overview)

    view.open("upstreams")

    view.expect_text("#view-upstreams", "primary 10.0.0.6:5432, chosen without a quorum")
    view.expect_text("#view-upstreams", "replica")


def test_banner_names_down_backends_and_slowdowns(view: View, fake: SampleAdmin) -> None:
    overview = dashboard_fixture.overview()
    overview["problems"] = dashboard_fixture.problems(
        ("backend-down", "shop/web-2", "web-2: refused"),
        traffic=[("instance-slow", "cluster", "instance lb-2 is slow")],
    )
    overview["traffic"] |= {
        "recent_requests": 357,
        "recent_errors": 16,
    }
    fake.respond("GET /v1/overview", overview)

    view.open()

    view.expect_text("#alarms", "web-2: refused (warning, since ")
    view.expect_text("#alarms", "instance lb-2 is slow")
    view.expect_text("#tiles", "4.5 %")


def test_tcp_backend_has_no_status_classes(view: View, fake: SampleAdmin) -> None:
    overview = dashboard_fixture.overview()
    tcp, http = overview["upstreams"][0]["backends"][:2]
    tcp["responses"] = {}
    fake.respond("GET /v1/overview", overview)

    view.open("upstreams")

    expect(view.row(http["address"]).locator(".classes")).to_be_visible(timeout=WAIT_TIMEOUT_MS)
    expect(view.row(tcp["address"]).locator(".classes")).to_be_hidden()
    assert view.errors == []


def test_members_are_shown_and_followed(view: View, fake: SampleAdmin) -> None:
    view.open("cluster")

    view.expect_text("#cluster-state", "3 voters: 1 can fail without losing the quorum")
    view.expect_text("#cluster-facts", "leader lb-2, term 3, revision 31, committed 4410, applied 4410")
    view.expect_text(view.row("10.0.9.2:9901"), "leader")
    view.expect_text(view.row("api/10.0.1.22:9000"), "unhealthy")
    view.expect_text("#facts", "follower, leader lb-2")
    now = [member("lb-1"), member("lb-2", lag=7), member("lb-4", role="learner")]
    now[0] |= {"last_contact_ms": 61_000, "live": False}
    fake.respond("GET /v1/overview", with_group(members=now))
    view.expect_text(view.row("10.0.9.1:9901"), "1m 1s ago")
    view.expect_text(view.row("10.0.9.4:9901"), "learner")
    expect(view.row("10.0.9.3:9901")).to_have_count(0)
    assert view.errors == []


@pytest.mark.parametrize("width", [861, 1024, 1280])
def test_actions_stay_visible_next_to_long_names(browser: Browser, fake: SampleAdmin, width: int) -> None:
    """Column headers also stay visible while scrolling."""
    names = [f"ip-10-77-0-{i}.eu-central-1.compute.internal:8080" for i in range(60)]
    many = dashboard_fixture.upstream("many", [dashboard_fixture.backend(name, name, 1.0) for name in names])
    now = with_upstream(many)
    now["cluster"]["members"][0]["name"] = "lb-1.frankfurt.infrastructure.example"
    fake.respond("GET /v1/overview", now)
    with view_of(browser, f"http://{fake.address}/", width) as view:
        for name, last in (("upstreams", names[-1]), ("cluster", "lb-3")):
            view.open(name)
            cell = view.row(last).first.locator("td.acts")
            cell.scroll_into_view_if_needed(timeout=WAIT_TIMEOUT_MS)
            box = cell.bounding_box()
            assert box is not None
            assert box["x"] + box["width"] <= width, name
            if name == "upstreams" and width >= 1200:
                expect(view.tab.get_by_role("columnheader", name="p99")).to_be_in_viewport()


def test_outlier_backend_is_highlighted(view: View) -> None:
    view.open("upstreams")
    view.expect_text(view.row("10.0.1.23:9000"), "responds in 46 ms (upstream median: 11 ms)")

    expect(view.tab.locator("td.odd")).to_have_text(["46 ms"])
    expect(view.row("10.0.1.23:9000").locator("[data-title=Share]")).to_contain_text(" %of ")


def test_zones_and_the_share_that_crosses_them_are_shown(view: View, fake: SampleAdmin) -> None:
    backends = [
        dashboard_fixture.backend(f"zoned-{number}", f"10.1.0.{number}:80", 1.0) | {"zones": zones}
        for number, zones in enumerate([["a"], ["a", "b"], []])
    ]
    zones = {"own": "a", "preferred": True, "crossing": 0.18}
    fake.respond("GET /v1/overview", with_upstream(dashboard_fixture.upstream("app", backends, zones=zones)))

    view.open("upstreams")

    view.expect_text("#upstream-panels", "18 % cross zones")
    for number, text in enumerate(["zone a", "zones a, b", "no zone"]):
        view.expect_text(view.row(f"zoned-{number}"), text)
    assert view.errors == []


def test_routes_cache_and_status_classes_are_shown(view: View) -> None:
    view.open("traffic")
    api = view.tab.locator("#routes tr", has_text="api.shop.example")
    view.expect_text(api, "to api 90%, search 10% (split by request, set at runtime)")
    expect(api.locator("[data-title=Match] div")).to_have_text(["host api.shop.example", "path /v1/"])
    expect(api.locator("[data-title=Plugins] div")).to_have_text(["jwt", "rate_limit"])
    view.expect_text("#cache-facts", "39.4 MiB of 64.0 MiB")
    expect(view.tab.locator("#cache td")).to_have_text(
        ["shop", "25 %", "213", "18.1M", "9,200", "31,000", "0", "2.40M", "51.0M"]
    )

    view.open("upstreams")
    view.expect_text(view.row("shop-1"), "2xx 17M")
    expect(view.row("shop-1").locator(".classes span")).to_have_text(
        ["2xx 17M", "3xx 731K", "4xx 548K", "5xx 0"]
    )
    assert view.errors == []


def test_holders_of_virtual_addresses_are_shown(view: View, fake: SampleAdmin) -> None:
    addresses = [
        {"address": "10.0.0.100", "holders": ["lb-2"], "unknown": []},
        {"address": "fd00::100", "holders": [], "unknown": ["lb-3"]},
    ]
    fake.respond("GET /v1/overview", with_group(virtual_addresses=addresses))
    view.open("cluster")

    expect(view.tab.locator("#virtual-addresses")).to_be_visible()
    for text in ("10.0.0.100", "lb-2", "no holder", "no answer from lb-3"):
        view.expect_text("#virtual-addresses", text)


def test_cluster_that_tolerates_no_failure_is_not_green(view: View, fake: SampleAdmin) -> None:
    fake.respond(
        "GET /v1/overview", with_group(members=[member("lb-1"), member("lb-2")], failure_tolerance=0)
    )
    view.open("cluster")

    view.expect_text("#cluster-state", "both are needed for a quorum")
    expect(view.tab.locator("#cluster-state")).to_have_class("warn")


def test_error_response_of_a_backend_is_not_called_ok(view: View, fake: SampleAdmin) -> None:
    failed = dashboard_fixture.exchange(1, "/broken", 500, "ok")
    tried = {"backend": "b", "address": "b:80", "reason": "healthy", "eligible": True, "outcome": "ok"}
    fake.respond("GET /v1/requests", {"requests": [failed], "unreachable": []})
    fake.respond(f"GET /v1/requests/{failed['id']}", failed | {"candidates": [tried]})
    view.open("requests")
    view.expect_text("#failed", "error from the backend")

    view.click("GET api.shop.example/broken")

    view.expect_text("dialog", "500, error from the backend")
    assert not re.search(r"\bok\b", view.tab.inner_text("body"))


def test_failed_grpc_call_is_not_called_ok(view: View, fake: SampleAdmin) -> None:
    failed = dashboard_fixture.exchange(1, "/shop.Shop/Buy", 200, "ok") | {"grpc_status": 14}
    fake.respond("GET /v1/requests", {"requests": [failed], "unreachable": []})
    view.open("requests")

    view.expect_text("#failed", "gRPC status 14 from the backend")


def test_request_list_is_filtered_by_the_api(view: View, fake: SampleAdmin) -> None:
    view.open("requests")
    view.expect_text("#failed", "/v1/report")
    phases = dict.fromkeys(("client_ms", "queue_ms", "connect_ms", "backend_ms", "sending_ms"), 0.0)
    timing = phases | {"plugins_ms": 700.0, "slowest_plugin": "geoip"}
    slow = dashboard_fixture.exchange(1, "/search", 200, "ok") | {"timing": timing}
    fake.respond("GET /v1/requests", {"requests": [slow], "unreachable": ["lb-3"]})
    fake.respond(f"GET /v1/requests/{slow['id']}", slow | {"candidates": []})
    typed = {"site": "shop", "route": "api", "backend": "b:80", "status": "2xx,404", "client": "::1/64"}
    typed["duration_min"] = "500ms"

    for name, value in typed.items():
        view.tab.fill(f"#request-filters [name={name}]", value)
    with view.tab.expect_response(re.compile("select=slow")):
        view.tab.select_option("#request-filters select", "slow")

    assert typed | {"select": "slow", "instance": "*"} in [each.query for each in fake.asked]
    view.expect_text("#failed-trouble", "do not respond: lb-3")
    view.click("GET api.shop.example/search")
    view.expect_text("dialog", re.compile("plugins 700.* ms.*the slowest plugin was geoip"))


def test_times_use_the_same_zone_as_the_logs(browser: Browser, fake: SampleAdmin) -> None:
    """With the browser's time zone, a time from one view could not be found in another."""
    at = datetime(2026, 2, 3, 23, 30, 5, tzinfo=UTC).timestamp()
    fake.respond("GET /v1/changes", {"changes": [dashboard_fixture.changes()[0] | {"at": at}]})
    with view_of(browser, f"http://{fake.address}/", zone="Asia/Tokyo") as view:
        view.open("changes")
        view.expect_text("#history", "2026-02-03 23:30:05 UTC")


def test_login_challenges_are_not_failures_on_the_overview(view: View, fake: SampleAdmin) -> None:
    found = dashboard_fixture.exchanges()
    found["requests"][:0] = [dashboard_fixture.exchange(age, "/login", 401, "denied") for age in range(9)]
    fake.respond("GET /v1/requests", found)

    view.open()

    view.expect_text("#failed-brief", "/v1/report")
    expect(view.tab.locator("#failed-brief")).not_to_contain_text("/login")


def test_requests_whose_clients_gave_up_are_failures_on_the_overview(view: View, fake: SampleAdmin) -> None:
    requests = [
        dashboard_fixture.exchange(age, path, 499, "client_closed", **more)
        for age, (path, more) in enumerate([("/cancelled", {}), ("/abandoned", {"failed": True})])
    ]
    fake.respond("GET /v1/requests", dashboard_fixture.exchanges() | {"requests": requests})

    view.open()

    view.expect_text("#failed-brief", "/abandoned")
    expect(view.tab.locator("#failed-brief")).not_to_contain_text("/cancelled")


def test_workers_show_their_cpu_and_memory(view: View, fake: SampleAdmin) -> None:
    now = dashboard_fixture.overview()
    usage = {"pid": now["workers"][0]["pid"], "cpu_s": 7.0, "memory_bytes": 48 << 20}
    fake.respond("GET /v1/overview", now | {"uptime_s": 100, "usage": [usage]})
    view.open("instance")
    view.expect_text("#workers", "MiB")

    fake.respond("GET /v1/overview", now | {"uptime_s": 102, "usage": [usage | {"cpu_s": 7.5}]})

    view.expect_text("#workers", "25 %")


def test_all_tabs_fit_on_a_phone(view: View) -> None:
    view.tab.set_viewport_size({"width": 360, "height": 700})
    view.open()
    view.expect_text("#state", "ready")

    assert view.tab.locator("#tabs").evaluate("tabs => tabs.scrollWidth <= tabs.clientWidth")


def test_problems_are_listed_first(view: View, fake: SampleAdmin) -> None:
    now = with_group(detail="lb-3: no contact")
    off = "plugin tea is disabled because it failed too often; see the daemon log"
    now["problems"] = dashboard_fixture.problems(
        ("plugin-disabled", "tea", off),
        ("member-down", "lb-3", "lb-3: no contact"),
        traffic=[("backend-degraded", "api/b", "backend api/b: 7 of its last 9 requests failed")],
    )
    view.open()
    view.expect_text("#state", "ready")
    expect(view.tab.locator("#alarms")).to_be_hidden()

    fake.respond("GET /v1/overview", now)

    expect(view.tab.locator("#alarms a")).to_have_text(
        [off, "lb-3: no contact", "backend api/b: 7 of its last 9 requests failed"],
        timeout=WAIT_TIMEOUT_MS,
    )
    view.tab.locator("#alarms").get_by_role("link", name="lb-3: no contact").click()
    view.expect_text("#cluster-state", "lb-3: no contact")
    assert view.errors == []


def test_flooding_client_is_found_from_the_alarm_and_blocked(view: View, fake: SampleAdmin) -> None:
    now = dashboard_fixture.overview()
    now["problems"] = dashboard_fixture.problems(("accept-paused", "lb-1", "NEW CONNECTIONS ARE WAITING"))
    fake.respond("GET /v1/overview", now)
    fake.respond("PUT /v1/clients/203.0.113.7/block", {"revision": 32})
    view.open()
    view.tab.locator("#worst-text", has_text="NEW CONNECTIONS ARE WAITING").click(timeout=WAIT_TIMEOUT_MS)
    view.expect_text(view.row("203.0.113.7"), "9,800")

    view.click("Block 203.0.113.7")
    view.click("Block", view.tab.get_by_role("dialog"))

    view.expect_text("#notes", "203.0.113.7 is blocked.")
    assert fake.last("PUT").query == {"for": "1h"}
    assert view.errors == []


def test_locked_out_client_is_shown_and_unblocked(view: View, fake: SampleAdmin) -> None:
    [client, _] = dashboard_fixture.ANSWERS["/v1/clients"]["clients"]
    lockout = {"remaining_s": 94.2, "config_path": "site.blog.plugins"}
    fake.respond("GET /v1/clients", {"clients": [client | {"locked_out": lockout}], "unreachable": []})
    fake.respond("DELETE /v1/clients/203.0.113.7/block", {"revision": 32})
    view.open("clients")
    view.expect_text(view.row("203.0.113.7"), "for 1m 35s by site.blog.plugins")

    view.click("Unblock 203.0.113.7")

    view.expect_text("#notes", "203.0.113.7 is unblocked.")
    assert view.errors == []


def test_site_in_maintenance_mode_is_shown(view: View, fake: SampleAdmin) -> None:
    now = dashboard_fixture.overview()
    changed = {"by": {"token": "ops", "note": "new schema"}}
    now["maintenance"] = [{"site": "blog", "exempt": [], "configured": True, "changed": changed}]
    now["problems"] = dashboard_fixture.problems(("maintenance", "blog", "site blog is in maintenance mode"))
    now["routes"] = [dashboard_fixture.route("blog.feed", 1.0, 1.0, 1.0, site="blog", in_maintenance=True)]
    fake.respond("GET /v1/overview", now)
    view.open()

    link = view.tab.get_by_role("link", name="site blog is in maintenance mode")
    expect(link).to_have_attribute("href", "#sites/blog", timeout=WAIT_TIMEOUT_MS)
    view.open("traffic")

    view.expect_text(view.row("blog.feed"), "in maintenance mode (503)")
    view.expect_text(view.row("blog.feed"), "site blog")
    assert view.errors == []


def test_changes_are_listed_and_can_be_undone(view: View, fake: SampleAdmin) -> None:
    fake.respond("POST /v1/config/reload", {"changed": []})
    view.open("changes")
    view.expect_text(view.row("route.api removed"), "ops")
    expect(view.row("shop-4 now has state draining")).to_have_count(1)

    view.click("Undo reloaded: route.api removed")

    view.expect_text("#notes", "Undone: “reloaded: route.api removed")
    assert fake.last("POST").query == {"undo": "true"}
    view.open()
    expect(view.tab.locator("#by-class .marks line")).to_have_count(2, timeout=WAIT_TIMEOUT_MS)
    assert view.errors == []


def test_list_leaves_a_lost_quorum_to_the_banner(view: View, fake: SampleAdmin) -> None:
    own = ("no-quorum", "lb-1", "not part of a quorum"), ("disk-full", "lb-1", "the disk is full")
    overview = with_group(state="no-quorum", quorum=False) | {"problems": dashboard_fixture.problems(*own)}
    fake.respond("GET /v1/overview", overview)

    view.open()

    view.expect_text("#trouble", "No quorum")
    view.expect_text("#alarms", "the disk is full")
    expect(view.tab.locator("#alarms li")).to_have_count(1)


@pytest.mark.parametrize(
    ("more", "message"),
    [
        (
            {"state": "no-quorum", "quorum": False, "leader": "", "age_s": 75.0},
            "No quorum: traffic is still served with the last known state (confirmed 1m 15s ago)",
        ),
        (
            {"state": "forming", "leader": "", "members": [], "waiting_for": ["b", "c"]},
            "The cluster has not formed yet: waiting for b, c",
        ),
        ({"state": "damaged", "detail": "raft/wal-7.log at 4096"}, "is damaged (raft/wal-7.log at 4096)"),
    ],
)
def test_unhealthy_cluster_is_shown_prominently(
    view: View, fake: SampleAdmin, more: JsonDict, message: str
) -> None:
    fake.respond("GET /v1/overview", with_group(**more))

    view.open("cluster")

    view.expect_text("#trouble", message)
    view.expect_text("#cluster-state", message)
    expect(view.tab.locator("#members button:visible")).to_have_count(0)
    fake.respond("GET /v1/overview", dashboard_fixture.overview())
    expect(view.tab.locator("#trouble")).to_be_hidden(timeout=WAIT_TIMEOUT_MS)


def test_leadership_is_not_offered_to_a_member_that_is_down(view: View, fake: SampleAdmin) -> None:
    first, leader, last = group()["members"]
    fake.respond("GET /v1/overview", with_group(members=[first, leader, last | {"live": False}]))

    view.open("cluster")

    view.expect_text("#members", "not responding")
    expect(view.tab.locator("#members button:visible")).to_have_attribute(
        "aria-label", "Make lb-1 the leader"
    )


def test_leadership_is_transferred_after_confirmation(view: View, fake: SampleAdmin) -> None:
    fake.refuses("POST /v1/cluster/transfer-leader", 503, "no-quorum", "lb-1 did not take over in time")
    view.open("cluster")

    view.click("Make lb-1 the leader")
    view.expect_text("dialog", "Transfer leadership to lb-1?")
    view.click("Cancel")
    assert not [each for each in fake.asked if each.method == "POST"]
    view.click("Make lb-1 the leader")
    view.click("Make leader")
    view.expect_text("dialog .trouble", "Lb-1 did not take over in time")
    fake.respond("POST /v1/cluster/transfer-leader", {"leader": "lb-1"})
    fake.respond("GET /v1/overview", with_group(leader="lb-1"))
    view.click("Make leader")

    view.expect_text(view.row("10.0.9.1:9901"), "leader")
    assert fake.last("POST").plain == {"to": "lb-1"}
    assert [text for text in view.errors if "503" not in text] == []


def test_edit_from_a_stale_table_is_rejected_and_the_table_refreshes(view: View, fake: SampleAdmin) -> None:
    fake.refuses("PATCH /v1/upstreams/shop/backends/shop-1", 412, "precondition-failed", "it is at 32")
    view.open("upstreams/shop")
    view.expect_text(view.row("shop-1"), "active")

    view.click("Drain shop-1")

    view.expect_text("#notes", "Another change was made first")
    now = dashboard_fixture.overview()
    now["upstreams"][0]["backends"][0] |= {"weight": 9, "revision": 32}
    fake.respond("GET /v1/overview", now)
    expect(view.row("shop-1").locator("[data-title=Weight]")).to_have_text("9")
    assert fake.last("PATCH").headers["If-Match"] == '"31"'


@pytest.mark.parametrize(
    ("role", "offered"),
    [("read", set()), ("write", {"Drain", "Edit", "Add backend", "Split", "Undo", "Take out of service"})],
)
def test_only_actions_allowed_for_the_role_are_offered(
    view: View, fake: SampleAdmin, role: str, offered: set[str]
) -> None:
    fake.respond("GET /v1/session", {"name": "eyes", "role": role, "ttl": None})
    found: set[str] = set()

    for name, shows in (("upstreams", "shop-1"), ("traffic", "search"), ("changes", "backup")):
        view.open(name)
        view.expect_text(f"#view-{name}", shows)
        found |= set(view.tab.locator("main button:visible").all_inner_texts())

    view.expect_text("#who", f"eyes ({role})")
    assert found - {"Enable"} == offered


def test_edit_of_a_backend_at_revision_0_is_conditional(view: View, fake: SampleAdmin) -> None:
    overview = dashboard_fixture.overview()
    overview["upstreams"][0]["backends"][0]["revision"] = 0
    fake.respond("GET /v1/overview", overview)
    fake.refuses("PATCH /v1/upstreams/shop/backends/shop-1", 412, "precondition-failed", "it is at 32")
    view.open("upstreams/shop")
    view.click("Edit shop-1")
    view.tab.get_by_role("dialog").get_by_label("Weight").fill("7")

    view.click("Save")

    view.expect_text("dialog .trouble", "Another change was made first")
    assert fake.last("PATCH").headers["If-Match"] == '"0"'


@pytest.mark.parametrize("name", ["overview", "requests"])
def test_error_from_opening_a_failed_request_is_visible(view: View, fake: SampleAdmin, name: str) -> None:
    request = dashboard_fixture.exchanges()["requests"][0]
    fake.refuses(f"GET /v1/requests/{request['id']}", 404, "not-found", "the request is too old")
    view.open(name)

    view.click("POST api.shop.example/v1/carts/8812")

    expect(view.tab.get_by_text("The request is too old")).to_be_in_viewport(timeout=WAIT_TIMEOUT_MS)


def test_route_can_be_split_and_lock_released(view: View, fake: SampleAdmin) -> None:
    shares = {"route": "shop", "shares": {"shop": "100%"}, "source": "file", "changed": None}
    fake.respond("GET /v1/splits", {"revision": 31, "splits": [shares]})
    fake.respond("PUT /v1/splits/shop", {"revision": 32, "routed": True})
    fake.respond("POST /v1/locks/backup/break", {"revision": 33})

    view.open("traffic")
    view.click("Split shop")
    view.tab.get_by_label("Add upstream").select_option("search")
    view.click("Add")
    view.tab.get_by_label("search", exact=True).fill("5")
    view.click("Apply split")
    view.expect_text("dialog .trouble", "add up to 105 %")
    view.tab.get_by_label("shop", exact=True).fill("95")
    view.click("Apply split")
    view.expect_text("#notes", "The traffic split for shop was updated")
    assert fake.last("PUT").plain == {"shares": {"shop": "95%", "search": "5%"}}

    view.open("changes")
    view.click("Break lock")
    view.tab.get_by_label("Type backup to confirm").fill("backup")
    view.click("Break lock", view.tab.locator("dialog"))
    view.expect_text("#notes", "Lock backup was released")
    assert fake.last("POST").path == "/v1/locks/backup/break"
    assert view.errors == []


def test_thousands_of_backends_are_searchable_but_not_all_rendered(view: View, fake: SampleAdmin) -> None:
    some = [dashboard_fixture.backend(f"b{i}", f"10.1.0.{i}:80", 1.0) for i in range(200)]
    fake.respond(
        "GET /v1/overview", with_upstream(dashboard_fixture.upstream("many", some, total=5000, matching=5000))
    )
    view.open("upstreams")
    view.expect_text("#more-text", "Showing 200 of 5,000 backends")

    view.tab.keyboard.press("/")
    view.tab.keyboard.type("b42")

    expect(view.tab.get_by_label("Find a backend")).to_have_value("b42")
    view.tab.wait_for_event("request", lambda each: "find=b42" in each.url, timeout=WAIT_TIMEOUT_MS)
    view.click("Show more")
    view.tab.wait_for_event("request", lambda each: "limit=2400" in each.url, timeout=WAIT_TIMEOUT_MS)
    assert view.errors == []


def test_failing_upstreams_come_first_among_thousands(view: View, fake: SampleAdmin) -> None:
    """Rendering all of them takes 130,000 elements and freezes a browser for seconds."""
    down = {"usable": False, "reason": "refused", "health": "unhealthy"}
    many = [
        dashboard_fixture.upstream(
            f"u{i}", [dashboard_fixture.backend(f"10.0.0.{i}:80", "", 1.0, **(down if i == 777 else {}))]
        )
        for i in range(1000)
    ]
    fake.respond("GET /v1/overview", {**dashboard_fixture.overview(), "upstreams": many})
    view.open("upstreams")
    view.expect_text("#upstream-panels article >> nth=0", "u777")
    view.expect_text("#more-text", "Showing 50 of 1,000 backends, with problems first")
    expect(view.tab.locator("#upstream-panels article")).to_have_count(50)

    view.tab.locator("#tabs a", has_text="Overview").click()
    view.expect_text("#summary tbody tr >> nth=0", "u777")
    view.expect_text("#summary", "Showing 200 of 1,000 rows")
    assert view.errors == []


def test_page_from_the_previous_version_reports_the_mismatch(view: View, fake: SampleAdmin) -> None:
    """The page must not blame the instance, which is responding."""
    view.open()
    view.expect_text("#state", "ready")
    fake.respond("GET /v1/overview", {**dashboard_fixture.overview(), "version": "9.0.0", "problems": None})

    view.expect_text("#trouble", "Cannot display the data from Accord 9.0.0. Reload the page")


def with_upstream(upstream: JsonDict) -> JsonDict:
    return {**dashboard_fixture.overview(), "upstreams": [upstream]}


def test_events_are_shown_newest_first_and_resume(view: View, fake: SampleAdmin) -> None:
    changed = "app: <b>x:1</b> now has weight 3"
    by = {"token": "ops", "member": "b", "source": "api", "note": "more"}
    fake.answers["GET", "/v1/events"] = [
        (200, first_event_frame(8) + event(8, "app: x:1 added", by=by)),
        (200, first_event_frame(9) + event(9, changed) + event(10, "member e removed")),
        (200, first_event_frame(11) + event(11, "rollout 2 (new.toml) is active")),
        (200, first_event_frame(12)),
    ]

    view.open("changes")

    view.expect_text("#events li >> nth=0", "rollout 2 (new.toml) is active")
    view.expect_text("#events li >> nth=1", "member e removed")
    view.expect_text("#events li >> nth=2", "app: <b>x:1</b> now has weight 3")
    view.expect_text("#events li >> nth=3", "app: x:1 added (ops through b: more)")
    expect(view.tab.locator("#events-none")).to_be_hidden()
    asked = [each for each in fake.asked if each.path == "/v1/events"]
    assert [each.headers.get("Last-Event-ID") for each in asked[:3]] == [None, "8", "10"]
    assert view.errors == []


def test_missed_events_are_reported(view: View, fake: SampleAdmin) -> None:
    fake.answers["GET", "/v1/events"] = [
        (200, first_event_frame(8) + event(8, "earlier")),
        (410, {"code": "compacted", "detail": "it was compacted"}),
        (410, {"code": "compacted", "detail": "it was compacted"}),
        (200, first_event_frame(99) + event(99, "of-later")),
        (200, first_event_frame(100)),
    ]

    view.open("changes")

    view.expect_text("#events li >> nth=1", "missed events starting at revision 9")
    view.expect_text("#events li >> nth=0", "of-later")


def test_token_is_requested_and_exchanged_for_a_session(view: View, fake: SampleAdmin) -> None:
    problem = {"code": "unauthorized", "detail": "a token is needed", "status": 401}
    fake.respond("GET /v1/session", problem, status=401)
    fake.respond("GET /v1/overview", problem, status=401)
    fake.refuses("POST /v1/session", 401, "unauthorized", "that token is not valid")
    view.open()

    view.expect_text("#session", "requires a token")
    view.expect_text("#state", "signed out")
    expect(view.tab.locator("#panels")).to_be_hidden()
    view.tab.get_by_label("Token").fill("wrong")
    view.click("Sign in")
    view.expect_text("#session-trouble", "that token is not valid")
    assert fake.last("POST").plain == {"token": "wrong"}
    assert not [each for each in fake.asked if each.path == "/v1/events"]

    fake.respond("POST /v1/session", {"name": "ops", "role": "admin", "key": "k-1"})
    fake.respond("DELETE /v1/session", None, status=204)
    fake.respond("GET /v1/session", {"name": "ops", "role": "admin", "ttl": None})
    fake.respond("GET /v1/overview", dashboard_fixture.overview())
    view.tab.get_by_label("Token").fill("right")
    view.click("Sign in")
    view.expect_text("#state", "ready")
    expect(view.tab.locator("#session")).to_be_hidden()
    assert "k-1" in {each.headers.get("X-Session-Key") for each in fake.asked}

    fake.respond("GET /v1/overview", problem, status=401)
    view.expect_text("#session-trouble", "a token is needed")
    assert [text for text in view.errors if "401" not in text] == []


def test_signing_out_ends_the_session(view: View, fake: SampleAdmin) -> None:
    fake.respond("DELETE /v1/session", None, status=204)
    view.open()
    view.expect_text("#state", "ready")
    expect(view.tab.locator("#sign-out")).to_be_hidden()  # Not signed in.
    view.tab.evaluate("localStorage.setItem('lb-session-key', 'k-1')")
    view.tab.reload()

    view.click("Sign out")

    view.expect_text("#state", "ready")
    expect(view.tab.locator("#sign-out")).to_be_hidden()
    assert fake.last("DELETE").path == "/v1/session"


def test_untrusted_text_is_rendered_as_plain_text(view: View, fake: SampleAdmin) -> None:
    """It is not parsed as HTML and cannot change the direction of adjacent text."""
    evil = "<b>x</b>\u202e\u2066\x1b[2J"
    change = f"app: {evil} added"
    fake.respond("GET /v1/events", first_event_frame(1) + event(2, change, by={"token": "a", "note": evil}))
    fake.respond("GET /v1/overview", {**dashboard_fixture.overview(), "name": evil})

    view.open()
    view.expect_text("#events", "<b>x</b>\\u{202e}\\u{2066}\\u{1b}[2J added")
    view.expect_text("#name", "<b>x</b>\\u{202e}")

    assert not re.search("[\u202e\u2066\x1b]", view.tab.inner_text("body") + view.tab.title())
