"""
Follow the tutorials in docs/start in order, with one config file, as a reader would.

Each of the three machines is a directory with its own host name and network namespace.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from soak.netns import NETWORK, MemberNamespace, isolate_thread_network

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, started, until

PAGES = ("first-site", "release", "cluster")
NEEDS_THE_INTERNET = "## Use a real domain"
BLOCK = re.compile(r"^```(toml|console)\n(?:# On (\w)\n)?(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
TABLE = re.compile(r"^(\[.*\])\n((?:.+\n)*)", re.MULTILINE)
TEST_SETTINGS = {"[instance]": "workers = 1\n"}
TOOLS = {
    "lb": f'exec {sys.executable} -m lb.cli "$@"',
    "python3": f'exec {sys.executable} "$@"',
    "sudo": 'exec "$@"',
    "apt": "",
    "install": "",  # keepalived reads the file from the machine's directory instead.
    "systemctl": 'keepalived -nlGP -f "$PWD/keepalived.conf" -p "$PWD/main" -r "$PWD/vrrp" > vrrp.log 2>&1 &',
    "scp": 'cp "$1" "$2" "$3" "../${4%:}"',  # A machine's directory is named after its address.
}
# A backend that is also a webhook's receiver.
APPLICATION = """
import http.server

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(204)
        self.end_headers()

    do_POST = do_GET

http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""


class Machine:
    """A reader's terminal on one machine."""

    def __init__(self, directory: Path, tools: Path, place: MemberNamespace) -> None:
        directory.mkdir()
        self.directory, self.tools = directory, tools
        self._place = place
        self._tables = dict.fromkeys(TEST_SETTINGS, "")
        self._shells: list[subprocess.Popen[bytes]] = []

    def edit_config(self, block: str) -> None:
        """Write the block's tables to lb.toml, replacing any tables with the same names."""
        self._tables.update(TABLE.findall(block))
        tables = [f"{name}\n{keys}{TEST_SETTINGS.get(name, '')}" for name, keys in self._tables.items()]
        (self.directory / "lb.toml").write_text("".join(tables))

    def check(self, command: str, shown: str) -> None:
        """Run a command until it succeeds and prints `shown`, in which "..." matches any text."""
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
        environ = {"PATH": f"{self.tools}:{os.environ['PATH']}", "no_proxy": "*"}
        # A pipe would stay open for as long as a background job runs.
        with tempfile.NamedTemporaryFile("w+", dir=self.tools, delete=False) as output:
            fd = output.fileno()
            shell = self._place.within(
                lambda: started(["sh", "-c", command], self.directory, environ, fd, fd)
            )
            self._shells.append(shell)
            status = shell.wait(3 * WAIT_TIMEOUT_S)
            if "&" not in command and "systemctl" not in command:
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
    with ThreadPoolExecutor(1) as switch, contextlib.ExitStack() as stack:
        switch.submit(isolate_thread_network).result()
        made = {}
        for number, name in enumerate("abc", 1):
            place = switch.submit(MemberNamespace, number).result()
            stack.callback(place.close)
            place.set_host_name(name)
            made[name] = Machine(tmp_path / place.address, tools, place)
            stack.callback(made[name].close)
        yield made


def read_tutorials() -> str:
    """Return the text of the pages, with the test's network and with shorter deploy steps."""
    pages = [(ROOT / f"docs/start/{page}.md").read_text() for page in PAGES]
    text = "".join(page.partition(NEEDS_THE_INTERNET)[0] for page in pages)
    return text.replace("10.0.0.", f"{NETWORK}.").replace("--step-time 10s", "--step-time 2s")


@pytest.mark.needs("curl", "openssl", "keepalived")
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
@pytest.mark.timeout(600)
def test_every_step_has_the_documented_result(machines: dict[str, Machine]) -> None:
    for language, name, block in BLOCK.findall(read_tutorials()):
        machine = machines[name or "a"]
        if language == "toml":
            machine.edit_config(block)
        for command, shown in COMMAND.findall(block):
            machine.check(command, shown)

    assert (machines["c"].directory / "lb-data").exists(), "the steps on machine c did not run"


@pytest.mark.needs("curl", "openssl", "keepalived")
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
@pytest.mark.timeout(600)
def test_the_production_config_runs_on_three_machines(machines: dict[str, Machine]) -> None:
    def read(page: str) -> str:
        text = re.sub(r"\.1([12]):8000", r".\1:8000", (ROOT / "docs" / page).read_text())
        text = text.replace("https://chat.example.com", "http://127.0.0.1:8000")
        return text.replace("shop.example.com", "shop.localhost").replace("10.0.0.", f"{NETWORK}.")

    first = machines["a"]
    (_, _, config), (_, _, checks) = BLOCK.findall(read("start/production.md"))
    for command in re.findall(r"^```bash\n([^`]*openssl[^`]*)", read("guides/admin-access.md"), re.MULTILINE)[
        :2
    ]:
        first.check(command, "")
    first.check("umask 077; openssl rand -hex 32 > cluster.secret", "")
    for machine in machines.values():
        if machine is not first:
            first.check(f"cp -p lb.pem lb.key ops.token cluster.secret {machine.directory}", "")
        machine.edit_config(config)
        (machine.directory / "app.py").write_text(APPLICATION)
        machine.check("python3 app.py > app.log 2>&1 & lb run > access.log 2> lb.log &", "")
    for machine in machines.values():
        machine.check("lb status --wait 60s", "")
        machine.check("lb cluster keepalived > keepalived.conf && systemctl restart keepalived", "")

    curl = f"curl -sk -m 5 -o body -w %{{http_code}} --connect-to ::{NETWORK}.100: https://shop.localhost/"
    first.check(curl, "204")
    first.check(f"{curl} --http1.1 -d x -H 'Content-Length: 30000000'", "413")
    for command, shown in COMMAND.findall(checks):
        first.check(command, shown)
    first.check("grep -q 'POST /hooks/KEY' app.log && grep -q 'GET /healthz' app.log", "")
