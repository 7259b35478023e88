"""The comparison benchmarks run with real nginx, HAProxy, wrk and Accord."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from harness.daemons.daemon import ROOT

ONE_SHORT_ROUND = ("--rounds", "1", "--seconds", "1")
# The benchmarks pin each process to one core, so they cannot avoid a core that other tests keep busy.
TIMEOUT_S = 280


@pytest.fixture(autouse=True)
def _scripts_import_their_neighbours(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)


def run_benchmark(directory: Path, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a script in `bench/`. If it times out, also stop the servers that it started."""
    command = [sys.executable, str(ROOT / "bench" / script), *arguments]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=directory, process_group=0
    ) as process:
        try:
            stdout, stderr = process.communicate(timeout=TIMEOUT_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)


@pytest.mark.heavy
@pytest.mark.skipif(not os.sched_getaffinity(0) >= {0, 1}, reason="needs cores 0 and 1")
@pytest.mark.parametrize(
    ("sizes", "options"),
    [
        pytest.param(["1k", "half"], [], id="identical"),
        pytest.param(
            ["1k", "64k"], ["--vary", "--tls"], id="varied", marks=pytest.mark.long("runs a benchmark")
        ),
    ],
)
def test_table_has_a_row_for_each_proxy(tmp_path: Path, sizes: list[str], options: list[str]) -> None:
    table = tmp_path / "table.md"
    selection = ("--only", "nginx,accord", "--size", ",".join(sizes))

    done = run_benchmark(
        tmp_path, "proxying/compare.py", *selection, *ONE_SHORT_ROUND, *options, "--out", str(table)
    )

    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"^\| (\w+) \| (\w+) \| ([\d.]+) \|", table.read_text(), re.MULTILINE)
    assert [row[:2] for row in rows] == [(size, proxy) for size in sizes for proxy in ("nginx", "accord")]
    assert all(float(row[2]) > 0 for row in rows)


@pytest.mark.long("runs a benchmark")
def test_tcp_table_has_a_row_for_each_workload(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "bench/proxying/tcp.py"), "--rounds", "1", "--seconds", "3"]
    command += ["--also", f"other={sys.executable} -m lb.cli"]

    done = subprocess.run(
        command, capture_output=True, text=True, cwd=tmp_path, timeout=TIMEOUT_S, check=False
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "| accord / HAProxy | other / HAProxy | accord / other |" in done.stdout
    assert len(re.findall(r"(?:\| [\d.]+ \[[\d.]+, [\d.]+\] ){3}\|", done.stdout)) == 4


def test_unknown_argument_is_rejected(tmp_path: Path) -> None:
    done = run_benchmark(tmp_path, "proxying/compare.py", "--only", "apache")

    assert done.returncode == 2
    assert "apache" in done.stderr


@pytest.mark.long("runs a benchmark")
def test_scaling_is_reported_for_backends_and_upstreams(tmp_path: Path) -> None:
    done = run_benchmark(tmp_path, "control_plane/scale.py", "--sizes", "3")

    assert done.returncode == 0, done.stdout + done.stderr
    rows = [line.split(" | ")[:2] for line in done.stdout.splitlines()[2:]]
    assert rows == [["| backends", "3"], ["| upstreams", "3"]]


@pytest.mark.long("runs a benchmark")
@pytest.mark.parametrize(
    "rows",
    ["grpc-unary", "h2-1k,h1-1k,post-h2,post-h1,plugins-1k,sse,tls-resumed,mem-ws,resume-4w,certs-start"],
)
def test_edge_benchmark_reports_each_selected_row(tmp_path: Path, rows: str) -> None:
    options = ["--rows", rows, "--rounds", "1", "--connections", "100", "--certificates", "5"]

    done = run_benchmark(tmp_path, "proxying/edge.py", *options)

    assert done.returncode == 0, done.stdout + done.stderr
    reported = re.findall(r"^\| ([\w-]+) \|.* \| [\d.]+ \| [≤≥] ", done.stdout, re.MULTILINE)
    assert set(reported) >= set(rows.split(","))


@pytest.mark.long("runs a benchmark")
@pytest.mark.needs("h2load")
def test_sites_benchmark_reports_each_selected_row(tmp_path: Path) -> None:
    rows = ["files-images", "bundle-static-br", "bundle-cached-zstd", "gzip-html"]

    done = run_benchmark(tmp_path, "proxying/sites.py", "--rows", ",".join(rows), "--rounds", "1")

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"^\| ([\w-]+) \|.* KiB\) \| [\d.]+ \| ≤ ", done.stdout, re.MULTILINE) == rows


