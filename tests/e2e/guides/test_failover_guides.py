"""The database guide's setups for Patroni, Galera, Redis Sentinel and RabbitMQ, with the real servers."""

import contextlib
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Make, MakeGroup
from harness.daemons.cluster import Cluster
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, free_ports, until
from harness.daemons.programs import lb
from harness.daemons.tcp_servers import (
    background,
    postgres_program,
    psql_command,
    run,
    server_directory,
    wait_for_port,
)
from harness.needs import program

pytestmark = [pytest.mark.long("needs Patroni, Galera and RabbitMQ"), pytest.mark.timeout(1200)]

HOSTS = ("127.0.0.5", "127.0.0.6", "127.0.0.7")  # The guide's addresses, on loopback.
SLOW_S = 4 * WAIT_TIMEOUT_S  # Databases take long to start, and to elect a primary.
WRITE_INTERVAL_S = 0.3

Write = Callable[[int], str]  # This writes through a port, and returns the server that confirmed it, or "".


def blocks(product: str, language: str) -> list[str]:
    """Return the code blocks under the guide's heading that names `product`, up to the next heading."""
    sections = re.split(r"^##+ ", (ROOT / "docs/guides/databases.md").read_text(), flags=re.MULTILINE)
    [text] = [each for each in sections[1:] if product in each.partition("\n")[0]]
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def guide_config(product: str, ports: dict[int, int], directory: Path) -> str:
    """Return a product's config with loopback addresses, the given ports, and files in `directory`."""
    [config] = blocks(product, "toml")
    config = re.sub(r'address = ":\d+"', 'address = "127.0.0.1:{port}"', config).replace(
        "10.0.0.", "127.0.0."
    )
    config = re.sub(r"\b\d{4,5}\b", lambda found: str(ports[int(found[0])]), config)
    return re.sub(r'\b(\w+_file) = "', rf'\1 = "{directory}/', config)


@dataclass(frozen=True)
class ConfirmedWrite:
    server: str
    started: float
    ended: float


class Writers:
    """One client per instance, which writes again and again on new connections."""

    def __init__(self, cluster: Cluster, write: Write) -> None:
        self._write = write
        self._stop = threading.Event()
        self._confirmed: dict[int, list[ConfirmedWrite]] = {each.port: [] for each in cluster}

    @contextlib.contextmanager
    def running(self) -> Iterator[Writers]:
        with ThreadPoolExecutor(len(self._confirmed)) as pool:
            clients = [pool.submit(self._keep_writing, port) for port in self._confirmed]
            try:
                yield self
            finally:
                self._stop.set()
            for client in clients:
                client.result()

    def _keep_writing(self, port: int) -> None:
        while not self._stop.wait(WRITE_INTERVAL_S):
            started = time.monotonic()
            if server := self._write(port):
                self._confirmed[port].append(ConfirmedWrite(server, started, time.monotonic()))

    def wait_for_server(self, *, other_than: str = "") -> str:
        """Wait until every instance has relayed ten more writes to the same server, and return it."""
        since = time.monotonic()

        def agreed() -> str | None:
            recent = [
                [each for each in writes if each.started > since][-10:] for writes in self._confirmed.values()
            ]
            servers = {each.server for writes in recent for each in writes}
            is_agreed = len(servers) == 1 and other_than not in servers and min(map(len, recent)) == 10
            return servers.pop() if is_agreed else None

        return until(agreed, "all instances write to one server", SLOW_S)

    @property
    def count(self) -> int:
        """The number of writes that were confirmed."""
        return sum(map(len, self._confirmed.values()))

    def assert_one_writer(self, *servers: str) -> None:
        """Check that the writes went to these servers in turn, and never back to an earlier one."""
        writes = [each for confirmed in self._confirmed.values() for each in confirmed]
        assert {each.server for each in writes} == set(servers)
        for old, new in itertools.pairwise(servers):
            last = max(each.started for each in writes if each.server == old)
            first = min(each.ended for each in writes if each.server == new)
            assert last < first, f"{old} took a write after {new}"
            print(f"{old} to {new}: no write for {first - last:.1f} s")


