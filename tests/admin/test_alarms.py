"""Alarms about things other than backends agree in status, dashboard and metrics."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from harness.waiting import async_until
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


def a_log_was_rotated_badly(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.gauge("lb_access_log_stale", worker="0")] = 1


def a_proxy_is_unknown(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    meters.view[meters.counter("lb_untrusted_forwarded_total", listener="web", proto="https")] += 9
    meters.view[meters.counter("lb_untrusted_forwarded_total", listener="web", proto="none")] += 1


def a_download_failed(admin_api: AdminHarness) -> None:
    admin_api.instance.bad_proxy_lists = ("trusted_proxies_file cdn.txt: the file lists no network",)


def requests(admin_api: AdminHarness, **codes: int) -> None:
    meters, labels = admin_api.instance.meters, {"listener": "web", "route": "", "upstream": "app"}
    for code, count in codes.items():
        slot = meters.counter("lb_requests_total", **labels, method="GET", code=code[1:])
        meters.view[slot] += count


def remove_a_route(admin_api: AdminHarness) -> None:
    history = admin_api.admin.alarms._history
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
        ("proxy-list", a_download_failed, "cdn.txt: the file lists no network"),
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
    assert admin_api.get("/v1/overview").plain["alarms"] == [alarm]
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
    history = admin_api.admin.alarms._history
    for _ in range(5):
        history.take_sample(admin_api.instance.read_counters())
        requests(admin_api, _200=50, _404=50)

    assert admin_api.get("/v1/status").plain["alarms"] == []


def test_member_stops_reporting_not_ready_as_soon_as_it_is_ready(admin_api: AdminHarness) -> None:
    alarms = admin_api.admin.alarms
    admin_api.instance.why_unready = "waiting for the workers to start serving"
    clients_wait(admin_api)

    async def refresh_once() -> None:
        refreshing = asyncio.create_task(alarms.run())
        await async_until(lambda: "not-ready" in alarms.for_peers, 60)
        refreshing.cancel()

    admin_api.run(refresh_once())
    admin_api.instance.why_unready = ""

    assert "not-ready" not in alarms.for_peers
    assert "accept-paused" in alarms.for_peers
