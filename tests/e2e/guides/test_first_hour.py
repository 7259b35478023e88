"""
Follow the tutorials in docs/start in order, and the production guide, as a reader would.

Each of the three machines is a directory with its own host name and network namespace.
"""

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

pytestmark = [
    pytest.mark.needs("curl", "openssl", "keepalived"),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
    pytest.mark.timeout(600),
]

NEEDS_THE_INTERNET = "## Use a real domain"
BLOCK = re.compile(r"^```(toml|console)\n(?:# On ([\w, ]+)\n)?(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
TABLE = re.compile(r"^(\[.*\])\n((?:.+\n)*)", re.MULTILINE)
TEST_SETTINGS = {"[instance]": "workers = 1\n"}
SUBSTITUTIONS = {
    "--step-time 10s": "--step-time 2s",
    "10.0.0.11:": "10.0.0.1:",
    "10.0.0.12:": "10.0.0.2:",
    "https://chat.example.com": "http://10.0.0.1:8000",
    "curl -fsS": "curl -fsSk -m 5 --connect-to ::10.0.0.100:",
    "shop.example.com": "www.localhost",
    "10.0.0.": f"{NETWORK}.",
}
# test_debian.py covers the real unit, with its user and its sandbox.
SYSTEMCTL = """
case "$*" in
  "enable keepalived") ;;
  "restart keepalived")
    keepalived -nlGP -f "$PWD/keepalived.conf" -p "$PWD/main" -r "$PWD/vrrp" > vrrp.log 2>&1 & ;;
  "enable --now lb" | "start lb") lb run >> access.log 2>> lb.log & echo $! > service ;;
  "restart lb") lb stop && systemctl start lb ;;
  "kill --signal KILL lb") kill -KILL "$(cat service)" ;;
  "stop lb") rm service ;;
  *) exit 1 ;;
esac
"""
TOOLS = {
    "lb": f'exec {sys.executable} -m lb.cli "$@"',
    "python3": f'exec {sys.executable} "$@"',
    "apt": "",
    "chgrp": "",
    "install": "",  # keepalived reads the file from the machine's directory instead.
    "systemctl": SYSTEMCTL,
    # A machine's directory stands for its /etc/lb, and is named after its address.
    "scp": 'for to; do :; done; while [ $# -gt 1 ]; do cp "$1" "../${to%:/etc/lb/}" || exit; shift; done',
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


def follow(page: str, machines: dict[str, Machine], extra_steps: dict[str, str] | None = None) -> None:
    """Take the steps of a page, each on the machines that it names, and an extra step before its key."""
    text = (ROOT / f"docs/{page}.md").read_text().partition(NEEDS_THE_INTERNET)[0]
    for place, step in (extra_steps or {}).items():
        assert text.count(place) == 1
        text = text.replace(place, f"```console\n{step}\n```\n{place}")
    for documented, used in SUBSTITUTIONS.items():
        text = text.replace(documented, used)
    for language, names, block in BLOCK.findall(text):
        for name in re.split(", | and ", names or "a"):
            if language == "toml":
                machines[name].edit_config(block)
            for command, shown in COMMAND.findall(block):
                machines[name].check(command, shown)


def test_every_step_has_the_documented_result(machines: dict[str, Machine]) -> None:
    for page in ("first-site", "concepts", "release", "cluster"):
        follow(f"start/{page}", machines)

    assert (machines["a"].directory / "v3").exists(), "the steps did not run"
    # The demo stops its backends last. Killing it earlier would leave its children behind.
    machines["a"].check("! curl -s -o /dev/null http://127.0.0.1:9001/", "")


def test_the_production_guide_leads_to_a_working_site(machines: dict[str, Machine]) -> None:
    for name in "ab":
        (machines[name].directory / "app.py").write_text(APPLICATION)
        machines[name].check("python3 app.py > app.log 2>&1 &", "")
    # The guide changes no backend, so add a change that must survive the growth, and one that `a` misses.
    extra_steps = {
        "## 2.": "# On a\n$ lb backend drain shop 10.0.0.12:8000",
        "## 4.": "# On b\n$ lb backend list shop\n... 10.0.0.12:8000 ... drained ...\n"
        "$ lb backend enable shop 10.0.0.12:8000 --wait 30s",
        "The client's log": "# On b\n$ lb backend set shop 10.0.0.11:8000 --weight 2",
    }
    follow("guides/production", machines, extra_steps)

    curl = "curl -sk -m 5 -o body -w %{http_code} https://www.localhost/"
    for machine in machines.values():
        machine.check(curl, "204")
        machine.check("lb upstream export shop | grep -c address", "2")
        machine.check("lb upstream export shop | grep -c 'weight = 2'", "1")
        machine.check("lb backend list shop | grep -c ' active '", "2")
    remote = f"LB_CA=lb.pem LB_TOKEN_FILE=ops.token lb status --admin https://{NETWORK}.2:9900"
    machines["a"].check(remote, "")
    machines["a"].check(f"{curl} --http1.1 -d x -H 'Content-Length: 30000000'", "413")
    machines["a"].check("grep -q 'POST /hooks/KEY' app.log && grep -q 'GET /healthz' app.log", "")
