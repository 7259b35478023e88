"""What metrics, the log and the CLI report to an operator."""

import os
import signal

from prometheus_client.parser import text_string_to_metric_families

from e2e.conftest import Make, config_of
from harness.daemons.daemon import Backend, Daemon, until

HEALTH = 'health = { path = "/healthz", interval = "100ms", timeout = "1s", rise = 1, fall = 2 }'


def samples(one: Daemon) -> dict[tuple[str, ...], float]:
    """Scrape the metrics, and return values keyed by series name and sorted labels."""
    return {
        (sample.name, *(sample.labels[label] for label in sorted(sample.labels))): sample.value
        for family in text_string_to_metric_families(one.admin("/metrics").text)
        for sample in family.samples
    }


def test_metrics_show_loop_lag_open_connections_and_checks(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends, HEALTH)).start()
    one.ask()
    backends[1].healthy = False

    def failed() -> float:
        return samples(one).get(("lb_health_checks_total", backends[1].address, "failed", "app"), 0)

    until(failed, "a failed check is counted")
    lag = "lb_worker_loop_lag_seconds"
    until(lambda: {(lag, "0"), (lag, "1")} <= samples(one).keys(), "a beat of each worker")
    seen = samples(one)

    assert 0 <= seen[lag, "0"] < 5
    until(lambda: samples(one)["lb_connections", "web"] == 0, "the closed connection is no longer counted")
    assert seen["lb_connections_total", "web"] == 1
    assert seen["lb_health_checks_total", backends[0].address, "ok", "app"] >= 1
    assert seen["lb_health_checks_total", backends[0].address, "failed", "app"] == 0
    assert 0 <= seen["lb_health_check_seconds", backends[0].address, "app"] < 5


def test_one_log_line_is_written_for_each_attempt_to_reload(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends)).start()

    one.write(config_of(backends[:1], "wieght = 1\npanick = 2"))
    response = one.admin("/v1/config/reload", "POST")
    until(lambda: "the config on disk" in one.log(), "the change is seen on disk")
    on_disk = one.admin("/v1/status").json()["config"]["on_disk"]
    one.write(config_of(backends[:1]))
    one.admin("/v1/config/reload", "POST")

    assert response.json()["count"] == 2
    assert on_disk == f'invalid: {one.path}:14:1: unknown key "wieght" in an upstream' + (
        " (and 1 more: see lb check)"
    )
    bad, good = [line for line in one.log().splitlines() if ": reload" in line]
    found = on_disk.removeprefix("invalid: ")
    assert bad.endswith(f": reload failed, config unchanged (requested by api): {found}")
    assert ": reloaded (requested by api): generation 2, config snapshot " in good
    assert good.endswith(f": upstream.app.backends - {backends[1].address}")


def test_a_worker_that_hangs_is_replaced(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    hanging, well = one.workers()
    os.kill(hanging, signal.SIGSTOP)

    until(lambda: hanging not in one.workers(), "another in its place")

    assert well in one.workers()
    assert {one.ask().status for _ in range(20)} == {200}
    assert f"(pid {hanging}) is unresponsive: replacing it" in one.log()


def test_paths_and_client_addresses_are_never_metric_labels(daemon: Make, backends: list[Backend]) -> None:
    instance = daemon(config_of(backends, listener='trusted_proxies = ["127.0.0.1"]'), workers=1).start()
    visitor = "198.51.100.23"

    instance.ask("/chosen?chosen=1", fields={"X-Forwarded-For": visitor, "Host": "chosen.example"})
    until(lambda: any(n for key, n in samples(instance).items() if key[0] == "lb_requests_total"), "a count")

    assert [key for key in samples(instance) if "chosen" in str(key) or visitor in str(key)] == []
