"""An in-process cluster with real admin APIs, with or without an external store."""

import contextlib
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.admin_api import AdminHarness, AdminResponse, Rollouts
from harness.daemons.daemon import free_ports
from harness.store_servers import SERVERS, Server
from lb.admin.server import ProbeAndMetricsServer
from lb.cluster.member import ClusterMember
from lb.cluster.operations.operations import ClusterOperations
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.support.wall_clock import wall_time

SECRET = "a-secret-of-the-tests-0123456789"
WAIT_TIMEOUT_S = 60.0


class MemberAdmin(AdminHarness):
    """An `AdminHarness` backed by a real cluster member's registry."""

    def __init__(self, workdir: Path, name: str, config: ClusterConfig, sock: socket.socket) -> None:
        workdir.mkdir(exist_ok=True)
        (workdir / "admin.sock").unlink(missing_ok=True)
        super().__init__(workdir, unix=True)  # Copying the registry needs a trusted caller.
        self.instance.name = name
        self._directory = workdir
        self.config = config
        self.patient = False
        self._group_sock = sock

    async def _open(self) -> None:
        member = ClusterMember(self._directory, self.instance.name, lambda: self.config, wall_time)
        self.group = member
        await member.open()
        operations = ClusterOperations(member)

        self.instance.store = member
        self.instance.cluster = operations  # type: ignore[assignment]  # The fake's place.
        self.instance.rollouts = Rollouts(member)  # type: ignore[arg-type]  # It only proposes.
        self._build_admin()
        self._probe = ProbeAndMetricsServer(self.admin.probes)
        member.subscribe_applied(self.admin.events.on_applied)
        await self.admin.start(self._sock)
        await self._probe.start(self._probe_sock)
        await member.serve(self._group_sock, operations.rpc_handlers())

    async def _close(self) -> None:
        await super()._close()
        await self.group.close()

    def ask(self, *words: Any, **more: Any) -> AdminResponse:
        """Send a request like `AdminHarness`. If patient, retry while there is no quorum."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            result = super().ask(*words, **more)
            if not self.patient or result.status != 503 or time.monotonic() > deadline:
                return result
            time.sleep(0.02)

    def use_store(self, store: str | None) -> None:
        """Apply a config with this store, or with none, as a reload would."""

        async def adopt() -> None:
            self.config = self.config.model_copy(update={"store": store})
            self.group.apply_config()

        self.run(adopt())

    async def formed(self) -> None:
        """Wait until this instance has joined the cluster."""

        def here() -> bool:
            member = self.group
            if member.replica is None or not member.has_leader:
                return False  # It still uses its previously saved state.
            names = {each.name for each in member.registry.members.values()}
            return self.instance.name in names

        assert await self.group.wait_until(here, WAIT_TIMEOUT_S), ClusterOperations(self.group).status()


class Fleet:
    """Instances by name. A stopped instance keeps its address and data."""

    def __init__(self, workdir: Path, server: Server | None, names: str) -> None:
        self.directory = workdir
        self.nodes: dict[str, MemberAdmin] = {}
        self._server = server
        self._ports = dict(zip("abc", free_ports(3), strict=True))
        members = {name: f"127.0.0.1:{self._ports[name]}" for name in names}
        self._where: dict[str, Any] = {"store": server.url} if server else {"members": members}

    def __getitem__(self, name: str) -> MemberAdmin:
        return self.nodes[name]

    @property
    def server(self) -> Server:
        assert self._server is not None
        return self._server

    def use(self, server: Server) -> None:
        """Make instances that start from now on use a store."""
        self._server, self._where = server, {"store": server.url}

    def start(self, name: str, *, wait: bool = True) -> None:
        """Start an instance. The initial members of an embedded cluster wait for each other."""
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("127.0.0.1", self._ports[name]))
        sock.listen()
        listen = f"127.0.0.1:{self._ports[name]}"
        config = ClusterConfig(address=listen, secret=(SECRET,), **self._where)
        node = self.nodes[name] = MemberAdmin(self.directory / name, name, config, sock)
        node.__enter__()
        if wait:
            self.wait(name)

    def wait(self, name: str) -> None:
        self[name].run(self[name].formed())

    def stop(self, name: str) -> None:
        self.nodes.pop(name).__exit__()

    def end(self) -> None:
        for name in tuple(self.nodes):
            self.stop(name)


@contextlib.contextmanager
def fleet(workdir: Path, kind: str, names: str = "ab") -> Iterator[Fleet]:
    """Start instances that use this kind of store; `embedded` uses the built-in log."""
    with contextlib.ExitStack() as stack:
        server = None
        if kind != "embedded":
            server = SERVERS[kind](workdir)
            stack.enter_context(server.running())
        made = Fleet(workdir, server, names)
        stack.callback(made.end)
        for name in names:
            made.start(name, wait=False)
        for name in names:
            made.wait(name)
        first = made[names[0]]
        first.run(first.instance.apply_file())
        yield made