@pytest.mark.long("runs a benchmark")
def test_visitors_benchmark_reports_each_selected_row(tmp_path: Path) -> None:
    rows = ["production-cdn", "auth-upstream", "wordpress-assets", "drupal-new"]

    done = run_benchmark(tmp_path, "proxying/visitors.py", "--rows", ",".join(rows), "--rounds", "1")

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"^\| ([\w-]+) \|.* [\d.]+ \| ≤ ", done.stdout, re.MULTILINE) == rows


@pytest.mark.long("runs a benchmark")
def test_features_benchmark_reports_every_row(tmp_path: Path) -> None:
    done = run_benchmark(tmp_path, "proxying/features.py", "--rounds", "1")

    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"^\| ([\w-]+) \|.* [\d.]+ \| ≤ ", done.stdout, re.MULTILINE)
    assert (len(rows), rows[0], rows[-1]) == (19, "reply-redirect", "plugin-jwt-new-large")


@pytest.mark.long("runs a benchmark")
def test_growth_benchmark_reports_every_row(tmp_path: Path) -> None:
    sizes = ["--backends", "20", "--sites", "5", "--routes", "200", "--workers", "2"]

    done = run_benchmark(tmp_path, "control_plane/growth.py", "--rounds", "1", *sizes)

    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"^\| ([\w-]+) \| [^|]+ \| [\d.]+ ", done.stdout, re.MULTILINE)
    assert (len(rows), rows[0], rows[-1]) == (18, "api-backend-backends", "reload-plugin")


@pytest.mark.long("runs a benchmark")
@pytest.mark.needs("slowhttptest")
def test_attacks_benchmark_reports_each_selected_row(tmp_path: Path) -> None:
    rows = ["slow-headers", "pings"]

    done = run_benchmark(tmp_path, "guards/attacks.py", "--rows", ",".join(rows), "--rounds", "1")

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"^\| ([\w-]+) \| accord \|.* [\d.]+ \| ≤ ", done.stdout, re.MULTILINE) == rows


@pytest.mark.long("runs a benchmark")
def test_large_machines_benchmark_reports_each_selected_row(tmp_path: Path) -> None:
    done = run_benchmark(tmp_path, "proxying/large_machines.py", "--rows", "trace-100", "--rounds", "1")

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^\| trace-100 \|.* [\d.]+ \| haproxy \|$", done.stdout, re.MULTILINE)


@pytest.mark.long("runs a benchmark")
@pytest.mark.needs("cc")
def test_pauses_benchmark_reports_each_event(tmp_path: Path) -> None:
    done = run_benchmark(tmp_path, "proxying/pauses.py", "--connections", "100")

    assert done.returncode == 0, done.stdout + done.stderr
    events = re.findall(r"^\| \w+-(\w+) \|.* [\d.]+ \|$", done.stdout, re.MULTILINE)
    assert events == ["arrive", "stay", "leave", "add", "drain"]


@pytest.mark.parametrize(
    "rows",
    [
        "scrape",
        pytest.param(
            "heavy-h2,overload-tls,overload-h1,overload-h2,https-start,https-memory",
            marks=pytest.mark.long("runs a benchmark"),
        ),
        pytest.param(
            "gzip,regex-1000,health,cache-hit,cache-pass,cache-post-h1,backend-down,add,add-stall,change-one",
            marks=pytest.mark.long("runs a benchmark"),
        ),
    ],
)
def test_stress_benchmark_reports_each_selected_row(tmp_path: Path, rows: str) -> None:
    options = ["--rows", rows, "--rounds", "1", "--seconds", "2", "--size", "20"]

    done = run_benchmark(tmp_path, "proxying/stress.py", *options)

    assert done.returncode == 0, done.stdout + done.stderr
    reported = re.findall(r"^\| ([\w-]+) \|.* \| (?:[≤≥]|not measured:) ", done.stdout, re.MULTILINE)
    assert reported == rows.split(",")
