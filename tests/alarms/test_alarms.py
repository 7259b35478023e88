"""The status, the dashboard, the log and the metrics report the same alarms."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from harness.waiting import until
from lb.admin.controller_api import WorkerStatus
from lb.alarms.active import ActiveAlarm, Finding
from lb.discovery.guards.shared_containers import SharedContainer
from lb.model import Health
from lb.telemetry.alarm_kinds import ALARMS

pytestmark = pytest.mark.core


def clients_wait(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.gauge("lb_worker_accept_paused", worker="0")] = 1


def reject_clients(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.counter("lb_limit_rejections_total", listener="web", limit="connections")] += 12


def shed_load(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.counter("lb_worker_shed_total", worker="0", kind="request")] += 5
    meters.view[meters.counter("lb_worker_shed_total", worker="1", kind="connection")] += 9


def one_client_overloads(admin_api: AdminHarness) -> None:
    admin_api.instance.heavy = ["192.0.2.7", "2001:db8::/64"]


def the_disk_is_slow(admin_api: AdminHarness) -> None:
    admin_api.instance.cluster.more = {"sync_times": (0.9, 2.1, 1.2)}


def a_plugin_is_off(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.gauge("lb_plugin_disabled", plugin="tea")] = 2


def lines_are_lost(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.counter("lb_access_log_dropped_total", worker="0")] = 7


def spans_are_lost(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.counter("lb_plugin_events_total", plugin="trace", event="dropped")] = 4


def a_log_was_rotated_badly(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.gauge("lb_access_log_stale", worker="0")] = 1


def a_proxy_is_unknown(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.counter("lb_untrusted_forwarded_total", listener="web", proto="https")] += 9
    meters.view[meters.counter("lb_untrusted_forwarded_total", listener="web", proto="none")] += 1


def a_container_is_shared(admin_api: AdminHarness) -> None:
    admin_api.instance.shared = [SharedContainer("172.18.0.3:80", "blog", "app:80", "admin", "admin:80")]


def a_download_failed(admin_api: AdminHarness) -> None:
    problem = "deny_file drop.txt: the file is empty"
    admin_api.instance.lists = (
        {"setting": "deny_file", "file": "drop.txt", "entries": 2, "modified_at": 1.0, "problem": problem},
    )


def requests(admin_api: AdminHarness, **codes: int) -> None:
    meters, labels = admin_api.instance.meters, {"listener": "web", "route": "", "upstream": "app"}
    for code, count in codes.items():
        slot = meters.counter("lb_requests_total", **labels, method="GET", code=code[1:])
        meters.view[slot] += count


def remove_a_route(admin_api: AdminHarness) -> None:
    history = admin_api.alarms.monitor._history
    for _ in range(5):
        history.take_sample(admin_api.instance.read_counters())
        requests(admin_api, _200=99, _404=1)
    requests(admin_api, _404=50)


@pytest.mark.parametrize(
    ("name", "happens", "words"),
    [
        ("accept-paused", clients_wait, "NEW CONNECTIONS ARE WAITING"),
        ("accept-paused", reject_clients, "WAITING (12 recently rejected)"),
        ("overloaded", shed_load, "OVERLOADED: 5 requests and 9 connection attempts"),
        ("overloaded", one_client_overloads, "served last: 192.0.2.7, 2001:db8::/64; block them"),
        ("disk-slow", the_disk_is_slow, "takes over 0.9 s on this instance"),
        ("plugin-disabled", a_plugin_is_off, "plugin tea is disabled"),
        ("log-dropped", lines_are_lost, "7 access log lines were recently dropped"),
        ("log-stale", a_log_was_rotated_badly, "can be opened again"),
        ("unknown-proxy", a_proxy_is_unknown, "add the proxy to listener.web.trusted_proxies"),
        ("container-shared", a_container_is_shared, "blog bypasses the access rules of upstream admin"),
        ("address-list", a_download_failed, "drop.txt: the file is empty"),
        ("spans-dropped", spans_are_lost, "endpoint ends in /v1/traces"),
        ("client-errors", remove_a_route, "mostly 404 (normally 1%)"),
    ],
)
def test_every_view_reports_the_alarm(
    admin_api: AdminHarness, name: str, happens: Callable[[AdminHarness], None], words: str
) -> None:
    assert admin_api.get("/v1/status").plain["alarms"] == []

    happens(admin_api)

    [alarm] = admin_api.get("/v1/status").plain["alarms"]
    assert alarm["alarm"] == name
    assert words in alarm["text"]
    [problem] = admin_api.get("/v1/overview").plain["problems"]
    assert (problem["kind"], problem["text"], problem["since"]) == (name, alarm["text"], alarm["since"])
    assert admin_api.get("/v1/status").plain["problems"] == [problem]
    assert alarm["text"] in run("status", admin_api=admin_api).stdout
    metrics = admin_api.get("/metrics").body.decode()
    assert [each for each in ALARMS if f'lb_alarm{{alarm="{each}"}} 1.0' in metrics] == [name]


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda workdir: None, "the directory {directory} does not exist; create it, then send SIGUSR1"),
        (lambda workdir: workdir.write_text(""), "Not a directory; fix this error"),
        (lambda workdir: (workdir / "access.log").mkdir(parents=True), "Is a directory; fix this error"),
    ],
)
def test_unopenable_log_alarm_includes_the_reason(
    admin_api: AdminHarness, tmp_path: Path, make: Callable[[Path], object], words: str
) -> None:
    directory = tmp_path / "log"
    make(directory)
    path = directory / "access.log"
    log = admin_api.instance.config.access_log.model_copy(update={"output": str(path)})
    admin_api.instance.config = admin_api.instance.config.model_copy(update={"access_log": log})
    message = f"{path} cannot be opened: {words.format(directory=directory)}"
    for happens in (a_log_was_rotated_badly, lines_are_lost):
        happens(admin_api)

    assert run("status", admin_api=admin_api).stdout.count(message) == 2, "what is lost, and the old file"


def test_full_disk_is_reported(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    full = SimpleNamespace(f_bavail=3, f_frsize=4096, f_files=9, f_favail=9)
    monkeypatch.setattr(os, "statvfs", lambda path: full)

    assert "the disk that holds instance.data_dir is full" in run("status", admin_api=admin_api).stdout


def test_usual_error_rate_raises_no_alarm(admin_api: AdminHarness) -> None:
    """A site that always returns many 404s, for example to scanners, must not page anyone."""
    history = admin_api.alarms.monitor._history
    for _ in range(5):
        history.take_sample(admin_api.instance.read_counters())
        requests(admin_api, _200=50, _404=50)

    assert admin_api.get("/v1/status").plain["alarms"] == []


def test_member_stops_reporting_not_ready_as_soon_as_it_is_ready(admin_api: AdminHarness) -> None:
    alarms = admin_api.alarms.monitor
    admin_api.instance.why_unready = "waiting for the workers to start serving"
    clients_wait(admin_api)

    admin_api.run(alarms.refresh())
    assert "not-ready" in alarms.for_peers
    admin_api.instance.why_unready = ""

    assert "not-ready" not in alarms.for_peers
    assert "accept-paused" in alarms.for_peers


def subjects(admin_api: AdminHarness) -> dict[str, str]:
    return {each["alarm"]: each["subject"] for each in admin_api.get("/v1/status").plain["alarms"]}


def certificate(state: str, error: str | None = None) -> dict[str, Any]:
    found = {"cert": "/a.pem", "source": "acme", "names": ["a.example"], "problem": "a problem", "expires": 1}
    return {"certificates": [found | {"state": state, "error": error}]}


@pytest.mark.parametrize(
    ("fields", "expected", "exit_code"),
    [
        ({}, {}, 0),
        ({"error": "no"}, {"reload-failed": "a"}, 1),
        ({"refused_rollback": "no"}, {"rollback-refused": "a"}, 1),
        ({"on_disk": "invalid: no"}, {"config-invalid": "a"}, 1),
        ({"needs_restart": ("admin.address",)}, {"restart-needed": "a"}, 0),
        ({"upgrade": {"state": "failed", "error": "no", "at": 1}}, {"upgrade-failed": "a"}, 1),
        ({"workers": [WorkerStatus(0, 2, False, 1)]}, {"workers-down": "a"}, 1),
        (certificate("pending"), {"certificate-pending": "a.example"}, 0),
        (certificate("expiring"), {"certificate-expiring": "a.example"}, 1),
        (certificate("expired"), {"certificate-invalid": "a.example"}, 1),
        (certificate("valid", "no"), {"certificate-error": "a.example"}, 1),
    ],
)
def test_problems_of_the_instance_are_alarms(
    admin_api: AdminHarness,
    monkeypatch: pytest.MonkeyPatch,
    fields: dict[str, Any],
    expected: dict[str, str],
    exit_code: int,
) -> None:
    status = replace(admin_api.instance.status(), **fields)
    monkeypatch.setattr(admin_api.instance, "status", lambda: status)

    result = run("status", "--fail-on-alarm", admin_api=admin_api)

    assert (subjects(admin_api), result.exit_code) == (expected, exit_code)
    assert all(f"alarm      {name} (" in result.stdout for name in expected)


def test_problems_of_the_cluster_and_of_upstreams_are_alarms(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    cluster.add_fake_member("b", live=False, stopped=True)
    cluster.add_fake_member("c", live=False)
    cluster.members[-1] = replace(cluster.members[-1], last_contact_ms=9000)
    cluster.more = {"conflict": "two clusters", "clock_skew": "a minute", "non_members": {"d": "start it"}}
    admin_api.instance.force("images", "one", "down", "")

    assert subjects(admin_api) == {
        "member-stopped": "b",
        "member-down": "c",
        "member-missing": "d",
        "cluster-conflict": "cluster",
        "clock-skew": "cluster",
        "backend-forced": "images/one",
        "upstream-down": "images",
    }


def test_alarm_is_logged_once_at_each_end_and_keeps_its_start_time(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture
) -> None:
    starts = set()
    for health in (Health.UNHEALTHY, Health.UNHEALTHY, Health.HEALTHY, Health.HEALTHY):
        admin_api.set_health("app", "127.0.0.1:9001", health, "refused")
        admin_api.run(admin_api.alarms.monitor.refresh())
        lines = admin_api.get("/metrics").body.decode().splitlines()
        starts |= {each for each in lines if each.startswith("lb_alarm_start")}

    [start] = starts
    assert 'alarm="backend-down",severity="warning",subject="app/127.0.0.1:9001"' in start
    logged = [each.partition(" for ")[0] for each in caplog.messages if each.startswith("alarm ")]
    assert logged == ["alarm backend-down started", "alarm backend-down ended"]


@pytest.mark.parametrize(("other_code", "is_named"), [("2xx", True), ("4xx", False)])
def test_backend_that_rejects_every_call_is_named(
    admin_api: AdminHarness, other_code: str, is_named: bool
) -> None:
    """The workers count gRPC's RESOURCE_EXHAUSTED as 4xx."""
    until(lambda: admin_api.admin._recent._samples)
    meters = admin_api.instance.meters
    for backend, code in (("127.0.0.1:9001", "4xx"), ("127.0.0.1:9002", other_code)):
        meters.view[
            meters.counter("lb_backend_requests_total", upstream="app", backend=backend, code=code)
        ] += 12

    for command in ("status", "backend list app", "backend list app --per-instance", "explain GET http://a/"):
        assert ("it rejects its requests" in run(*command.split(), admin_api=admin_api).stdout) is is_named, (
            command
        )


def test_overview_has_the_usage_of_each_worker(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = replace(admin_api.instance.status(), workers=[WorkerStatus(0, os.getpid(), True, 1)])
    monkeypatch.setattr(admin_api.instance, "status", lambda: status)

    [usage] = admin_api.get("/v1/overview").plain["usage"]

    assert usage["cpu_s"] == pytest.approx(sum(os.times()[:2]), abs=2)
    assert usage["memory_bytes"] > 10 << 20


def test_starting_member_has_a_minute_to_find_its_cluster(tmp_path: Path) -> None:
    starting = AdminHarness(tmp_path)
    starting.instance.cluster.quorum = False
    with starting:
        [alarm] = until(lambda: starting.alarms.monitor.latest).values()

    assert alarm.finding.name == "no-quorum"
    assert [alarm.should_notify(alarm.started + age) for age in (59, 61)] == [False, True]


def test_a_backend_list_that_is_not_applied_is_notified_after_five_minutes() -> None:
    alarm = ActiveAlarm(Finding("backends-not-applied", "a", ""), since=0.0, started=0.0)

    assert ALARMS["backends-not-applied"].notifies
    assert (alarm.should_notify(299.0), alarm.should_notify(300.0)) == (False, True)
