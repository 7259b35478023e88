"""The comparison benchmarks run with real nginx, HAProxy, wrk and Accord."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from e2e.harness import ROOT

TURN = ("--size", "1k,half", "--rounds", "1", "--seconds", "1")


@pytest.mark.skipif(not os.sched_getaffinity(0) >= {0, 1}, reason="needs cores 0 and 1")
@pytest.mark.parametrize(
    "kind", [pytest.param((), id="alike"), pytest.param(("--vary",), id="varied", marks=pytest.mark.long)]
)
def test_table_has_a_row_for_each_proxy(tmp_path: Path, kind: tuple[str, ...]) -> None:
    table = tmp_path / "table.md"
    words = ("--only", "nginx,accord", *TURN, *kind, "--out", str(table))

    done = subprocess.run(
        [sys.executable, str(ROOT / "bench" / "compare.py"), *words],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=90,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"^\| (\w+) \| (\w+) \| ([\d.]+) \|", table.read_text(), re.MULTILINE)
    assert [row[:2] for row in rows] == [
        ("1k", "nginx"),
        ("1k", "accord"),
        ("half", "nginx"),
        ("half", "accord"),
    ]
    assert all(float(row[2]) > 0 for row in rows)


def test_unknown_argument_is_rejected(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "bench" / "compare.py"), "--only", "apache"],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=30,
        check=False,
    )

    assert done.returncode == 2
    assert "apache" in done.stderr


def test_scaling_is_reported_for_backends_and_upstreams(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "bench" / "scale.py"), "--sizes", "3"],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=150,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    rows = [line.split(" | ")[:2] for line in done.stdout.splitlines()[2:]]
    assert rows == [["| backends", "3"], ["| upstreams", "3"]]


@pytest.mark.parametrize(
    "rows",
    [
        "grpc-unary",
        pytest.param(
            "h2-1k,h1-1k,plugins-1k,sse,tls-resumed,mem-ws,resume-4w,certs-start", marks=pytest.mark.long
        ),
    ],
)
def test_edge_benchmark_reports_each_selected_row(tmp_path: Path, rows: str) -> None:
    options = ["--rows", rows, "--rounds", "1", "--connections", "100", "--certificates", "5"]

    done = subprocess.run(
        [sys.executable, str(ROOT / "bench" / "edge.py"), *options],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=280,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    reported = re.findall(r"^\| ([\w-]+) \|.* \| [\d.]+ \| [≤≥] ", done.stdout, re.MULTILINE)
    assert set(reported) >= set(rows.split(","))
