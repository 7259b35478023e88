"""The services behind the hosts: the Patroni cluster, the releases of the site, and the changing backends."""

import contextlib
import itertools
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from e2e.guides.test_failover_guides import SLOW_S, etcd_command, patroni_config
from harness.daemons.daemon import ask, child_pids, is_alive, until
from harness.daemons.tcp_servers import background, postgres_program, run, server_directory
from harness.needs import program
from soak.churn import call
from soak.day.hosts import Host
from soak.day.streams import HTTP_PORT

# Everything except the hosts is in the namespace of the bridge, which has every address of this network.
# The locustfile takes the customers' addresses from its upper half.
OUTSIDE = "10.78.0.0/15"
DATABASE_SERVERS = ("10.78.0.5", "10.78.0.6", "10.78.0.7")
SITE_SERVERS = ("10.78.0.11", "10.78.0.12")
SQL_PORT, API_PORT, ETCD_PORT, RELAY_PORT = 5432, 8008, 2379, 5000
CHANGING_BACKENDS = 4
CHANGE_INTERVAL_S, PAUSE_MIN_S = 2.0, 0.2
# The cluster log and the idempotency results grow until their limits, after about 22,000 writes. Locks
# supply these writes in the first half of an hour, so that the second half shows whether memory levels off.
WARM_UP_LOCKS, LOCKS_PER_CHANGE = 12_000, 24


def kill_all(pids: Sequence[int]) -> None:
    """Kill processes as a power failure would, and wait until they have exited."""
    for number in (signal.SIGSTOP, signal.SIGKILL):  # None of them may react to the death of another.
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    until(lambda: all(map(has_exited, pids)), "the end of the killed processes")


def has_exited(pid: int) -> bool:
    """Return whether a process has closed its sockets. A zombie has not, while another thread is exiting."""
    try:
        return not is_alive(pid) and len(os.listdir(f"/proc/{pid}/task")) <= 1
    except OSError:
        return True


def sql(address: str, statement: str, port: int = RELAY_PORT) -> str:
    """Run a statement, by default through the instance at `address`. Return its output, or "" if it fails."""
    where = f"hostaddr={address} port={port} user=postgres dbname=postgres connect_timeout=15"
    psql = [postgres_program("psql"), "--no-psqlrc", "--no-align", "--tuples-only", "--quiet", where]
    done = run(*psql, "--command", statement, check=False)
    return "" if done.returncode else done.stdout.strip()


class Database:
    """Three PostgreSQL servers under Patroni, in strict synchronous mode. They run until `stack` closes."""

    def __init__(self, stack: contextlib.ExitStack, logs: Path) -> None:
        self._stack, self._logs = stack, logs
        self._directory, self._user = stack.enter_context(server_directory("postgres"))
        self._patroni: dict[str, subprocess.Popen[bytes]] = {}
        stack.enter_context(
            background(etcd_command(self._directory, ETCD_PORT, ETCD_PORT + 1), logs / "etcd.log")
        )
        for server in DATABASE_SERVERS:
            config: dict[str, Any] = patroni_config(self._directory, server, SQL_PORT, API_PORT, ETCD_PORT)
            config["bootstrap"]["dcs"] |= {"synchronous_mode": True, "synchronous_mode_strict": True}
            config["postgresql"]["pg_hba"] = [f"host {each} all all trust" for each in ("all", "replication")]
            (self._directory / f"{server}.json").write_text(json.dumps(config))
            self.start(server)

    def start(self, server: str) -> None:
        command = [program("patroni"), self._directory / f"{server}.json"]
        log = self._logs / f"patroni-{server}.log"
        patroni = background(command, log, signal.SIGKILL, user=self._user, cwd=self._directory)
        self._patroni[server] = self._stack.enter_context(patroni)
        self._stack.callback(self.crash, server)

    def crash(self, server: str) -> None:
        """Kill a server's Patroni and PostgreSQL, if they are running."""
        if patroni := self._patroni.pop(server, None):
            pids = [patroni.pid]
            with contextlib.suppress(FileNotFoundError):
                pids.append(int((self._directory / server / "postmaster.pid").read_text().split()[0]))
            kill_all([*pids, *(child for pid in pids for child in child_pids(pid))])
            patroni.wait()

    def switch_over(self, primary: str, standby: str) -> None:
        body = {"leader": primary, "candidate": standby}
        response = ask(API_PORT, "/switchover", "POST", body=body, host=primary)
        assert response.status == 200, response.text

    def wait_until_replicated(self) -> tuple[str, str]:
        """Wait until both replicas stream, one synchronously. Return the primary and that standby."""

        def roles() -> tuple[str, str] | None:
            members = ask(API_PORT, "/cluster", host=DATABASE_SERVERS[0]).json().get("members", [])
            named = {each["role"]: each["name"] for each in members}
            if not {"leader", "sync_standby"} <= named.keys():
                return None
            query = "SELECT application_name, sync_state FROM pg_stat_replication WHERE state = 'streaming'"
            rows = sql(named["leader"], query, SQL_PORT).split()
            is_ready = len(rows) == 2 and f"{named['sync_standby']}|sync" in rows
            return (named["leader"], named["sync_standby"]) if is_ready else None

        return until(roles, "a primary with a synchronous and an asynchronous replica", SLOW_S)


