"""PostgreSQL, MariaDB and OpenSSH, with their own clients, behind TCP listeners."""

import contextlib
import getpass
import hashlib
import os
import re
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from soak.netns import ip, isolate_thread_network

from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Daemon, free_ports, until
from harness.daemons.programs import lb
from harness.daemons.tcp_servers import (
    Postgres,
    background,
    postgres_program,
    psql_command,
    query,
    run,
    server_directory,
    tcp_config,
    wait_for_port,
    write_certificate,
)
from harness.needs import program

pytestmark = pytest.mark.long("needs database, SSH and message servers")

GUIDE = (ROOT / "docs/guides/databases.md").read_text()
NAME = "SHOW cluster_name"
SLEEPING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"


@pytest.fixture(scope="module")
def servers() -> Iterator[list[Postgres]]:
    """A primary with pgbench's tables, and its replicas `pg-1` and `pg-2`."""
    with server_directory("postgres") as (directory, user), contextlib.ExitStack() as stack:
        primary = Postgres(directory, user, "primary")
        stack.callback(primary.stop)
        run(*pgbench(primary.start().port), "--initialize")
        replicas = [Postgres(directory, user, name, primary) for name in ("pg-1", "pg-2")]
        for each in replicas:
            stack.callback(each.stop)
            each.start()
        yield [primary, *replicas]


def pgbench(port: int) -> list[str]:
    return [
        postgres_program("pgbench"),
        "--host=127.0.0.1",
        f"--port={port}",
        "--username=postgres",
        "postgres",
    ]


@contextlib.contextmanager
def under_pgbench(port: int, log: Path, *options: str) -> Iterator[None]:
    """Run pgbench for the duration of the block, and check that no client or transaction fails."""
    command = [*pgbench(port), *options, "--time=3600", "--rate=40", "--progress=1"]
    # pgbench takes SIGALRM for the end of its time, and then reports normally.
    with background(command, log, signal.SIGALRM, env={**os.environ, "PGSSLMODE": "disable"}) as process:
        until(lambda: "progress:" in log.read_text(), log.read_text)
        yield
        assert process.poll() is None, log.read_text()
    report = log.read_text()
    assert process.returncode == 0, report
    assert "number of failed transactions: 0 " in report
    assert "abort" not in report
    print(re.findall(r"number of transactions actually processed: \d+", report)[0])


def connection_count(daemon: Daemon, upstream: str, backend: str) -> int:
    """Return how many connections an instance has made to a backend."""
    rows = daemon.admin(f"/v1/overview?upstream={upstream}").json()["upstreams"][0]["backends"]
    return next(int(each["requests"]) for each in rows if each["key"] == backend)


def test_twenty_reloads_under_pgbench_lose_no_connection(
    daemon: Make, servers: list[Postgres], tmp_path: Path
) -> None:
    address = servers[0].address
    one = daemon(tcp_config(address)).start()
    with under_pgbench(one.port, tmp_path / "pgbench.log", "--client=8", "--no-vacuum"):
        for number in range(20):
            balance = ("least_requests", "round_robin")[number % 2]
            one.write(
                tcp_config(address, upstream=f'balance = "{balance}"\ntimeouts.connect = "{number + 5}s"')
            )
            assert one.admin("/v1/config/reload", "POST").json()["changed"]
            one.tick()
        assert one.admin("/v1/overview").json()["upstreams"][0]["active"] == 8


def documented(command: str) -> list[str]:
    """Return the arguments of the guide's command line that starts with `command`."""
    [line] = re.findall(rf"^{command} .*", GUIDE, re.MULTILINE)
    return shlex.split(line)[1:]


