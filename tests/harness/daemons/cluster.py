"""Helpers that run a cluster of real daemons on loopback."""

import contextlib
import http.client
import os
import shutil
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from harness.daemons.daemon import Daemon, HttpResponse, free_ports, is_alive, until
from lb.control.controller import FIRST_REGISTRY_S

SECRET = "a-secret-of-the-tests-0123456789"
FORMING_SECONDS = 60.0  # Allows for a busy machine; the benchmarks measure the real time.
ELECTION_SECONDS = 60.0
NODE = 'shutdown_delay = "100ms"\ndrain_timeout = "2s"'


class Network(Protocol):
    """An optional network layer between members; see `chaos.proxy`."""

    def expect(self, name: str, target: tuple[str, int]) -> str:
        """Return the address by which others reach the member that listens at `target`."""
        ...


class Instance(Daemon):
    """A cluster member. Its peers connect to `peer_address`."""

    def __init__(self, workdir: Path, name: str, *, network: Network | None = None, **more: Any) -> None:
        [self.peer_port] = free_ports(1)
        self.peer_address = f"127.0.0.1:{self.peer_port}"
        if network is not None:
            self.peer_address = network.expect(name, ("127.0.0.1", self.peer_port))
        more.setdefault("workers", 1)
        more.setdefault("node", NODE)
        super().__init__(workdir, "", name=name, **more)

    def configure(
        self, config: str, members: Mapping[str, str], *, secret: str = SECRET, more: str = ""
    ) -> None:
        """Write `config` and the initial members to the file. `more` extends [cluster]."""
        listed = ", ".join(f'{name} = "{address}"' for name, address in members.items())
        lines = [f'[cluster]\naddress = "127.0.0.1:{self.peer_port}"']
        if members:
            lines.append(f"members = {{ {listed} }}")
        if secret:
            lines.append(f'secret = "{secret}"')
        self.write("\n".join([*lines, more, config]))

    # --- Queries ---

    def status(self) -> dict[str, Any]:
        """Return the instance's own status in the cluster."""
        return dict(self.admin("/v1/status", timeout=5.0).json()["cluster"])

    def cluster_view(self) -> dict[str, Any]:
        """Return the instance's view of the cluster."""
        return dict(self.admin("/v1/cluster", timeout=5.0).json())

    def voters(self) -> set[str]:
        """Return the names of the voters that this instance knows."""
        return {each["name"] for each in self.cluster_view()["members"] if each["role"] == "voter"}

    def backends(self, upstream: str = "app", query: str = "") -> dict[str, dict[str, Any]]:
        """Return this instance's view of an upstream's backends, by name or address."""
        shown = self.admin(f"/v1/upstreams/{upstream}{query}", timeout=8.0).json()
        return {each.get("name") or each["address"]: each for each in shown["backends"]}

    def put(
        self,
        key: str,
        *,
        upstream: str = "app",
        query: str = "",
        match: str = "",
        timeout: float = 12.0,
        **status: Any,
    ) -> HttpResponse:
        """Write one backend. `match` is the If-Match header."""
        fields = {"If-Match": match} if match else {}
        path = f"/v1/upstreams/{upstream}/backends/{key}{query}"
        return self.admin(path, "PUT", body=status, fields=fields, timeout=timeout)

    def routes(self, asked: int = 20) -> set[str]:
        """Send requests over new connections, and return the backends that responded."""
        # A new member that cannot join keeps its first request waiting for FIRST_REGISTRY_S.
        return {self.ask(timeout=FIRST_REGISTRY_S + 5.0).text for _ in range(asked)}

    # --- Actions ---

    def stop(self) -> int:
        """Stop it gracefully; return its exit status."""
        self.send(signal.SIGTERM)
        return self.wait()

    def wipe(self) -> None:
        """Delete all stored state, as if the machine had been replaced."""
        shutil.rmtree(self.data_dir)

    @property
    def is_running(self) -> bool:
        """Whether the supervisor is running."""
        if self.process is None:
            return False
        is_upgraded = self.supervisor != self.process.pid
        return self.process.poll() is None or (is_upgraded and is_alive(self.supervisor))


