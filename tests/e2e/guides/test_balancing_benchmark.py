"""The balancing benchmark runs with the real proxies, and judges its results."""

import json
from pathlib import Path

import pytest

from e2e.guides.test_comparison_benchmark import run_benchmark

SCRIPT = "balancing/quality.py"


def test_results_of_two_calls_accumulate(tmp_path: Path) -> None:
    options = ("--rows", "404,slow-php", "--seeds", "1", "--seconds", "1")

    for proxies in ("accord@1x1,nginx:tuned@1x1", "haproxy@1x1"):
        done = run_benchmark(tmp_path, SCRIPT, *options, "--proxies", proxies)
        assert "Targets:" in done.stdout, done.stderr

    rows = json.loads((tmp_path / "out/balancing.json").read_text())["rows"]
    assert list(rows["404"]) == ["ideal", "accord@1x1", "nginx:tuned@1x1", "haproxy@1x1"]
    assert 0 < rows["404"]["haproxy@1x1"]["1"]["failed"] < 50
    assert all(runs["1"]["failed"] < 50 and runs["1"]["p50"] > 100 for runs in rows["slow-php"].values())


@pytest.mark.parametrize(("p99", "status", "verdict"), [(240, 0, "met"), (260, 1, "MISSED")])
def test_valid_results_are_judged_and_drawn(tmp_path: Path, p99: int, status: int, verdict: str) -> None:
    good = {"p50": 50, "p99": 100, "failed": 0, "lag": 1}
    proxies = ("ideal", "accord", "nginx", "nginx:tuned", "haproxy", "haproxy:tuned")
    names = ("single", "slow", "500", "404", "stall", "sizes")
    rows = {name: {proxy: {"1": good, "2": good} for proxy in proxies} for name in names}
    rows["slow"]["accord"] = {"1": good | {"p99": p99}, "2": good | {"lag": 80}}
    (tmp_path / "saved.json").write_text(json.dumps({"seconds": 40, "rows": rows}))

    done = run_benchmark(tmp_path, SCRIPT, "--rows", "none", "--json", "saved.json", "--chart", "chart.svg")

    assert done.returncode == status, done.stderr
    assert f"| slow | accord | p99 / ideal | {p99 / 100:.2f} | 2.50 | {verdict} |" in done.stdout
    assert f">{p99} ms<" in (tmp_path / "chart.svg").read_text()