def test_guide_drains_a_replica_under_load(group: MakeGroup, servers: list[Postgres], tmp_path: Path) -> None:
    _, first, second = servers
    [config] = re.findall(r"```toml\n(\[listener\.replicas\].*?)```", GUIDE, re.DOTALL)
    for written, real in (
        (":5001", "127.0.0.1:{port}"),
        ("10.0.0.5:5432", first.address),
        ("10.0.0.6:5432", second.address),
    ):
        config = config.replace(written, real)
    three = group(config).start()
    with contextlib.ExitStack() as stack:
        for each in three:
            load = ("--select-only", "--no-vacuum", "--connect", "--client=4")
            stack.enter_context(under_pgbench(each.port, tmp_path / f"{each.name}.log", *load))
        three.wait_on_all(lambda each: connection_count(each, "replicas", "pg-1") > 10, "load on pg-1")
        session = until(lambda: open_session(stack, three["b"].port, "pg-1"), "a session on pg-1")

        with ThreadPoolExecutor(1) as pool:
            draining = pool.submit(lb, three["a"], *documented("lb backend drain"))
            three.wait_on_all(
                lambda each: each.backends("replicas")["pg-1"]["state"] == "draining", "the drain"
            )
            for each in three:
                each.tick()
                assert {query(each.port, NAME) for _ in range(4)} == {"pg-2"}
            assert ask_session(session) == "pg-1"
            assert not draining.done()
            session.communicate()
            drained = draining.result()
        print(drained.out, drained.err)
        assert drained.status == 0

        first.stop()
        assert lb(three["c"], "reload").status == 0
        for each in three:
            assert {query(each.port, NAME) for _ in range(4)} == {"pg-2"}
        first.start()
        assert lb(three["c"], *documented("lb backend enable")).status == 0
        three.wait_on_all(lambda each: query(each.port, NAME) == "pg-1", "pg-1 serves again")

    assert not any("backend_refused" in each.out.read_text() for each in three)
    assert lb(three["a"], *documented("lb backend drain")).status == 0
    three["b"].stop()
    three["b"].start()
    assert {query(three["b"].port, NAME) for _ in range(6)} == {"pg-2"}, "the drain survives a restart"


def open_session(stack: contextlib.ExitStack, port: int, wanted: str) -> subprocess.Popen[str] | None:
    """Start an interactive psql, and return it if it has reached the server `wanted`."""
    pipe = subprocess.PIPE
    session = stack.enter_context(subprocess.Popen(psql_command(port), stdin=pipe, stdout=pipe, text=True))
    if ask_session(session) == wanted:
        return session
    session.communicate()
    return None


def ask_session(session: subprocess.Popen[str]) -> str:
    """Return the name of the server on which a psql session runs."""
    assert session.stdin is not None
    assert session.stdout is not None
    print(NAME + ";", file=session.stdin, flush=True)
    return session.stdout.readline().strip()


def cancel_query(port: int, options: str, server: Postgres, log: Path) -> str:
    """Press Ctrl-C during a query that takes five seconds, and return what psql prints."""
    command = [*psql_command(port, options), "--command", "SELECT pg_sleep(5)"]
    with background(command, log, signal.SIGINT):
        until(lambda: query(server.port, SLEEPING) == "1", "the query")
    return log.read_text()


def test_postgres_is_routed_by_server_name(daemon: Make, servers: list[Postgres], tmp_path: Path) -> None:
    primary, *replicas = servers
    pem = write_certificate(tmp_path / "a.pem", "primary.test")
    [by_name] = free_ports(1)
    config = tcp_config(primary.address, listener=f'tls = {{ cert = "{pem}", key = "{pem}" }}')
    config += f'[listener.names]\naddress = "127.0.0.1:{by_name}"\nprotocol = "tcp"\n'
    for each in replicas:
        config += f'[route.{each.name}]\nlistener = "names"\nhost = "{each.name}.test"\npassthrough = true\n'
        config += f'upstream = "{each.name}"\n[upstream.{each.name}]\nbackends = "{each.address}"\n'
    one = daemon(config).start()
    verified = f"sslmode=verify-full sslrootcert={tmp_path / 'ca.pem'} host={{}}.test"
    uses_tls = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"

    for each in replicas:
        assert query(by_name, NAME, verified.format(each.name)) == each.name
    assert query(by_name, uses_tls, verified.format("pg-1")) == "t"
    assert query(one.port, uses_tls, verified.format("primary")) == "f", "Accord has terminated TLS"

    assert "canceling statement" in cancel_query(
        one.port, verified.format("primary"), primary, tmp_path / "1"
    )
    assert (
        cancel_query(by_name, verified.format("pg-1"), replicas[0], tmp_path / "2") == "Cancel request sent\n"
    )
    assert "no route matches a connection without a server name" in one.log()


def test_postgres_query_is_cancelled_with_hash_balancing(
    daemon: Make, servers: list[Postgres], tmp_path: Path
) -> None:
    one = daemon(tcp_config(*(each.address for each in servers), upstream='balance = "hash"')).start()
    [server] = [each for each in servers if each.name == query(one.port, NAME)]

    assert "canceling statement" in cancel_query(one.port, "", server, tmp_path / "psql.log")


