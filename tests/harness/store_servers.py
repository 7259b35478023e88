"""
Real external stores from Debian's packages, started on free loopback ports and stopped by PID.

Their data is in the test's directory. The packages' system services are not touched.
"""

import contextlib
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from itertools import cycle
from pathlib import Path

from harness.daemons.daemon import WAIT_TIMEOUT_S, free_ports, until

JAVA = Path("/usr/share/java")
# TLS needs the second JAR, which Debian omits.
JARS = f"{JAVA}/zookeeper.jar:{JAVA}/netty-codec.jar"


class Server:
    """One server. Its client port, `port`, stays the same across restarts."""

    kind = ""

    def __init__(self, workdir: Path, *more: str) -> None:
        self.more = more  # Extra arguments.
        self.folder = workdir / self.kind
        self.folder.mkdir(parents=True)
        self.port, self._other_port, self.votes_port = free_ports(3)
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def url(self) -> str:
        return f"{self.kind}://{self.address}"

    def command(self) -> Sequence[str]:
        raise NotImplementedError

    def start(self) -> None:
        """Start the server, and wait until it responds."""
        self.begin()
        until(self.answers, lambda: (self.folder / "log").read_text()[-2000:], WAIT_TIMEOUT_S)

    def begin(self) -> None:
        """Start the server without waiting."""
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(
                self.command(), cwd=self.folder, stdout=log, stderr=log, start_new_session=True
            )

    def join(self, number: int, all_: Sequence[Server]) -> None:
        """Configure the server as a cluster member. Call this before the first start."""
        raise NotImplementedError

    @property
    def peers_at(self) -> str:
        """The address that its peers connect to."""
        return f"127.0.0.1:{self._other_port}"

    def answers(self) -> bool:
        with socket.create_connection(("127.0.0.1", self.port), 1.0):
            return True

    def kill(self) -> None:
        """Kill the server immediately."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the server for the duration of the block, unless it is killed earlier."""
        try:
            self.start()
            yield
        finally:
            self.kill()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Suspend the server for the duration of the block."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


class Etcd(Server):
    """A single-node etcd. `data` may be the output of `etcdctl snapshot restore`."""

    kind = "etcd"

    def __init__(self, workdir: Path, *more: str) -> None:
        super().__init__(workdir, *more)
        self.data = self.folder / "data"
        self._name = "s"
        self._cluster = f"s=http://{self.peers_at}"

    def join(self, number: int, all_: Sequence[Server]) -> None:
        self._name = f"s{number}"
        named = [f"s{at}=http://{each.peers_at}" for at, each in enumerate(all_)]
        self._cluster = ",".join(named)

    def command(self) -> Sequence[str]:
        here, peers = f"http://{self.address}", f"http://{self.peers_at}"
        if "--cert-file" in self.more:
            here = here.replace("http:", "https:")
        return [
            *("etcd", "--name", self._name, "--data-dir", str(self.data), "--log-level", "error"),
            *("--listen-client-urls", here, "--advertise-client-urls", here),
            *("--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers),
            *("--initial-cluster", self._cluster, "--logger", "zap", *self.more),
        ]


class Redis(Server):
    """Redis, configured as the registry requires unless `more` overrides it."""

    kind = "redis"

    def command(self) -> Sequence[str]:
        return [
            *("redis-server", "--port", str(self.port), "--bind", "127.0.0.1", "--save", ""),
            *("--dir", str(self.folder), "--appendonly", "yes", "--appendfsync", "always"),
            # The default is the client port plus 10,000, which may be in use as an ephemeral port.
            *("--cluster-port", str(self._other_port)),
            *self.more,
        ]


class ZooKeeper(Server):
    """A standalone ZooKeeper, which is a quorum of one. `more` holds extra config lines."""

    kind = "zookeeper"

    @property
    def _is_secure(self) -> bool:
        return any(line.startswith("ssl.") for line in self.more)

    def join(self, number: int, all_: Sequence[Server]) -> None:
        (self.folder / "data").mkdir()
        (self.folder / "data" / "myid").write_text(str(number))
        self.more += ("initLimit=20", "syncLimit=10")
        for at, each in enumerate(all_):
            self.more += (f"server.{at}={each.peers_at}:{each.votes_port}",)

    def answers(self) -> bool:
        if self._is_secure:
            return super().answers()
        with socket.create_connection(("127.0.0.1", self.port), 1.0) as sock:
            sock.sendall(b"srvr")
            return b"Mode:" in sock.recv(4096, socket.MSG_WAITALL)

    def command(self) -> Sequence[str]:
        config = self.folder / "zoo.cfg"
        port = "secureClientPort" if self._is_secure else "clientPort"
        lines = (
            f"dataDir={self.folder}/data",
            f"{port}={self.port}",
            f"{port}Address=127.0.0.1",
            "tickTime=500",
            "admin.enableServer=false",
            "maxClientCnxns=0",
            *self.more,
        )
        config.write_text("\n".join(lines) + "\n")
        options = ("-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", *options, "-cp", JARS, main, str(config)]


class ThreeServerCluster(Server):
    """A three-server cluster. The servers take turns being killed or suspended, one at a time."""

    of: type[Server]

    def __init__(self, workdir: Path) -> None:
        self.kind = self.of.kind
        self.servers = [self.of(workdir / f"{number}") for number in range(3)]
        for number, server in enumerate(self.servers):
            server.join(number, self.servers)
        self._turns = cycle(self.servers)

    @property
    def address(self) -> str:
        return self.servers[0].address

    @property
    def url(self) -> str:
        return f"{self.kind}://{','.join(each.address for each in self.servers)}"

    def start(self) -> None:
        for server in self.servers:
            if server.process is None:
                server.begin()
        for server in self.servers:
            until(server.answers, f"{server.folder} answers", WAIT_TIMEOUT_S)

    def kill(self) -> None:
        next(self._turns).kill()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        try:
            self.start()
            yield
        finally:
            for server in self.servers:
                server.kill()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        with next(self._turns).held():
            yield


class ThreeEtcd(ThreeServerCluster):
    of = Etcd


class ThreeZooKeeper(ThreeServerCluster):
    of = ZooKeeper


SERVERS: dict[str, type[Server]] = {each.kind: each for each in (Etcd, Redis, ZooKeeper)}
SERVERS |= {"etcd of three": ThreeEtcd, "zookeeper of three": ThreeZooKeeper}
