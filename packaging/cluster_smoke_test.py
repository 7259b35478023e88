"""
Smoke test for a cluster of different builds: `python packaging/cluster_smoke_test.py LB LB LB`.

Each argument is the path of an installed `lb`, which runs one member. Every member becomes the
leader in turn and commits a write, and all members must then report the same backends and proxy a
request. `make -f packaging/Makefile release` uses this to test x86-64 and ARM64 members together.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from http.server import ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from smoke_test import CONFIG, READY_TIMEOUT_S, STOP_TIMEOUT_S, Backend, free_ports, get, poll_until

CLUSTER = """\
[cluster]
address = "127.0.0.1:{peer}"
members = {{ {members} }}
secret = "a secret that only the cluster smoke test uses"
"""


@dataclass(frozen=True)
class Member:
    """A running instance, with the ports of its listener and its admin API."""

    name: str
    port: int
    admin_port: int
    process: subprocess.Popen[bytes]
    log: Path

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Call the admin API and return the decoded response. Raises OSError if the call fails."""
        data = None if body is None else json.dumps(body).encode()
        url = f"http://127.0.0.1:{self.admin_port}{path}"
        request = Request(url, data, {"Content-Type": "application/json"}, method=method)
        with build_opener(ProxyHandler({})).open(request, timeout=READY_TIMEOUT_S) as response:
            return json.load(response)

    def voters(self) -> list[str]:
        """Return the sorted names of the voters that this member knows."""
        members = self.call("GET", "/v1/cluster")["members"]
        return sorted(each["name"] for each in members if each["role"] == "voter")

    def take_leadership(self) -> bool:
        """Ask for the leadership, and return whether this member is the leader now."""
        self.call("POST", "/v1/cluster/transfer-leader", {"to": self.name})
        return bool(self.call("GET", "/v1/status")["cluster"]["leader"] == self.name)

    def backup_weights(self) -> dict[str, int]:
        """Return the weight of each backup backend in this member's copy of the registry."""
        backends = self.call("GET", "/v1/upstreams/app")["backends"]
        return {each["address"]: each["weight"] for each in backends if each["backup"]}


def start_members(commands: Sequence[str], directory: Path, backend: int, stack: ExitStack) -> list[Member]:
    """Start one member for each command. `stack` kills those that are still running when it closes."""
    names = [f"member-{number}" for number in range(len(commands))]
    ports = iter(free_ports(3 * len(commands)))
    peers = {name: next(ports) for name in names}
    addresses = ", ".join(f'{name} = "127.0.0.1:{port}"' for name, port in peers.items())
    members = []
    for name, command in zip(names, commands, strict=True):
        port, admin = next(ports), next(ports)
        config, log = directory / f"{name}.toml", directory / f"{name}.log"
        text = CONFIG.format(name=name, directory=directory, port=port, admin=admin, backend=backend)
        config.write_text(text + CLUSTER.format(peer=peers[name], members=addresses))
        with log.open("w") as output:
            process = subprocess.Popen(
                [command, "run", "-c", config], cwd=directory, stdout=output, stderr=output
            )
        stack.enter_context(process)
        stack.callback(process.kill)
        members.append(Member(name, port, admin, process, log))
    return members


def wait_until(condition: Callable[[], object], description: str, members: Sequence[Member]) -> None:
    """Retry `condition` until it is true. Exit with the logs on a timeout or if a member exits."""
    if not poll_until(condition, [each.process for each in members]):
        logs = "".join(f"\nLog of {each.name}:\n{each.log.read_text()}" for each in members)
        sys.exit(f"The cluster did not reach this state: {description}.{logs}")


def smoke_test_cluster(commands: Sequence[str]) -> None:
    """Test a cluster with one member for each command, and exit with an error if it misbehaves."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        backend = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Backend))
        Thread(target=backend.serve_forever, daemon=True).start()
        stack.callback(backend.shutdown)
        members = start_members(commands, directory, backend.server_port, stack)
        wait = partial(wait_until, members=members)
        names = [each.name for each in members]
        wait(lambda: all(each.voters() == names for each in members), "all members are voters")
        written = {}
        for number, leader in enumerate(members, start=1):
            wait(leader.take_leadership, f"{leader.name} is the leader")
            # Backup backends get no requests, so nothing needs to listen on these addresses.
            address = f"127.0.0.1:{number}"
            written[address] = number
            body = {"weight": number, "backup": True}
            write = partial(leader.call, "PUT", f"/v1/upstreams/app/backends/{address}", body)
            wait(write, f"{leader.name} has committed a write")
            wait(lambda: all(each.backup_weights() == written for each in members), "all members agree")
        wait(lambda: all(get(each.port, "/").status == 200 for each in members), "all members serve")
        for member in members:
            member.process.terminate()
        for member in members:
            status, log = member.process.wait(STOP_TIMEOUT_S), member.log.read_text()
            if status or "Traceback" in log:
                sys.exit(f"{member.name} failed, and exited with status {status}:\n{log}")


if __name__ == "__main__":
    smoke_test_cluster([os.path.abspath(each) for each in sys.argv[1:]])
    print(f"each of the {len(sys.argv) - 1} members led the cluster and committed a write")
