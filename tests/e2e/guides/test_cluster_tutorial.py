"""Run the configs and commands of docs/start/cluster.md, with free ports substituted."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, free_ports, started, until
from harness.tested_build import IMPORT_PATH

PAGE = ROOT / "docs/start/cluster.md"
PORT = re.compile(r"\b(?:808|900|991|992)\d\b")
CONFIG = re.compile(r'^```toml title="(.*?)"\n(.*?)^```', re.MULTILINE | re.DOTALL)
COMMANDS = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
NO_QUORUM, OUTCOME_UNKNOWN = 5, 6


class Terminal:
    """Runs command lines in one directory, and keeps track of background jobs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self.jobs: list[subprocess.Popen[bytes]] = []

    def start(self, command: str) -> None:
        self.jobs.append(started(["sh", "-c", f"exec {command}"], self.directory, self.environ))

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        for job in self.jobs:
            job.poll()  # Reap the jobs that have exited, as a shell does.
        return subprocess.run(
            ["sh", "-c", command],
            cwd=self.directory,
            env={**self.environ, "PYTHONPATH": str(IMPORT_PATH)},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )

    def lists_three_voters(self, command: str) -> bool:
        done = self.run(command)
        roles = re.findall(r"^[abc] +(leader|voter) ", done.stdout, re.MULTILINE)
        return done.returncode == 0 and sorted(roles) == ["leader", "voter", "voter"]


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    made = Terminal(tmp_path)
    yield made
    for job in made.jobs:
        if job.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
        job.wait()


def page_with_free_ports() -> str:
    text = PAGE.read_text()
    ports = sorted(set(PORT.findall(text)))
    free = dict(zip(ports, free_ports(len(ports)), strict=True))
    return PORT.sub(lambda found: str(free[found[0]]), text)


def test_every_step_has_the_documented_result(terminal: Terminal) -> None:
    page = page_with_free_ports()
    configs = CONFIG.findall(page)
    assert [name for name, _ in configs] == ["a.toml", "b.toml", "c.toml"]
    for name, text in configs:
        (terminal.directory / name).write_text(text)

    printed = []
    for line in "".join(COMMANDS.findall(page)).splitlines():
        command, _, comment = line.partition("    # ")
        if command.endswith("&"):
            terminal.start(command.removesuffix("&"))
        elif comment.startswith("repeat until"):
            until(partial(terminal.lists_three_voters, command), line)
        elif comment.startswith("fails"):
            # A leader that has not yet noticed the lost quorum cannot report the outcome.
            assert terminal.run(command).returncode in {NO_QUORUM, OUTCOME_UNKNOWN}, line
        else:
            done = terminal.run(command)
            assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
            if comment.startswith("prints: "):
                assert done.stdout.strip() == comment.removeprefix("prints: "), line
                printed.append(done.stdout.strip())
            if command.startswith("lb backend list"):
                assert len(set(re.findall(r"127\.0\.0\.1:\d+", done.stdout))) == 2, done.stdout

    assert printed == ["one", "two", "one", "one", "one"]