def kill_tree(process: subprocess.Popen[bytes], *more: int) -> None:
    """Kill a server and the processes `more`, as a power failure would."""
    for pid in (process.pid, *more):
        os.kill(pid, signal.SIGKILL)
    process.wait(WAIT_TIMEOUT_S)


def check_crashes(
    make_writers: Callable[[], Writers],
    crash: Callable[[str], None],
    restart: Callable[[str], None],
    wait_for_replicas: Callable[[str], None],
) -> None:
    """Crash and restart the primary, first alone, and then together with the former primary."""
    former: list[str] = []
    for _ in range(2):
        with make_writers().running() as writers:
            primary = writers.wait_for_server()
            for host in (*former, primary):
                crash(host)
            successor = writers.wait_for_server(other_than=primary)
            for host in (*former, primary):
                restart(host)
            wait_for_replicas(successor)
            assert writers.wait_for_server() == successor
            writers.assert_one_writer(primary, successor)
        former = [primary]


def test_patroni_switchover_and_crash(group: MakeGroup) -> None:
    sql_port, api_port, etcd_port, peer_port = free_ports(4)
    with server_directory("postgres") as (directory, user), contextlib.ExitStack() as stack:
        stack.enter_context(background(etcd_command(directory, etcd_port, peer_port), directory / "etcd.log"))

        def start(host: str) -> subprocess.Popen[bytes]:
            config = directory / f"{host}.json"
            config.write_text(json.dumps(patroni_config(directory, host, sql_port, api_port, etcd_port)))
            command = [program("patroni"), config]
            return stack.enter_context(
                background(command, directory / f"{host}.log", user=user, cwd=directory)
            )

        def patronictl(*arguments: str) -> str:
            return run(program("patronictl"), "-c", directory / f"{HOSTS[0]}.json", *arguments).stdout

        def wait_for_replicas() -> None:
            def are_running() -> bool:
                members = json.loads(patronictl("list", "--format=json"))
                return len(members) == 3 and len({(each["State"], each.get("TL")) for each in members}) == 1

            until(are_running, lambda: patronictl("list"), SLOW_S)

        def crash(host: str) -> None:
            kill_tree(servers[host], int((directory / host / "postmaster.pid").read_text().split()[0]))

        def write(port: int) -> str:
            sql = "CREATE TEMPORARY TABLE t (); SELECT host(inet_server_addr())"  # A replica refuses this.
            done = run(*psql_command(port), "--quiet", "--command", sql, check=False)
            assert "read-only" not in done.stderr
            return "" if done.returncode else done.stdout.strip()

        servers = {host: start(host) for host in HOSTS}
        three = group(guide_config("Patroni", {5432: sql_port, 8008: api_port}, directory)).start()
        with Writers(three, write).running() as writers:
            first = writers.wait_for_server()
            wait_for_replicas()
            until(lambda: "2 replicas" in lb(three["b"], "status").out, "the status names the replicas")
            second = next(host for host in HOSTS if host != first)

            patronictl("switchover", "--candidate", second, "--force")
            assert writers.wait_for_server(other_than=first) == second
            wait_for_replicas()
            writers.assert_one_writer(first, second)

        def restart(host: str) -> None:
            servers[host] = start(host)

        check_crashes(lambda: Writers(three, write), crash, restart, lambda _: wait_for_replicas())


