"""
Follow docs/start/cluster.md on three test machines, with the real Debian package.

The page's commands and config are used as written, except for what would need the internet:
Pebble replaces Let's Encrypt, the domain is a test zone in BIND, and the image `nginx` is built locally.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from soak.netns import ip, isolate_thread_network

from harness.acme_servers import KEY_SECRET, ZONE, Pebble, ReplicatedZone
from harness.daemons.container_hosts import missing_requirement, start_engine
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, until
from harness.daemons.systemd_machine import Machine, build_debian_package, connected_machine

PAGE = ROOT / "docs/start/cluster.md"
BLOCK = re.compile(r'^```(?:sh|toml title="(.*?)")\n(.*?)^```', re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^.*<<END\n(?s:.*?)^END$|^(?:.*\\\n)*.+", re.MULTILINE)
ADDRESSES = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}
NAME_SERVERS = ("10.0.0.53", "10.0.0.54")
CA_FILE = "/etc/ssl/pebble.pem"
# The machines have no mirror, and dpkg would wait for the host's disk after every file.
APT_CONFIG = 'APT::Install-Recommends "false";\nDPkg::Options { "--force-unsafe-io"; };\n'
SSH_CONFIG = "IdentityFile /etc/ssh/test_key\nStrictHostKeyChecking accept-new\n"
SSHD_CONFIG = (
    "HostKey /etc/ssh/test_key\nAuthorizedKeysFile /etc/ssh/test_key.pub\nSubsystem sftp internal-sftp\n"
)


class RootShell:
    """A shell on one machine, which retains its directory and its variables between commands."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._setup = "cd /root\n"

    def run(self, command: str, *, good: bool = True) -> str:
        if command.startswith(("cd ", "export ")):
            self._setup += f"{command}\n"
        return self.machine.run(self._setup + command, good=good)

    def has_result(self, command: str, expected: str) -> bool:
        """Run a command, and return whether its output fits a comment such as "prints: 503"."""
        output = self.run(command, good=False)
        if expected.startswith("prints: "):
            return output.strip() == expected.removeprefix("prints: ")
        if found := re.fullmatch(r"lists (\d) healthy backends?", expected):
            rows = re.findall(r"^[bc]-[0-9a-f]{12} .*", output, re.MULTILINE)
            return len(rows) == int(found[1]) and all(" healthy " in row for row in rows)
        assert expected == "lists a leader and two other voters"
        roles = re.findall(r"^[abc] +(leader|voter) ", output, re.MULTILINE)
        return sorted(roles) == ["leader", "voter", "voter"]

    def describe(self, command: str) -> str:
        log = self.run("journalctl --unit lb --unit lb-docker --lines 40", good=False)
        return f"{command}\n{self.run(command, good=False)}\n{log}"


@pytest.fixture
def switch() -> Iterator[ThreadPoolExecutor]:
    """A thread in the namespace of the network's bridge, in which the DNS servers and the CA also run."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(isolate_thread_network).result()
        for address in NAME_SERVERS:
            thread.submit(ip, "address", "add", f"{address}/24", "dev", "switch").result()
        yield thread


@pytest.fixture
def ca(switch: ThreadPoolExecutor, tmp_path: Path) -> Iterator[Pebble]:
    records = "\n".join(f"{site} A {address}" for site in ("shop", "blog") for address in ADDRESSES.values())
    zone = ReplicatedZone(tmp_path, records, hosts=NAME_SERVERS)
    pebble = Pebble(tmp_path, zone.secondary.address, host=NAME_SERVERS[0])
    with ExitStack() as stack:
        for servers in (zone, pebble):
            switch.submit(stack.enter_context, servers.running()).result()
        yield pebble


@pytest.fixture
def shells(switch: ThreadPoolExecutor, ca: Pebble, tmp_path: Path) -> Iterator[dict[str, RootShell]]:
    package, root = build_debian_package(tmp_path), switch.submit(ca.root).result()
    key = tmp_path / "test_key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    with ExitStack() as stack:
        made = {}
        for name, address in ADDRESSES.items():
            machine = stack.enter_context(connected_machine(tmp_path / name, switch, address))
            machine.run(f"cp {package} /root/; rm -f /etc/resolv.conf /var/lib/man-db/auto-update")
            machine.put("/etc/apt/apt.conf", APT_CONFIG)
            machine.put("/etc/resolv.conf", f"nameserver {NAME_SERVERS[0]}\n")
            machine.put(CA_FILE, ca.ca.read_text())
            machine.put("/etc/ssl/certs/ca-certificates.crt", root)
            machine.put("/etc/ssh/ssh_config", SSH_CONFIG)
            machine.put("/etc/ssh/sshd_config", SSHD_CONFIG)
            machine.run(f"cp {key} {key}.pub /etc/ssh/")
            if name != "a":
                machine.run("systemctl start ssh")
                start_engine(machine)
            made[name] = RootShell(machine)
        yield made


def follow_line(shell: RootShell, line: str) -> None:
    command, _, comment = line.partition("    # ")
    if comment.startswith("repeat until it "):
        expected = comment.removeprefix("repeat until it ")
        until(partial(shell.has_result, command, expected), partial(shell.describe, line), 2 * WAIT_TIMEOUT_S)
    elif comment:
        assert shell.has_result(command, comment), shell.describe(line)
    else:
        print(f"$ {command}\n{shell.run(command)}", end="")


@pytest.mark.long("needs three Debian machines with systemd")
@pytest.mark.timeout(1800)
@pytest.mark.skipif(bool(missing_requirement()), reason=missing_requirement())
def test_every_step_has_the_documented_result(shells: dict[str, RootShell], ca: Pebble) -> None:
    page = PAGE.read_text().replace("example.com", ZONE).replace("TSIG_SECRET", KEY_SECRET)
    page = page.replace("[acme]\n", f'[acme]\ndirectory = "{ca.directory}"\nca = "{CA_FILE}"\n')

    for path, text in BLOCK.findall(page):
        if path:
            shells["a"].machine.put(path, text)
            continue
        where, *lines = COMMAND.findall(text)
        assert where.startswith("# On "), where
        for name in re.findall(r"\b[abc]\b", where):
            for line in lines:
                follow_line(shells[name], line)

    assert (ca.count_log_lines("Added order"), ca.count_log_lines("Issued certificate")) == (1, 1)
    for address in ADDRESSES.values():
        request = f"curl -s --resolve shop.{ZONE}:443:{address} https://shop.{ZONE}/"
        assert shells["a"].run(request) == "shop on b\n"
    for shell in shells.values():
        shell.run("systemctl reload lb")
        assert "Traceback" not in shell.run("journalctl --unit lb --unit lb-docker")
