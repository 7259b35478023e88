"""
Start, query, kill and stop three-member clusters of Accord and etcd for benchmarks.

Both use their default settings and real disk syncs.
"""

import base64
import contextlib
import json
import os
import shlex
import signal
import subprocess
import time
import urllib.error
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from common.proxy_configs import BenchError, checkout_lb, free_port, program
from common.raw_client import request

START_SECONDS_MAX = 40.0
STOP_SECONDS_MAX = 20.0
TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
KEYS = 200  # Number of keys, written in rotation.


class ThreeMemberCluster(ABC):
    """A cluster of three members, each a process or a process tree."""

    name: str

    def __init__(self, workdir: Path, members: Iterable[str] = "abc") -> None:
        self.directory = workdir
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.members = tuple(members)
        self.ports = {member: free_port() for member in self.members}  # Ports that accept writes.
        workdir.mkdir(parents=True)

    @abstractmethod
    def command(self, member: str) -> tuple[list[str], dict[str, str]]:
        """Return a member's command line and extra environment variables."""

    @abstractmethod
    def leader(self) -> str | None:
        """Return the current leader, or None if no member reports one."""

    @abstractmethod
    def write(self, number: int) -> bytes:
        """Return a serialised request that writes a new value."""

    @abstractmethod
    def lock(self, name: str, lease: str) -> bytes:
        """Return a serialised request that takes a lock for a minute or for the life of a lease."""

    @abstractmethod
    def unlock(self, name: str, response: bytes) -> bytes:
        """Return the request that releases a lock, given the response to acquiring it."""

    def lease(self) -> str:
        """Grant a lease that several locks can share, or return "" if locks have their own TTL."""
        return ""

    def formed(self) -> bool:
        """Return whether all members are running and agree on a leader."""
        return self.leader() is not None

    def start(self, member: str) -> None:
        """Start a member without waiting for it."""
        command, environment = self.command(member)
        with open(self.directory / f"{member}.log", "ab") as log:
            self.processes[member] = subprocess.Popen(
                command,
                cwd=self.directory,
                env={**os.environ, **environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_formed(self) -> str:
        """Wait until the cluster has formed and return the leader."""
        self.wait(self.formed, "all three agree")
        leader = self.leader()
        return leader if leader is not None else self.wait_formed()

    def wait[T](self, what: Callable[[], T], text: str, seconds: float = START_SECONDS_MAX) -> T:
        """Poll `what` until it returns a true value."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, KeyError, ValueError):
                if found := what():
                    return found
            time.sleep(0.02)
        raise BenchError(f"{self.name}: not in {seconds:g} s: {text}; see {self.directory}")

    def kill(self, member: str) -> None:
        """Kill a member and all its children abruptly."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.processes[member].pid, signal.SIGKILL)
        self.processes[member].wait()

    def stop(self, member: str) -> None:
        """Send SIGTERM to a member without waiting for it to exit."""
        self.processes[member].send_signal(signal.SIGTERM)

    def ended(self, member: str) -> bool:
        """Return whether a member has exited."""
        return self.processes[member].poll() is not None

    def cpu_seconds(self, only: str = "") -> float:
        """Return the CPU time of all processes, or of those whose command line contains `only`."""
        return sum(
            cpu_of(pid)
            for process in self.processes.values()
            for pid in family(process.pid)
            if only in command_line(pid)
        )

    def ask(self, member: str, path: str, body: object = None, method: str = "") -> Any:
        """Send one request that is not part of a measurement."""
        data = None if body is None else json.dumps(body).encode()
        raw_request = urllib.request.Request(
            f"http://127.0.0.1:{self.ports[member]}{path}",
            data,
            {"Content-Type": "application/json"},
            method=method or ("GET" if data is None else "POST"),
        )
        with urllib.request.urlopen(raw_request, timeout=10) as response:
            return json.load(response)

    def end(self) -> None:
        """Stop all processes."""
        for member in self.processes:
            self.kill(member)


@contextlib.contextmanager
def running(trio: ThreeMemberCluster) -> Iterator[ThreeMemberCluster]:
    """Run the cluster for the duration of the block."""
    try:
        for member in trio.members:
            trio.start(member)
        trio.wait_formed()
        yield trio
    finally:
        trio.end()


class Accord(ThreeMemberCluster):
    """Three instances by default, each with one worker."""

    name = "accord"

    def __init__(self, workdir: Path, lb: str = "", more: str = "", members: Iterable[str] = "abc") -> None:
        super().__init__(workdir, members)
        self._installed = bool(lb)
        self._lb = shlex.split(lb or checkout_lb())
        self.peers = {member: free_port() for member in self.members}
        self.listener_ports = {member: free_port() for member in self.members}
        listed = ", ".join(f'{name} = "127.0.0.1:{port}"' for name, port in self.peers.items())
        for member in self.members:
            text = f"""
[instance]
name = "{member}"
data_dir = "{workdir}/{member}"
workers = 1
shutdown_delay = "0s"
drain_timeout = "1s"

[admin]
address = "127.0.0.1:{self.ports[member]}"
trust_local_users = true

[access_log]
output = "off"

[cluster]
address = "127.0.0.1:{self.peers[member]}"
members = {{ {listed} }}
secret = "the-secret-of-a-bench-0123456789"
{more}

[listener.web]
address = "127.0.0.1:{self.listener_ports[member]}"

[route.here]
path = "/here"
respond = {{ status = 204 }}

[upstream.app]
backends = ["127.0.0.1:9"]

[upstream.big]
backends = ["127.0.0.1:9"]
"""
            (workdir / f"{member}.toml").write_text(text)

    def command(self, member: str) -> tuple[list[str], dict[str, str]]:
        """Run this checkout, or the `lb` command that was given."""
        root = str(Path(__file__).resolve().parents[2])
        command = [*self._lb, "run", "-c", str(self.directory / f"{member}.toml")]
        return command, {} if self._installed else {"PYTHONPATH": root}

    def leader(self) -> str | None:
        """Return the leader that any running member reports."""
        for member in self.members:
            if member in self.processes and not self.ended(member):
                with contextlib.suppress(OSError, ValueError):
                    status = self.ask(member, "/v1/status")["cluster"]
                    if status["role"] == "leader":
                        return member
        return None

    def leader_changes(self, member: str) -> int:
        """Return the number of leader changes that a member has seen."""
        url = f"http://127.0.0.1:{self.ports[member]}/metrics"
        with urllib.request.urlopen(url, timeout=10) as response:
            text = response.read().decode()
        return int(float(text.split("\nlb_cluster_leader_changes_total ", 1)[1].split()[0]))

    def formed(self) -> bool:
        """Return whether every member reports all as voters, and the same leader."""
        views = [self.ask(member, "/v1/cluster") for member in self.members]
        voters = [sum(each["role"] == "voter" for each in view["members"]) for view in views]
        return set(voters) == {len(self.members)} and len({view["leader"] or None for view in views}) == 1

    def write(self, number: int) -> bytes:
        """Set the weight of a backend that takes no traffic."""
        key = f"10.9.{number % KEYS // 250}.{number % KEYS % 250 + 1}:80"
        body = b'{"state":"disabled","weight":%d}' % (number // KEYS % 1000)
        return request("PUT", f"/v1/upstreams/app/backends/{key}", body)

    def lock(self, name: str, lease: str) -> bytes:
        """Return a request that takes a lock with its own TTL."""
        return request("PUT", f"/v1/locks/{name}", b'{"owner":"bench","ttl":"60s"}')

    def unlock(self, name: str, response: bytes) -> bytes:
        """Return a request that releases a lock by its fencing token."""
        return request("DELETE", f"/v1/locks/{name}?token={json.loads(response)['token']}")

    def cpu_of_controller(self, supervisor: int) -> float:
        """Return the CPU time that an instance's controller has used."""
        return sum(cpu_of(pid) for pid in family(supervisor) if "lb.control " in command_line(pid))

    def memory(self) -> float:
        """Return the resident memory of the largest controller, in MiB."""
        running = [pid for each in self.processes.values() for pid in family(each.pid)]
        return max(resident(pid) for pid in running if "lb.control " in command_line(pid))

    def revision(self, member: str) -> int:
        """Return the newest revision that an instance knows of."""
        return int(self.ask(member, "/v1/status")["cluster"]["revision"])

    def routed(self, member: str) -> int:
        """Return the newest revision that all workers of an instance have applied."""
        url = f"http://127.0.0.1:{self.ports[member]}/v1/upstreams/app"
        with urllib.request.urlopen(url, timeout=10) as response:
            return int(response.headers["X-Revision"])


class Etcd(ThreeMemberCluster):
    """Three etcd members, accessed through the JSON gateway."""

    name = "etcd"

    def __init__(self, workdir: Path) -> None:
        super().__init__(workdir)
        self._peers = {member: free_port() for member in self.members}
        self._ids: dict[str, str] = {}

    def command(self, member: str) -> tuple[list[str], dict[str, str]]:
        """Run etcd with its defaults, except for names and addresses."""
        listed = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in self._peers.items())
        here, peer = (f"http://127.0.0.1:{ports[member]}" for ports in (self.ports, self._peers))
        command = [
            program("etcd"),
            *("--name", member),
            *("--data-dir", str(self.directory / member)),
            *("--listen-client-urls", here, "--advertise-client-urls", here),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", listed),
            *("--log-level", "error"),
        ]
        return command, {}

    def leader(self) -> str | None:
        """Return the member that reports itself as the leader."""
        for member in self.members:
            if member in self.processes and not self.ended(member):
                with contextlib.suppress(OSError, ValueError, KeyError):
                    status = self.ask(member, "/v3/maintenance/status", {})
                    if status["leader"] == status["header"]["member_id"]:
                        return member
        return None

    def formed(self) -> bool:
        """Return whether every member reports the same leader."""
        statuses = [self.ask(member, "/v3/maintenance/status", {}) for member in self.members]
        return len({each["leader"] for each in statuses}) == 1 and statuses[0]["leader"] != "0"

    def write(self, number: int) -> bytes:
        """Put a value of about the size that Accord's writes have."""
        key = base64.b64encode(b"app/10.9.0.%d:80" % (number % KEYS)).decode()
        value = base64.b64encode(b'{"state":"disabled","weight":%d}' % number).decode()
        return request("POST", "/v3/kv/put", json.dumps({"key": key, "value": value}).encode())

    def lease(self) -> str:
        """Grant a lease of one minute."""
        return str(self.ask("a", "/v3/lease/grant", {"TTL": 60})["ID"])

    def lock(self, name: str, lease: str) -> bytes:
        """Return a request that takes a lock. Without a lease, etcd grants one of a minute."""
        body = {"name": base64.b64encode(name.encode()).decode(), "lease": lease or "0"}
        return request("POST", "/v3/lock/lock", json.dumps(body).encode())

    def unlock(self, name: str, response: bytes) -> bytes:
        """Return a request that releases a lock by its key."""
        body = {"key": json.loads(response)["key"]}
        return request("POST", "/v3/lock/unlock", json.dumps(body).encode())


class AccordOnEtcd(Accord):
    """Three Accord instances that use a three-member etcd as their external store."""

    name = "accord on etcd"

    def __init__(self, workdir: Path, lb: str = "") -> None:
        self.store = Etcd(workdir.with_name("store"))
        servers = ",".join(f"127.0.0.1:{port}" for port in self.store.ports.values())
        super().__init__(workdir, lb, f'store = "etcd://{servers}"')

    def start(self, member: str) -> None:
        """Start an instance, after starting the store if necessary."""
        if not self.store.processes:
            for each in self.store.members:
                self.store.start(each)
            self.store.wait_formed()
        super().start(member)

    def formed(self) -> bool:
        """Return whether every instance reports three members and the same leader."""
        views = [self.ask(member, "/v1/cluster") for member in self.members]
        members = [len(view["members"]) for view in views]
        return members == [3, 3, 3] and len({view["leader"] or None for view in views}) == 1

    def cpu_seconds(self, only: str = "") -> float:
        """Return the CPU time, including the store's unless `only` is given."""
        return super().cpu_seconds(only) + (0.0 if only else self.store.cpu_seconds())

    def end(self) -> None:
        """Stop the instances and the store."""
        super().end()
        self.store.end()


# --- /proc --------------------------------------------------------------------------------------


def family(pid: int) -> list[int]:
    """Return the pids of a process and all of its descendants."""
    children: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError):
                parent = int(stat_of(int(name))[1])
                children.setdefault(parent, []).append(int(name))
    found = [pid]
    for each in found:
        found += children.get(each, [])
    return found


def stat_of(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat, starting with the state."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_of(pid: int) -> float:
    """Return the CPU seconds that a process has used, or 0 if it has exited."""
    try:
        stat = stat_of(pid)
    except OSError:
        return 0.0
    return (int(stat[11]) + int(stat[12])) / TICKS_A_SECOND


def resident(pid: int) -> float:
    """Return the resident memory of a process in MiB, or 0 if it has exited."""
    with contextlib.suppress(OSError):
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES / (1 << 20)
    return 0.0


def command_line(pid: int) -> str:
    """Return the command line of a process, or "" if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    except OSError:
        return ""