def etcd_command(directory: Path, port: int, peer_port: int) -> list[str]:
    url, peer_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}"
    urls = [f"--listen-peer-urls={peer_url}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    return [program("etcd"), f"--data-dir={directory}/etcd", *urls]


def patroni_config(
    directory: Path, host: str, sql_port: int, api_port: int, etcd_port: int
) -> dict[str, object]:
    api, sql = f"{host}:{api_port}", f"{host}:{sql_port}"
    timing = {"ttl": 20, "loop_wait": 2, "retry_timeout": 5}
    return {
        "scope": "guide",
        "name": host,
        "etcd3": {"host": f"127.0.0.1:{etcd_port}"},
        "restapi": {"listen": api, "connect_address": api},
        "bootstrap": {"dcs": timing | {"postgresql": {"use_pg_rewind": True}}, "initdb": ["data-checksums"]},
        "postgresql": {
            "listen": sql,
            "connect_address": sql,
            "data_dir": str(directory / host),
            "bin_dir": str(Path(postgres_program("postgres")).parent),
            "pgpass": str(directory / f"{host}.pgpass"),
            "authentication": {role: {"username": "postgres"} for role in ("superuser", "replication")},
            "pg_hba": ["host all all 127.0.0.0/8 trust", "host replication all 127.0.0.0/8 trust"],
            "parameters": {"unix_socket_directories": "", "fsync": "off"},
        },
    }


def test_redis_sentinel_failover_and_crash(group: MakeGroup, tmp_path: Path) -> None:
    redis_port, sentinel_port = free_ports(2)
    [user] = blocks("Sentinel", "text")
    (tmp_path / "redis.password").write_text("PASSWORD\n")
    with contextlib.ExitStack() as stack:

        def start(name: str, *options: str) -> subprocess.Popen[bytes]:
            command = [program("redis-server"), tmp_path / f"{name}.conf", *options]
            return stack.enter_context(background(command, tmp_path / f"{name}.log", cwd=tmp_path))

        def redis(host: str, port: int, *arguments: str) -> list[str]:
            return run(program("redis-cli"), "-h", host, "-p", port, *arguments, check=False).stdout.split()

        def write(port: int) -> str:
            reply = redis(
                "127.0.0.1", port, "EVAL", "redis.call('INCR', 'n'); return redis.call('INFO')", "0"
            )
            return "".join(re.findall(r"config_file:\S+/([\d.]+)\.conf", " ".join(reply)))

        def wait_for_replicas(master: str) -> None:
            def are_known() -> bool:
                seen = [
                    " ".join(redis(host, sentinel_port, "SENTINEL", "REPLICAS", "mymaster")) for host in HOSTS
                ]
                following = f"master-link-status ok master-host {master}"
                return all(each.count(following) == 2 and "s_down" not in each for each in seen)

            until(are_known, "every Sentinel knows both replicas", SLOW_S)

        servers = {}
        for host in HOSTS:
            replica = "" if host == HOSTS[0] else f"replicaof {HOSTS[0]} {redis_port}\n"
            common = f"bind {host}\nbind-source-addr {host}\nprotected-mode no\n"
            storage = f'save ""\ndbfilename {host}.rdb\nrepl-diskless-sync-delay 0\n'
            (tmp_path / f"{host}.conf").write_text(f"{common}port {redis_port}\n{storage}{user}{replica}")
            (tmp_path / f"sentinel-{host}.conf").write_text(
                f"{common}port {sentinel_port}\nsentinel monitor mymaster {HOSTS[0]} {redis_port} 2\n"
                "sentinel down-after-milliseconds mymaster 3000\nsentinel failover-timeout mymaster 10000\n"
            )
            servers[host] = start(host)
            start(f"sentinel-{host}", "--sentinel")
        three = group(guide_config("Sentinel", {6379: redis_port}, tmp_path)).start()
        with Writers(three, write).running() as writers:
            first = writers.wait_for_server()
            wait_for_replicas(first)
            assert redis(HOSTS[0], sentinel_port, "sentinel", "failover", "mymaster") == ["OK"]
            second = writers.wait_for_server(other_than=first)
            wait_for_replicas(second)
            writers.assert_one_writer(first, second)

        def restart(host: str) -> None:
            servers[host] = start(host)  # A former master starts as one, until Sentinel demotes it.

        check_crashes(
            lambda: Writers(three, write), lambda host: kill_tree(servers[host]), restart, wait_for_replicas
        )


def write_row(port: int) -> str:
    client = [program("mariadb"), "--no-defaults", "-h127.0.0.1", f"-P{port}", "-uapp", "-papp"]
    done = run(*client, "-Ne", "INSERT INTO app.t VALUES (); SELECT @@bind_address", check=False)
    return "" if done.returncode else done.stdout.strip()


def test_galera_crash_rejected_queries_and_switch(group: MakeGroup) -> None:
    sql_port, check_port, *galera_ports = free_ports(5)
    with server_directory("mysql") as (directory, user), contextlib.ExitStack() as stack:
        [script] = blocks("Galera", "sh")
        (directory / "galera-check").write_text(script)
        (directory / "galera-check").chmod(0o755)

        def sql(host: str, statement: str) -> str:
            client = [program("mariadb"), "--no-defaults", f"--socket={directory}/{host}.sock"]
            return run(*client, "-Ne", statement, check=False).stdout.strip()

        def start(host: str, *options: str) -> subprocess.Popen[bytes]:
            command = [*galera_command(directory, user, host, sql_port, galera_ports), *options]
            log = directory / f"{host}.log"
            server = stack.enter_context(background(command, log, signal.SIGKILL))
            state = "SHOW STATUS LIKE 'wsrep_local_state_comment'"
            until(lambda: "Synced" in sql(host, state), log.read_text, SLOW_S)
            return server

        servers = {}
        for host in HOSTS:
            install = [program("mariadb-install-db"), "--no-defaults", f"--user={user}", "--skip-test-db"]
            run(*install, f"--datadir={directory}/{host}", "--innodb-log-file-size=8M")
            servers[host] = start(host, *(["--wsrep-new-cluster"] if host == HOSTS[0] else []))
            agent = [
                program("systemd-socket-activate"),
                f"--listen={host}:{check_port}",
                "--inetd",
                "--accept",
            ]
            agent += [str(directory / "galera-check"), "--no-defaults", f"--socket={directory}/{host}.sock"]
            stack.enter_context(background(agent, directory / "agents.log", user=user))
        sql(HOSTS[0], "CREATE DATABASE app; CREATE TABLE app.t (id SERIAL PRIMARY KEY)")
        sql(HOSTS[0], "CREATE USER app IDENTIFIED BY 'app'; GRANT ALL ON app.* TO app")
        three = group(guide_config("Galera", {3306: sql_port, 9200: check_port}, directory)).start()
        with Writers(three, write_row).running() as writers:
            first = writers.wait_for_server()
            kill_tree(servers[first])
            second = writers.wait_for_server(other_than=first)
            [third] = set(HOSTS) - {first, second}
            servers[first] = start(first, f"--wsrep-sst-donor={third}")
            assert writers.wait_for_server() == second
            writers.assert_one_writer(first, second)

        with Writers(three, write_row).running() as writers:
            writers.wait_for_server()
            until(
                lambda: lb(three["c"], "upstream", "switch", "db", f"{third}:{sql_port}").status == 0,
                "a switch",
            )
            assert writers.wait_for_server(other_than=second) == third
            writers.assert_one_writer(second, third)

        with Writers(three, write_row).running() as writers:
            writers.wait_for_server()
            sql(third, "SET GLOBAL wsrep_reject_queries = ALL")
            fourth = writers.wait_for_server(other_than=third)
            writers.assert_one_writer(third, fourth)

        restart_two_galera_nodes(three, servers, (fourth, third), sql, start)


def restart_two_galera_nodes(
    cluster: Cluster,
    servers: dict[str, subprocess.Popen[bytes]],
    hosts: tuple[str, str],
    sql: Callable[[str, str], str],
    start: Callable[..., object],
) -> None:
    """Crash and restart `hosts`, the primary and another node, and check that no write is lost."""
    primary, other = hosts
    rows = "SET wsrep_sync_wait = 1; SELECT COUNT(*) FROM app.t"
    [survivor] = set(HOSTS) - set(hosts)
    before = int(sql(survivor, rows))
    with Writers(cluster, write_row).running() as writers:
        writers.wait_for_server()
        for host in hosts:
            kill_tree(servers[host])
        status = "SHOW STATUS LIKE 'wsrep_cluster_status'"
        until(lambda: "non-Primary" in sql(survivor, status), "Galera loses its quorum", SLOW_S)
        sql(survivor, "SET GLOBAL wsrep_provider_options = 'pc.bootstrap=YES'")
        assert writers.wait_for_server(other_than=primary) == survivor
        start(other, "--skip-networking")  # Its check passes, but its SQL port is closed.
        start(primary, f"--wsrep-sst-donor={other}")
        assert writers.wait_for_server() == survivor
        writers.assert_one_writer(primary, survivor)
    assert int(sql(primary, rows)) >= before + writers.count
    until(lambda: "own port does not" in lb(cluster["a"], "status").out, "the closed port is noticed")


def galera_command(directory: Path, user: str, host: str, sql_port: int, ports: list[int]) -> list[str]:
    group_port, incremental_port, snapshot_port = ports
    provider = f"gmcast.listen_addr=tcp://{host}:{group_port};gcache.size=8M"
    provider += f";ist.recv_addr={host}:{incremental_port}"  # codespell:ignore ist
    settings = {
        "user": user, "datadir": directory / host, "socket": directory / f"{host}.sock", "bind-address": host,
        "port": sql_port, "binlog-format": "ROW", "innodb-log-file-size": "8M", "wsrep-on": "ON",
        "wsrep-provider": "/usr/lib/galera/libgalera_smm.so", "wsrep-provider-options": provider,
        "wsrep-cluster-address": "gcomm://" + ",".join(f"{each}:{group_port}" for each in HOSTS),
        "wsrep-node-name": host, "wsrep-node-address": f"{host}:{group_port}",
        "wsrep-sst-receive-address": f"{host}:{snapshot_port}",
    }  # fmt: skip
    return [program("mariadbd"), "--no-defaults", *(f"--{key}={value}" for key, value in settings.items())]


def test_rabbitmq_gets_the_client_address_and_reports_alarms(daemon: Make) -> None:
    amqp_port, api_port, mapper_port, distribution_port = free_ports(4)
    with server_directory("rabbitmq") as (directory, user), contextlib.ExitStack() as stack:
        [setup, write_headers], [settings] = blocks("RabbitMQ", "bash"), blocks("RabbitMQ", "ini")
        (directory / "rabbitmq.conf").write_text(
            f"{settings}listeners.tcp.1 = {HOSTS[0]}:{amqp_port}\nloopback_users = none\n"
            f"management.tcp.ip = {HOSTS[0]}\nmanagement.tcp.port = {api_port}\n"
        )
        variables = {
            "CONFIG_FILE": directory / "rabbitmq.conf", "MNESIA_BASE": directory, "LOGS": "-",
            "ENABLED_PLUGINS_FILE": directory / "plugins", "NODENAME": "guide@localhost",
            "DIST_PORT": distribution_port,
        }  # fmt: skip
        environment = {f"RABBITMQ_{name}": str(value) for name, value in variables.items()}
        environment |= {"HOME": str(directory), "ERL_EPMD_PORT": str(mapper_port), "LANG": "C.UTF-8"}
        environment["PATH"] = f"/usr/lib/rabbitmq/bin:{os.environ['PATH']}"
        as_owner: dict[str, Any] = {"user": user, "cwd": directory, "env": environment}
        # Erlang would otherwise start a port mapper that outlives the test.
        stack.enter_context(background([program("epmd"), "-port", mapper_port], directory / "epmd.log"))
        stack.enter_context(background(["rabbitmq-server"], directory / "server.log", **as_owner))
        log = directory / "server.log"
        until(lambda: "startup complete" in log.read_text(), log.read_text, SLOW_S)
        for line in setup.splitlines():
            run(*shlex.split(line), **as_owner)
        run("sh", "-c", write_headers, cwd=directory)
        wait_for_port(api_port, HOSTS[0])
        one = daemon(guide_config("RabbitMQ", {5672: amqp_port, 15672: api_port}, directory)).start()

        def is_healthy() -> bool:
            rows = one.admin("/v1/overview?upstream=rabbitmq").json()["upstreams"][0]["backends"]
            return any(each["health"] == "healthy" for each in rows)

        until(is_healthy, one.log, SLOW_S)
        url = f"--url=amqp://127.0.0.1:{one.port}"
        until(
            lambda: not run(program("amqp-declare-queue"), url, "-q", "jobs", check=False).returncode, one.log
        )
        run(program("amqp-publish"), url, "-r", "jobs", "-b", "hello")
        assert run(program("amqp-get"), url, "-q", "jobs").stdout == "hello"
        # The address that the client connected to is known only from the PROXY header.
        until(
            lambda: f"-> 127.0.0.1:{one.port}" in log.read_text(),
            "the address",
        )

        run("rabbitmqctl", "set_vm_memory_high_watermark", "0", **as_owner)
        until(lambda: not is_healthy(), "the alarm fails the check", SLOW_S)
