"""Debian's Prometheus scrapes a real instance, and an alert fires when its backends are down."""

import json
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Make, config_of
from harness.daemons.daemon import ROOT, Backend, free_ports, until

ALERTS = ROOT / "conf/prometheus/alerts.yml"
HEALTH = 'health = { path = "/healthz", interval = "100ms", timeout = "1s", rise = 1, fall = 1 }'


@pytest.mark.needs("prometheus")
def test_alert_fires_when_backends_are_down(tmp_path: Path, daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends, HEALTH)).start()
    [port] = free_ports(1)
    rules = tmp_path / "alerts.yml"
    rules.write_text(ALERTS.read_text().replace("for: 30s", "for: 1s"))
    target = f"127.0.0.1:{one.admin_port}"
    (tmp_path / "prometheus.yml").write_text(
        json.dumps(
            {
                "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
                "rule_files": [str(rules)],
                "scrape_configs": [{"job_name": "lb", "static_configs": [{"targets": [target]}]}],
            }
        )
    )
    with open(tmp_path / "prometheus.log", "wb") as log:
        prometheus = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={tmp_path}/prometheus.yml",
                f"--storage.tsdb.path={tmp_path}/data",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdout=log,
            stderr=log,
        )

    def asked(path: str) -> Any:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/{path}") as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            error.close()
            return {}
        except OSError:
            return {}

    def firing() -> set[str]:
        alerts = asked("alerts").get("alerts", ())
        return {each["labels"]["alertname"] for each in alerts if each["state"] == "firing"}

    def health() -> str:
        return "".join(each["health"] for each in asked("targets").get("activeTargets", ()))

    try:
        until(lambda: health() == "up", lambda: (tmp_path / "prometheus.log").read_text()[-2000:])
        assert firing() == set()
        for each in backends:
            each.healthy = False
        until(lambda: "LbUpstreamEmpty" in firing(), "the alert")
        for each in backends:
            each.healthy = True
        until(lambda: not firing(), "its end")
    finally:
        prometheus.terminate()
        prometheus.wait()
