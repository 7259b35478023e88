"""
Follow the tutorials in docs/start in order, with one config file, as a reader would.

Each of the three machines is a directory with its own free ports on the loopback address.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from string import Template

import pytest

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, free_ports, started, until

PAGES = ("first-site", "release", "cluster")
NEEDS_THE_INTERNET = "## Use a real domain"
BLOCK = re.compile(r"^```(toml|console)\n(?:# On (\w)\n)?(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
TABLE = re.compile(r"^(\[.*\])\n((?:.+\n)*)", re.MULTILINE)
MACHINES = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}
BACKEND_PORTS = ("9001", "9002", "9003", "9004", "9005")
PORT_VARIABLES = ("HTTP_PORT", "HTTPS_PORT", "ADMIN_PORT", "CLUSTER_PORT")
TEST_SETTINGS = {"[instance]": "workers = 1\n", "[admin]": 'address = "127.0.0.1:${ADMIN_PORT}"\n'}
TOOLS = {
    "lb": f'exec {sys.executable} -m lb.cli "$@"',
    "python3": f'exec {sys.executable} "$@"',
    "scp": 'cp "$1" "$2" "$3" "../${4%:}"',  # A machine's directory is named after its address.
}


class Machine:
    """A reader's terminal on one machine."""

    def __init__(self, directory: Path, tools: Path) -> None:
        directory.mkdir()
        self.directory, self.tools = directory, tools
        self.ports = dict(zip(PORT_VARIABLES, map(str, free_ports(len(PORT_VARIABLES))), strict=True))
        self._tables = dict.fromkeys(TEST_SETTINGS, "")
        self._shells: list[subprocess.Popen[bytes]] = []

    def edit_config(self, block: str) -> None:
        """Write the block's tables to lb.toml, replacing any tables with the same names."""
        self._tables.update(TABLE.findall(block))
        tables = [f"{name}\n{keys}{TEST_SETTINGS.get(name, '')}" for name, keys in self._tables.items()]
        (self.directory / "lb.toml").write_text("".join(tables))

    def check(self, command: str, shown: str) -> None:
        """Run a command until it succeeds and prints `shown`, in which "..." matches any text."""
        command, shown = (Template(text).safe_substitute(self.ports) for text in (command, shown))
        parts = re.split(r"\s*\.\.\.\s*", shown.strip() or "...")
        expected = re.compile(".*".join(map(re.escape, parts)), re.DOTALL)
        output = ""

        def works() -> bool:
            nonlocal output
            status, output = self._run(command)
            return status == 0 and expected.fullmatch(output.strip()) is not None

        if command.startswith("lb deploy"):
            assert works(), f"{command}\n{output}"
        else:
            # A reader pauses between commands, and repeats one that a busy cluster could not confirm.
            until(works, lambda: f"{command} to succeed with {shown!r}, not {output!r}", WAIT_TIMEOUT_S)

    def close(self) -> None:
        """Kill the background jobs that are still running."""
        for shell in self._shells:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()

    def _run(self, command: str) -> tuple[int, str]:
        environ = {**self.ports, "PATH": f"{self.tools}:{os.environ['PATH']}", "no_proxy": "*"}
        # A pipe would stay open for as long as a background job runs.
        with tempfile.NamedTemporaryFile("w+", dir=self.tools, delete=False) as output:
            shell = started(["sh", "-c", command], self.directory, environ, output.fileno(), output.fileno())
            self._shells.append(shell)
            status = shell.wait(3 * WAIT_TIMEOUT_S)
            if "&" not in command:
                self._shells.pop()
            output.seek(0)
            return status, output.read()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[dict[str, Machine]]:
    tools = tmp_path / "tools"
    tools.mkdir()
    for name, script in TOOLS.items():
        (tools / name).write_text(f"#!/bin/sh\n{script}\n")
        (tools / name).chmod(0o755)
    with contextlib.ExitStack() as stack:
        yield {
            name: stack.enter_context(contextlib.closing(Machine(tmp_path / address, tools)))
            for name, address in MACHINES.items()
        }


def tutorials_for(machines: Iterable[Machine]) -> str:
    """Return the text of the pages, with the test's addresses and with shorter deploy steps."""
    free = dict(zip(BACKEND_PORTS, free_ports(len(BACKEND_PORTS)), strict=True))
    replacements = {
        **{f"{each.directory.name}:9901": f"127.0.0.1:{each.ports['CLUSTER_PORT']}" for each in machines},
        **{port: str(free[port]) for port in BACKEND_PORTS},
        MACHINES["a"]: "127.0.0.1",
        ":9901": "127.0.0.1:${CLUSTER_PORT}",
        ":8080": ":${HTTP_PORT}",
        ":8443": ":${HTTPS_PORT}",
        "--step-time 10s": "--step-time 2s",
    }
    pages = [(ROOT / f"docs/start/{page}.md").read_text() for page in PAGES]
    text = "".join(page.partition(NEEDS_THE_INTERNET)[0] for page in pages)
    return re.sub("|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], text)


@pytest.mark.needs("curl", "openssl")
@pytest.mark.timeout(600)
def test_every_step_has_the_documented_result(machines: dict[str, Machine]) -> None:
    for language, name, block in BLOCK.findall(tutorials_for(machines.values())):
        machine = machines[name or "a"]
        if language == "toml":
            machine.edit_config(block)
        for command, shown in COMMAND.findall(block):
            machine.check(command, shown)

    assert (machines["c"].directory / "lb-data").exists(), "the steps on machine c did not run"
