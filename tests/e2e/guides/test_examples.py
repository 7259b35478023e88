"""
Run the commands in the README of each directory in examples/, with free ports substituted.

A command must succeed, unless it ends with "# prints: TEXT" or "# repeat until it prints: TEXT".
Its output must then contain TEXT, at once or eventually.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.daemons.daemon import ROOT, free_ports, started, until
from harness.tested_build import IMPORT_PATH

EXAMPLES = ROOT / "examples"
NAMES = sorted(page.parent.name for page in EXAMPLES.glob("*/README.md"))
# These examples download packages, or need a server that only `make test-integration` installs.
LONG = {"django", "grpc", "postgresql"}
# These need a cluster or system services: see test_ansible.py, test_external_tools.py and test_waf_guide.py.
TESTED_ELSEWHERE = {"ansible", "blocklists", "firewall"}
PORT = re.compile(r"\b(?:643|808|900|990)\d\b")
COMMANDS = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND_SECONDS_MAX = 240.0
AS_NOBODY = ("unshare", "--map-user=65534", "--map-group=65534")  # PostgreSQL refuses to run as root.


class Shell:
    """Runs command lines in the directory of an example."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.jobs: list[subprocess.Popen[bytes]] = []
        path = [Path(sys.executable).parent, *Path("/usr/lib/postgresql").glob("*/bin"), os.environ["PATH"]]
        self._environ = {"PATH": ":".join(map(str, path)), "PYTHONPATH": str(IMPORT_PATH)}
        self._environ["PYTHONSAFEPATH"] = ""  # As in a user's shell, the example's modules can be imported.
        unprivileged = directory.name == "postgresql" and os.geteuid() == 0
        self._shell = [*(AS_NOBODY if unprivileged else ()), "sh", "-c"]
        self.last_output = ""

    def start(self, command: str) -> None:
        self.jobs.append(started([*self._shell, f"exec {command}"], self.directory, self._environ))

    def succeeds(self, command: str, expected: str) -> bool:
        """Run a command, and return whether it succeeded and printed `expected`."""
        for job in self.jobs:
            job.poll()  # Reap the jobs that have exited, as a shell does.
        result = subprocess.run(
            [*self._shell, command],
            cwd=self.directory,
            env={**os.environ, **self._environ},
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )
        self.last_output = f"{command}\n{result.stdout}{result.stderr}"
        return result.returncode == 0 and expected in result.stdout

    def follow(self, line: str) -> None:
        """Run a line of a README, and check the result that its comment describes."""
        command, _, comment = line.partition("    # ")
        kind, _, expected = comment.partition(": ")
        if command.endswith("&"):
            self.start(command.removesuffix("&"))
        elif kind == "repeat until it prints":
            until(lambda: self.succeeds(command, expected), lambda: f"{expected} from {self.last_output}")
        else:
            assert kind in {"", "prints"}, line
            assert self.succeeds(command, expected), self.last_output


def copy_with_free_ports(name: str, destination: Path) -> None:
    """Copy an example, without the files that running it in the checkout has left."""
    leftovers = shutil.ignore_patterns(
        ".venv", "__pycache__", "*.log", "lb-data", "data-*", "primary", "replica"
    )
    shutil.copytree(EXAMPLES / name, destination, ignore=leftovers)
    texts = {path: path.read_text() for path in (destination / "README.md", destination / "lb.toml")}
    if "[admin]" not in texts[destination / "lb.toml"]:
        texts[destination / "lb.toml"] += '[admin]\naddress = "127.0.0.1:9900"\n'
    ports = sorted(set(PORT.findall("".join(texts.values()))))
    free = dict(zip(ports, free_ports(len(ports)), strict=True))
    for path, text in texts.items():
        path.write_text(PORT.sub(lambda found: str(free[found[0]]), text))


@pytest.fixture
def shell(name: str, tmp_path: Path) -> Iterator[Shell]:
    copy_with_free_ports(name, tmp_path / name)
    created = Shell(tmp_path / name)
    yield created
    for job in created.jobs:
        if job.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                # PostgreSQL's children have their own process groups, and SIGQUIT stops them too.
                os.killpg(job.pid, signal.SIGQUIT if "postgres " in str(job.args) else signal.SIGKILL)
        job.wait()
    for log in sorted(created.directory.glob("*.log")):
        print(f"{log.name}:\n{log.read_text()}")  # pytest shows this output on failure.


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(
            name,
            marks=[pytest.mark.long("downloads packages, or needs PostgreSQL")] * (name in LONG)
            + [pytest.mark.needs("php-fpm")] * (name == "wordpress"),
        )
        for name in NAMES
        if name not in TESTED_ELSEWHERE
    ],
)
def test_example_works_as_its_readme_says(shell: Shell) -> None:
    commands = "".join(COMMANDS.findall((shell.directory / "README.md").read_text()))
    assert "prints: " in commands

    for line in commands.splitlines():
        shell.follow(line)


def test_index_lists_every_example() -> None:
    listed = re.findall(r"\]\(([\w-]+)/README\.md\)", (EXAMPLES / "README.md").read_text())

    assert sorted(listed) == NAMES