class Release:
    """One release of the site, with a gunicorn on each server. See `shop` for the defects."""

    def __init__(
        self, number: int, gunicorn: Path, hosts: Sequence[Host], logs: Path, defect: str = ""
    ) -> None:
        self.name = f"release-{number}"
        self.addresses = [f"{server}:{8100 + number}" for server in SITE_SERVERS]
        self._gunicorn, self._log = gunicorn, logs / "gunicorn.log"
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._environ = os.environ | {
            "PYTHONPATH": str(Path(__file__).parent),
            "SHOP_RELEASE": self.name,
            "SHOP_DEFECT": defect,
            "SHOP_DATABASE_HOSTS": ",".join(each.place.address for each in hosts),
        }

    def start(self) -> None:
        """Start the backends that are not running, and wait until they respond."""
        for address in set(self.addresses) - self._running.keys():
            # Every customer may be waiting for the database. The keep-alive outlasts that of Accord.
            options = ["--threads=40", "--keep-alive=10", "--no-control-socket"]
            command = [str(self._gunicorn), f"--bind={address}", *options, "shop"]
            with self._log.open("ab") as log:
                self._running[address] = subprocess.Popen(command, env=self._environ, stdout=log, stderr=log)
        for address in self.addresses:
            server, port = address.split(":")
            until(lambda: ask(int(port), "/healthz", host=server), address)  # noqa: B023  # It is called at once.

    def kill(self, address: str) -> None:
        process = self._running.pop(address)
        kill_all([process.pid, *child_pids(process.pid)])
        process.wait()

    def end(self) -> None:
        for address in list(self._running):
            self.kill(address)


class Autoscaler:
    """
    Keeps replacing the backends of the upstream `streams`, through each instance in turn.

    Attributes:
        addresses: The backends whose addition was acknowledged, and that it has not removed.
        pause: While an event holds this lock, only that event makes changes.
    """

    def __init__(self, hosts: Sequence[Host]) -> None:
        self.addresses: list[str] = []
        self.changes = 0
        self.problems: list[str] = []
        self.pause = threading.Lock()
        self._hosts = hosts
        self._numbers = itertools.count()
        self._lock_numbers = iter(range(WARM_UP_LOCKS))

    def replace_backend(self, host: Host) -> None:
        """Add a backend at a new address, and remove the oldest one, which must still be registered."""
        high, low = divmod(next(self._numbers), 250)
        address = f"10.78.{1 + high % 250}.{1 + low}:{HTTP_PORT}"
        call(host, "PUT", f"/v1/upstreams/streams/backends/{address}", {})
        self.addresses.append(address)
        self.changes += 1
        if len(self.addresses) > CHANGING_BACKENDS:
            oldest = self.addresses.pop(0)
            assert oldest in host.backends("streams"), f"{host.name} has lost the backend {oldest}"
            call(host, "DELETE", f"/v1/upstreams/streams/backends/{oldest}")
            self.changes += 1

    def _warm_up(self, host: Host) -> None:
        for number in itertools.islice(self._lock_numbers, LOCKS_PER_CHANGE):
            token = call(host, "PUT", f"/v1/locks/job-{number}", {"owner": "day", "ttl": "60s"})["token"]
            call(host, "DELETE", f"/v1/locks/job-{number}?token={token}")
            self.changes += 2

    def is_applied_on(self, host: Host) -> bool:
        """Return whether an instance has exactly the acknowledged backends, and the one in its config."""
        return host.backends("streams").keys() == {*self.addresses, f"{SITE_SERVERS[0]}:{HTTP_PORT}"}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()

        def keep_changing() -> None:
            turns, began = itertools.cycle(self._hosts), time.monotonic()
            while not stop.wait(max(PAUSE_MIN_S, began + CHANGE_INTERVAL_S - time.monotonic())):
                began = time.monotonic()
                try:
                    with self.pause:
                        self.replace_backend(host := next(turns))
                        self._warm_up(host)
                except Exception as error:  # The check reports it; the thread's death would go unnoticed.
                    self.problems.append(f"a change to the registry failed: {error!r}")

        thread = threading.Thread(target=keep_changing)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