@pytest.mark.skipif(os.getuid() != 0, reason="needs a network namespace")
def test_health_checks_do_not_get_accord_locked_out_of_mariadb(daemon: Make) -> None:
    with ThreadPoolExecutor(1) as namespace:
        namespace.submit(check_mariadb, daemon).result()


def check_mariadb(daemon: Make) -> None:
    """MariaDB never blocks 127.0.0.1, so this runs in a namespace that has another address."""
    isolate_thread_network()
    host, port = "10.77.0.1", 3306
    ip("address", "add", host, "dev", "lo")
    with server_directory("mysql") as (directory, user):
        common = ["--no-defaults", f"--user={user}", f"--datadir={directory}/data"]
        run(program("mariadb-install-db"), *common, "--skip-test-db")
        (directory / "init.sql").write_text("CREATE USER app@'%' IDENTIFIED BY 'password';\n")
        options = [
            f"--socket={directory}/sock",
            f"--bind-address={host}",
            f"--init-file={directory}/init.sql",
        ]
        # MariaDB counts errors only for an address that has a name, so it gets its own /etc/hosts.
        (directory / "hosts").write_text(f"{host} balancer.test\n")
        with_hosts = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            'mount --bind "$0" /etc/hosts && exec "$@"',
            directory / "hosts",
        ]
        with background([*with_hosts, program("mariadbd"), *common, *options], directory / "server.log"):
            wait_for_port(port, host)
            one = daemon(
                tcp_config(f"{host}:{port}", upstream='health = { type = "tcp", interval = "20ms" }')
            )
            one.launch("-B")  # With an option, it is started by this thread, and so in its namespace.
            one.ready()
            client = [
                program("mariadb"),
                "--no-defaults",
                "-h127.0.0.1",
                f"-P{one.port}",
                "-uapp",
                "-ppassword",
            ]

            def passed_checks() -> float:
                found = re.search(
                    r'^lb_health_checks_total\{.*"ok".*\} (\S+)', one.admin("/metrics").text, re.M
                )
                return float(found[1]) if found else 0.0

            until(lambda: passed_checks() >= 250, "250 health checks", 4 * WAIT_TIMEOUT_S)
            assert run(*client, "-Ne", "SELECT 6 * 7").stdout == "42\n"

            for _ in range(120):  # An ordinary connect-and-close check does cause the lockout.
                with socket.create_connection((host, port), WAIT_TIMEOUT_S) as sock:
                    sock.recv(1024)
            assert "is blocked" in run(*client, "-Ne", "SELECT 1", check=False).stderr


def test_ssh_session_carries_data_in_both_directions(daemon: Make, tmp_path: Path) -> None:
    [port], key = free_ports(1), tmp_path / "key"
    run(program("ssh-keygen"), "-q", "-t", "ed25519", "-N", "", "-f", key)
    if os.getuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # sshd requires this for privilege separation.
    settings = [f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none", "ListenAddress=127.0.0.1"]
    sshd = [
        program("sshd"),
        "-De",
        "-f",
        os.devnull,
        "-h",
        key,
        "-p",
        port,
        *(f"-o{each}" for each in settings),
    ]
    log, text = tmp_path / "sshd.log", os.urandom(4 << 20).hex()
    with background(sshd, log):
        until(lambda: "Server listening" in log.read_text(), log.read_text)
        one = daemon(tcp_config(f"127.0.0.1:{port}", upstream='health = { type = "tcp", interval = "50ms" }'))
        one.start()
        trust = ["-oStrictHostKeyChecking=no", f"-oUserKnownHostsFile={os.devnull}", "-oBatchMode=yes"]
        ssh = [
            program("ssh"),
            "-F",
            "none",
            *trust,
            "-i",
            key,
            "-p",
            one.port,
            f"{getpass.getuser()}@127.0.0.1",
        ]

        assert (
            run(*ssh, "sha256sum", input=text).stdout.split()[0] == hashlib.sha256(text.encode()).hexdigest()
        )
        assert run(*ssh, "cat", input=text).stdout == text
        with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as sock:
            sock.shutdown(socket.SHUT_WR)
            assert sock.recv(8) == b"SSH-2.0-", "the server speaks first"