class Cluster:
    """Instances configured with each other's addresses, initially not started. `learners` never vote."""

    def __init__(
        self,
        workdir: Path,
        config: str,
        names: Iterable[str] = "abc",
        *,
        network: Network | None = None,
        secret: str = SECRET,
        more: str = "",
        make: type[Instance] = Instance,
        learners: Iterable[str] = (),
        **options: Any,
    ) -> None:
        self.instances = {name: make(workdir / name, name, network=network, **options) for name in names}
        self.members = {each.name: each.peer_address for each in self.instances.values()}
        self.config = config
        self.learners = frozenset(learners)
        self._secret, self._more = secret, more
        for instance in self:
            self.configure(instance, config)

    def configure(self, instance: Instance, config: str) -> None:
        """Write an instance's file, with `config` and with its settings for this cluster."""
        role = '\nrole = "learner"' if instance.name in self.learners else ""
        instance.configure(config, self.members, secret=self._secret, more=self._more + role)

    def __iter__(self) -> Iterator[Instance]:
        return iter(self.instances.values())

    def __getitem__(self, name: str) -> Instance:
        return self.instances[name]

    def start(self) -> Cluster:
        """Start all instances concurrently, and wait until all are voters."""
        for instance in self:
            instance.launch()
        self.wait_formed()
        return self

    def restore_all(self) -> Cluster:
        """Restart stopped instances, and wait until all are voters and agree on a leader."""
        for instance in self:
            if not instance.is_running:
                instance.launch()
        self.wait_formed()
        self.leader()
        return self

    def wait_formed(self, names: Iterable[str] | None = None) -> None:
        """Wait until these (all, by default) are ready, have a leader, and vote unless they are learners."""
        wanted = set(self.instances if names is None else names)
        here = [self[name] for name in sorted(wanted)]
        for instance in here:
            instance.ready()

        def agreed() -> bool:
            return all(each.voters() == wanted - self.learners and each.status()["quorum"] for each in here)

        until(agreed, lambda: f"{sorted(wanted)} vote\n{self.log()}", FORMING_SECONDS)

    def leader(self, wait_timeout_s: float = ELECTION_SECONDS) -> Instance:
        """Wait until all running instances agree on a leader, and return it."""

        def one() -> Instance | None:
            statuses = [each.status() for each in self if each.is_running]
            names = {each["leader"] for each in statuses}
            terms = {each["term"] for each in statuses}
            if len(names) == len(terms) == 1 and "" not in names:
                return self.instances.get(names.pop())
            return None

        found = until(one, lambda: f"a leader\n{self.log()}", wait_timeout_s)
        assert found is not None
        return found

    def followers(self) -> list[Instance]:
        """Return the running instances other than the leader."""
        leader = self.leader()
        return [each for each in self if each.is_running and each is not leader]

    def wait_on_all(self, what: Callable[[Instance], object], text: str) -> None:
        """Wait until a condition holds on every running instance."""
        for instance in self:
            if instance.is_running:
                until(partial(what, instance), lambda: f"this everywhere: {text}\n{self.log()}")

    def wait_for_agreement(self, what: str = "labels", *, upstream: str = "app") -> dict[str, Any]:
        """Wait until all running instances report the same backends, and return those."""

        def same() -> list[dict[str, Any]] | None:
            shown = [
                {key: each.get(what) for key, each in instance.backends(upstream).items()}
                for instance in self
                if instance.is_running
            ]
            return shown if all(each == shown[0] for each in shown) else None

        found = until(same, "the same everywhere")
        assert found
        return found[0]

    def log(self, lines: int = 12) -> str:
        """Return the tail of each instance's log."""
        return "\n".join(f"--- {each.name}\n" + "\n".join(each.log().splitlines()[-lines:]) for each in self)

    def end(self) -> None:
        """Stop all instances and clean up."""
        for instance in self:
            instance.end()


@contextlib.contextmanager
def running(group: Cluster) -> Iterator[Cluster]:
    """Run a cluster for a whole test file."""
    try:
        yield group.start()
    finally:
        group.end()


@contextlib.contextmanager
def suspended(pid: int) -> Iterator[None]:
    """Suspend a process for the duration of the block."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def is_responding(instance: Instance) -> bool:
    """Whether the instance's admin API responds."""
    try:
        return instance.admin("/livez", timeout=2.0).status == 200
    except OSError, http.client.HTTPException:
        return False
