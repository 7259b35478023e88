"""Check with Debian's Prometheus that every alert can fire and every dashboard query parses."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from lb.telemetry.alarm_kinds import ALARMS
from lb.telemetry.metric_names import FAMILIES

CONF = Path(__file__).resolve().parents[2] / "conf"
ALERTS = CONF / "prometheus/alerts.yml"
NAME = re.compile(r"\blb_\w+")
FAILING = """
up{job="lb"}                                             0x30
lb_backend_up{upstream="u",backend="b"}                  0x30
lb_backend_state{upstream="u",backend="b",state="active"} 1x30
lb_backend_weight{upstream="u",backend="b"}              1x30
lb_backend_requests_total{upstream="u",backend="b",code="2xx"} 0+50x30
lb_backend_requests_total{upstream="u",backend="b",code="5xx"} 0+10x30
lb_backend_errors_total{upstream="u",backend="b",kind="abandoned"} 0+10x30
lb_alarm_start_timestamp_seconds{alarm="backend-slow",severity="warning",subject="u/b"} 5x30
lb_alarm_start_timestamp_seconds{alarm="upstream-down",severity="critical",subject="v"} 5x30
lb_upstream_panic{upstream="u"}                          1x30
lb_requests_total{upstream="u",code="200"}               0+90x30
lb_failures_total{upstream="u",code="503"}               0+10x30
lb_request_duration_seconds_bucket{upstream="u",le="3.0"}         0+90x30
lb_request_duration_seconds_bucket{upstream="u",le="5.0"}         0+100x30
lb_request_duration_seconds_bucket{upstream="u",le="+Inf"}        0+100x30
lb_queue_length{upstream="u"}                            50x30
lb_worker_shed_ratio{worker="0"}                         0.1x30
lb_worker_restarts_total{worker="0"}                     0+1x30
lb_worker_open_fds{worker="0"}                           900x30
lb_worker_open_fds_max{worker="0"}                            1024x30
lb_tls_cert_expiry_timestamp_seconds{names="a"}          86400x30
lb_tls_cert_lifetime_seconds{names="a"}                  7776000x30
lb_tls_cert_error{names="a"}                           1x30
lb_cluster_quorum                                          0x30
lb_config_last_reload_success                            0x30
lb_access_log_dropped_total{worker="0"}                  0+1x30
"""
FAILING += "".join(f'lb_alarm{{alarm="{each}"}} 1x30\n' for each in ALARMS)
WELL = """
up{job="lb"}                                             1x30
lb_backend_up{upstream="u",backend="b"}                  1x30
lb_backend_up{upstream="u",backend="drained"}            0x30
lb_backend_state{upstream="u",backend="drained",state="active"} 0x30
lb_backend_weight{upstream="u",backend="drained"}        1x30
lb_backend_requests_total{upstream="u",backend="b",code="2xx"} 0+1000x30
lb_backend_requests_total{upstream="u",backend="b",code="5xx"} 0+100x30
lb_backend_errors_total{upstream="u",backend="b",kind="reset"} 0+9x30
lb_backend_requests_total{upstream="u",backend="idle",code="5xx"} 0+0x15 1x15
lb_backend_errors_total{upstream="u",backend="idle",kind="reset"} 0x30
lb_upstream_panic{upstream="u"}                          0x30
lb_requests_total{upstream="u",code="200"}               0+1000x30
lb_requests_total{upstream="u",code="502"}               0+1x30
lb_requests_total{upstream="idle",code="502"}            0+1x30
lb_failures_total{upstream="u",code="502"}               0+1x30
lb_failures_total{upstream="idle",code="502"}            0+1x30
lb_queue_length{upstream="u"}                            0x30
lb_worker_restarts_total{worker="0"}                     1x30
lb_worker_open_fds{worker="0"}                           90x30
lb_worker_open_fds_max{worker="0"}                            1024x30
lb_tls_cert_expiry_timestamp_seconds{names="a"}          9000000x30
lb_tls_cert_lifetime_seconds{names="a"}                  7776000x30
lb_tls_cert_expiry_timestamp_seconds{names="short"}      172800x30
lb_tls_cert_lifetime_seconds{names="short"}              518400x30
lb_cluster_quorum                                          1x30
lb_config_last_reload_success                            1x30
lb_config_on_disk{state="invalid"}                       0x30
lb_alarm_start_timestamp_seconds{alarm="maintenance",severity="info",subject="s"} 5x30
lb_alarm{alarm="client-errors"}                          0x30
"""

needs_promtool = pytest.mark.needs("promtool")


def promtool(*words: str | Path) -> None:
    done = subprocess.run(["promtool", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def scenario(series: str, firing: set[str]) -> dict[str, Any]:
    """Build a test case that expects `firing` after 25 minutes of these series."""
    lines = [line.rsplit(None, 1) for line in series.strip().splitlines()]
    names = "max by (alertname) (ALERTS{alertstate='firing'})"
    expected = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing]
    return {
        "interval": "1m",
        "input_series": [{"series": name.strip(), "values": values} for name, values in lines],
        "promql_expr_test": [{"expr": names, "eval_time": "25m", "exp_samples": expected}],
    }


@needs_promtool
def test_alerts_fire_on_failure_and_not_when_healthy(tmp_path: Path) -> None:
    names = set(re.findall(r"alert: (\w+)", ALERTS.read_text()))
    tests = {
        "rule_files": [str(ALERTS)],
        "evaluation_interval": "1m",
        "tests": [scenario(FAILING, names), scenario(WELL, set())],
    }
    path = tmp_path / "alerts_test.yml"
    path.write_text(json.dumps(tests))  # JSON is valid YAML.

    promtool("test", "rules", path)


@needs_promtool
def test_documented_configuration_is_valid(tmp_path: Path) -> None:
    page = (CONF.parent / "docs/guides/monitoring.md").read_text()
    [text] = re.findall(r"^```yaml\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    path = tmp_path / "prometheus.yml"
    path.write_text(text.replace("/etc/prometheus/accord-alerts.yml", str(ALERTS)))

    promtool("check", "config", path)


@needs_promtool
def test_every_dashboard_query_parses(tmp_path: Path) -> None:
    board = json.loads((CONF / "grafana/accord.json").read_text())
    queries = [each["expr"] for panel in board["panels"] for each in panel.get("targets", ())]
    path = tmp_path / "rules.yml"
    rules = [
        {"record": f"a:b{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, query in enumerate(queries)
    ]
    path.write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))

    promtool("check", "rules", path)
    assert len(queries) > 20


def test_alerts_and_panels_use_only_existing_metrics() -> None:
    asked = set(NAME.findall(ALERTS.read_text() + (CONF / "grafana/accord.json").read_text()))

    assert {re.sub("_bucket$", "", name) for name in asked} <= FAMILIES.keys()
