"""Outlier detection ejects failing backends and restores them based on real traffic."""

import os
import signal
from typing import Any

import pytest

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import Backend, Daemon, is_alive, under_load, until

pytestmark = pytest.mark.core

REFUSING = "127.0.0.1:1"
BUSY = "503 Service Unavailable"


def rule(eject: str) -> str:
    return f'panic_threshold = "0%"\noutlier = {{ errors = 3, eject = "{eject}" }}\n'


def ejected(daemon: Daemon, address: str) -> bool:
    plain: dict[str, Any] = daemon.admin(f"/v1/upstreams/app/backends/{address}").json()
    assert plain["endpoints"][0]["ejected"] is plain["ejected"]
    return bool(plain["ejected"])


def test_failing_backend_is_ejected_on_all_workers_and_returns(
    backends: list[Backend], shared: Shared
) -> None:
    bad, _ = backends
    one = shared(config_of(backends, rule("2s")))
    with under_load(one.port, fresh=True) as load:
        load.wait_for_more(100)
        assert counted(one, bad.address) == 0, "a first burst is to be seen as a rise"
        bad.status = BUSY
        until(lambda: ejected(one, bad.address), "the ejection")
        before = bad.requests
        load.wait_for_more(100)
        assert bad.requests - before <= 3, "only what was on its way, or a trial"
        bad.status = "200 OK"
        until(lambda: not ejected(one, bad.address), "its return")
        before = bad.requests
        load.wait_for_more(100)
        assert bad.requests > before
    assert "it returns an error status while other backends succeed" in one.log()
    assert "is no longer ejected: it is responding again" in one.log()
    assert counted(one, bad.address) >= 1
    assert f'lb_backend_ejected{{backend="{bad.address}",upstream="app"}} 0.0' in metrics(one)


def metrics(daemon: Daemon) -> list[str]:
    return daemon.admin("/metrics").text.splitlines()


def counted(daemon: Daemon, address: str) -> float:
    """Return how often a backend was ejected for its responses. The metric must exist."""
    labels = f'{{backend="{address}",reason="status",upstream="app"}}'
    [line] = [each for each in metrics(daemon) if each.startswith(f"lb_ejections_total{labels}")]
    return float(line.rpartition(" ")[2])


def test_connect_errors_eject_and_cost_no_request(backends: list[Backend], shared: Shared) -> None:
    """Faults 3 and 4: nothing was sent, so any method can be retried."""
    config = config_of(backends, rule("1h"))
    one = shared(config.replace(backends[0].address, REFUSING))

    def is_ejected_after_a_request() -> bool:
        assert one.ask(method="POST").text == "b"
        return ejected(one, REFUSING)

    # `auto` avoids a backend that has just failed, so no fixed number of requests gives it three errors.
    until(is_ejected_after_a_request, "the ejection")
    assert "connections to it fail" in one.log()


def test_last_backend_is_not_ejected(backends: list[Backend], shared: Shared) -> None:
    """Fault 9."""
    last = backends[1]
    config = config_of(backends, rule("1h")).replace(backends[0].address, REFUSING)
    one = shared(config)
    until(lambda: one.ask().status and ejected(one, REFUSING), "the dead one is out")
    last.status = BUSY
    for _ in range(30):
        assert one.ask().status == 503, "the backend's response is forwarded"
    assert not ejected(one, last.address)


def test_unlisted_statuses_do_not_count_towards_ejection(backends: list[Backend], shared: Shared) -> None:
    one = shared(config_of(backends, rule("1h")))
    for status in ("501 No", "404 Not Found"):
        backends[0].status = status
        for _ in range(20):
            one.ask()
    assert not ejected(one, backends[0].address)


def test_ejections_outlive_reloads_and_processes(backends: list[Backend], daemon: Make) -> None:
    bad, good = backends
    config = config_of(backends, rule("1h"))
    one = daemon(config).start()
    bad.status = BUSY
    until(lambda: one.ask().status and ejected(one, bad.address), "the ejection")
    asked = bad.requests
    one.write(config + 'balance = "random"\n')
    one.send(signal.SIGHUP)
    until(lambda: "reloaded" in one.log(), "the reload")
    for pid in (one.controller(), *one.workers()):
        os.kill(pid, signal.SIGKILL)
        until(lambda gone=pid: not is_alive(gone), "its end")  # type: ignore[misc]
        one.workers()
        until(lambda: one.admin("/readyz").status == 200, "ready again")
        for _ in range(10):
            assert one.ask().text == good.name
    assert ejected(one, bad.address)
    assert bad.requests == asked


def test_check_turning_healthy_ends_an_ejection(backends: list[Backend], shared: Shared) -> None:
    bad = backends[0]
    check = 'health = { path = "/healthz", interval = "200ms", rise = 1, fall = 1 }\n'
    one = shared(config_of(backends, rule("1h") + check))
    bad.status = BUSY
    until(lambda: one.ask().status and ejected(one, bad.address), "the ejection")
    bad.healthy = False
    until(lambda: f"app/{bad.address} is unhealthy" in one.log(), "the verdict")
    bad.healthy, bad.status = True, "200 OK"
    until(lambda: not ejected(one, bad.address), "its return")
    assert "is no longer ejected: its health check passes again" in one.log()


def test_failures_of_all_workers_add_up(backends: list[Backend], daemon: Make) -> None:
    """Each of the two workers sees only about half of the failures."""
    bad = backends[0]
    one = daemon(
        config_of(backends, 'balance = "round_robin"\noutlier = { errors = 40, eject = "1h" }')
    ).start()
    one.workers()
    bad.status = "500 Oh"
    until(lambda: one.ask().status and (bad.requests >= 50 or ejected(one, bad.address)), "enough failures")

    assert until(lambda: ejected(one, bad.address), "the ejection")


def test_ejection_outlives_an_upgrade(backends: list[Backend], daemon: Make) -> None:
    bad, good = backends
    one = daemon(config_of(backends, rule("1h"))).start()
    bad.status = BUSY
    until(lambda: one.ask().status and ejected(one, bad.address), "the ejection")

    one.send(signal.SIGUSR2)
    one.wait_upgraded()

    assert ejected(one, bad.address)
    assert {one.ask().text for _ in range(10)} == {good.name}
