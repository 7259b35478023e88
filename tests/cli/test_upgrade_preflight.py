"""`lb upgrade-preflight` is called by older versions, so its interface must not change."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from lb.ipc.build_id import BUILD_ID

VALID = """
[instance]
workers = 3
[listener.web]
address = "127.0.0.1:8080"
[upstream.app]
backends = ["127.0.0.1:9001"]
"""


def run(*arguments: str) -> str:
    command = [sys.executable, "-m", "lb.cli", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


@pytest.mark.slow
@pytest.mark.parametrize(("config", "workers"), [(VALID, 3), ("[not a config", 0)])
def test_last_line_reports_the_build_and_the_worker_count(config: str, workers: int, tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text(config)

    output = run("upgrade-preflight", str(tmp_path / "lb.toml"))

    assert json.loads(output.splitlines()[-1]) == {
        "kind": "preflight-report",
        "build": BUILD_ID,
        "workers": workers,
    }


def test_help_does_not_list_the_command() -> None:
    assert "preflight" not in run("--help")
