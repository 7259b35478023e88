"""A cluster with real keepalived, and a client, in network namespaces. It needs root."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from harness.daemons.daemon import WAIT_TIMEOUT_S, until
from harness.tested_build import IMPORT_PATH
from lb.net.listen_table import is_local_host
from soak.netns import NETWORK, MemberNamespace, ip, isolate_thread_network

NAMES = ("a", "b", "c")
IPV4, IPV6 = f"{NETWORK}.100", "fd77::100"
REQUEST_INTERVAL_S = 0.02
CONNECT_TIMEOUT_S = 0.1  # Without it, the kernel's SYN retransmission would round outages up to seconds.
RESPONSE_TIMEOUT_S = 1.0
CONFIG = f"""\
[instance]
name = "${{NAME}}"
workers = 1
[admin]
probe_address = "127.0.0.1:9902"
[access_log]
output = "off"
[cluster]
address = ":9901"
members = {{ a = "{NETWORK}.1:9901", b = "{NETWORK}.2:9901", c = "{NETWORK}.3:9901" }}
secret = "a-secret-for-the-keepalived-tests"
virtual_addresses = ["{IPV4}", "{IPV6}"]
[listener.web]
address = ":80"
[route.all]
respond = {{ status = 200, body = "${{NAME}}" }}
"""
UNICAST = "[cluster.unicast_peers]\n" + "".join(
    f'{name} = ["{NETWORK}.{number}", "fd77::{name}"]\n' for number, name in enumerate(NAMES, 1)
)


class Machine:
    """One member's machine. `lb` is the command that runs Accord."""

    accord: subprocess.Popen[bytes]
    keepalived: subprocess.Popen[bytes]

    def __init__(self, directory: Path, place: MemberNamespace, lb: Sequence[str]) -> None:
        self.name, self.directory, self.place = directory.name, directory, place
        self._lb = lb or (sys.executable, "-m", "lb.cli")
        self._environ = {**os.environ, "NAME": self.name, "PYTHONPATH": "" if lb else str(IMPORT_PATH)}
        self._processes: list[subprocess.Popen[bytes]] = []
        directory.mkdir()
        (directory / "lb.toml").write_text(CONFIG)

    def lb(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run an `lb` command on this machine."""
        run = partial(subprocess.run, cwd=self.directory, env=self._environ, capture_output=True, text=True)
        return self.place.within(lambda: run([*self._lb, *words], timeout=3 * WAIT_TIMEOUT_S))

    def ip(self, *words: str) -> None:
        self.place.within(lambda: ip(*words))

    def start_accord(self) -> None:
        self.accord = self._start("lb.log", *self._lb, "run")

    def start_keepalived(self) -> None:
        """Start keepalived with the config that Accord generates."""
        path = self.directory / "keepalived.conf"
        if not path.exists():
            generated = self.lb("cluster", "keepalived")
            assert generated.returncode == 0, generated.stderr
            path.write_text(generated.stdout)
        pids = [f"-{kind}{self.directory}/{len(self._processes)}{kind}.pid" for kind in "pr"]
        self.keepalived = self._start("keepalived.log", "keepalived", "-nlGP", "-f", str(path), *pids)

    def holds(self, address: str = IPV4) -> bool:
        return self.place.within(lambda: is_local_host(address))

    def priority(self) -> int:
        """Return the VRRP priority that keepalived has logged last, or 0."""
        lines = (self.directory / "keepalived.log").read_text().split("\n")[:-1]
        return next((int(line.split()[-1]) for line in reversed(lines) if "effective priority" in line), 0)

    def wait_until_eligible(self) -> None:
        until(lambda: self.priority() == 220, f"both checks pass on {self.name}", 4 * WAIT_TIMEOUT_S)

    def signal_accord(self, number: signal.Signals) -> None:
        """Send a signal to all of Accord's processes."""
        os.killpg(self.accord.pid, number)

    def power_off(self) -> None:
        """Disappear without sending another packet."""
        self.ip("link", "set", "eth0", "down")
        self.close()

    def power_on(self) -> None:
        """Bring up the interface with only this machine's own addresses, and start both programs."""
        self.ip("address", "flush", "dev", "eth0", "to", IPV4)
        self.ip("link", "set", "eth0", "up")
        self.ip("address", "add", f"fd77::{self.name}/64", "dev", "eth0", "nodad")
        self.start_accord()
        self.start_keepalived()

    def close(self) -> None:
        """Kill both programs."""
        for process in self._processes:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait(WAIT_TIMEOUT_S)

    def _start(self, log: str, *command: str) -> subprocess.Popen[bytes]:
        def start() -> subprocess.Popen[bytes]:
            with (self.directory / log).open("wb") as out:
                return subprocess.Popen(
                    command,
                    stdout=out,
                    stderr=out,
                    cwd=self.directory,
                    env=self._environ,
                    start_new_session=True,
                )

        self._processes.append(self.place.within(start))
        return self._processes[-1]


class FailoverCluster:
    """Three machines, and a client of their virtual IPv4 address."""

    def __init__(self, machines: list[Machine], client: MemberNamespace) -> None:
        self.machines = machines
        self._client = client

    def holders(self, address: str = IPV4) -> list[Machine]:
        return [each for each in self.machines if each.holds(address)]

    def settled_holder(self) -> Machine:
        """Wait until all machines pass their checks and one serves the client, and return that one."""
        for each in self.machines:
            each.wait_until_eligible()
        until(lambda: [each.name for each in self.holders()] == [self.request()], "one holder serves")
        return self.holders()[0]

    def request(self) -> str:
        """Request a page on a new connection. Return the member's name, "refused", "timeout" or "reset"."""
        with self._client.within(socket.socket) as sock:
            try:
                sock.settimeout(CONNECT_TIMEOUT_S)
                sock.connect((IPV4, 80))
                sock.settimeout(RESPONSE_TIMEOUT_S)
                sock.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
                return b"".join(iter(partial(sock.recv, 4096), b"")).decode()[-1:] or "reset"
            except ConnectionRefusedError:
                return "refused"
            except TimeoutError:
                return "timeout"
            except OSError:
                return "reset"

    def request_until(self, is_last: Callable[[str], bool]) -> list[str]:
        """Send requests at a steady rate until `is_last` accepts a result, and return all results."""
        deadline, results = time.monotonic() + 2 * WAIT_TIMEOUT_S, [self.request()]
        while not is_last(results[-1]):
            assert time.monotonic() < deadline, f"the last results were {results[-5:]}"
            time.sleep(REQUEST_INTERVAL_S)
            results.append(self.request())
        return results

    def request_until_moved(self, holder: Machine) -> list[str]:
        """Send requests until a member other than `holder` responds, and return all results."""
        return self.request_until(lambda result: result in NAMES and result != holder.name)


@contextmanager
def failover_cluster(directory: Path, lb: Sequence[str] = ()) -> Iterator[FailoverCluster]:
    """Start the machines. `lb` is the command that runs Accord, by default the build under test."""
    with ThreadPoolExecutor(1) as switch, ExitStack() as stack:
        switch.submit(isolate_thread_network).result()
        places = []
        for number in range(1, len(NAMES) + 2):
            places.append(switch.submit(MemberNamespace, number).result())
            stack.callback(places[-1].close)
        machines = [Machine(directory / name, place, lb) for name, place in zip(NAMES, places, strict=False)]
        for machine in machines:
            stack.callback(machine.close)
            machine.power_on()
        yield FailoverCluster(machines, places[-1])
