"""`lb demo` and `lb run` without a config file serve, suggest commands, and clean up."""

import base64
import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, ask, command_line, free_ports, is_alive, until
from harness.daemons.programs import LOCUST_USERS, Command, under_locust
from harness.tested_build import IMPORT_PATH

CLUSTER_TIMEOUT_S = 60.0  # Three instances start concurrently on a possibly busy machine.


def session(command: Command) -> set[int]:
    """Return all processes in the session, including orphans."""
    found = set()
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError):
            if os.getsid(pid) == command.process.pid and is_alive(pid):
                found.add(pid)
    return found


@pytest.fixture
def start(tmp_path: Path) -> Iterator[list[Command]]:
    """Processes that a test registers here are stopped afterwards."""
    started: list[Command] = []
    yield started
    for each in started:
        each.end()


def demo(started: list[Command], directory: Path) -> tuple[Command, int, int]:
    proxy, admin, toys = free_ports(3)
    words = ("--port", proxy, "--admin-port", admin, "--backend-port", min(toys, 65_000))
    each = Command(directory, "demo", *map(str, words), program=True)
    started.append(each)

    def greeted() -> bool:
        assert each.process.poll() is None, each.output
        return "Press Ctrl-C to stop the demo" in each.output

    until(greeted, "what to try next")
    return each, proxy, admin


def test_the_demo_serves_and_ends_with_ctrl_c(start: list[Command], tmp_path: Path) -> None:
    each, proxy, admin = demo(start, tmp_path)

    responses = {ask(proxy).text for _ in range(12)}
    page = ask(admin)
    os.killpg(each.process.pid, signal.SIGINT)

    assert responses == {"a\n", "b\n", "c\n"}
    assert page.body.startswith(b"<!doctype html>")
    assert each.process.wait(WAIT_TIMEOUT_S) == 0
    until(lambda: not session(each), "the end of every process")
    assert each.left_on_disk == []


def test_the_demo_has_two_sites_with_a_cache_and_a_password(start: list[Command], tmp_path: Path) -> None:
    _, proxy, admin = demo(start, tmp_path)
    shop = {"Host": "shop.localhost"}
    password = {"Authorization": "Basic " + base64.b64encode(b"guest:demo").decode()}

    assert len({ask(proxy, "/assets/a.css", fields=shop).text for _ in range(3)}) == 1
    assert ask(proxy, "/admin/", fields=shop).status == 401
    assert ask(proxy, "/admin/", fields=shop | password).status == 200
    sites = ask(admin, "/v1/overview/sites").json()["sites"]
    assert [(each["name"], bool(each["certificates"])) for each in sites] == [("demo", False), ("shop", True)]
    assert [each["state"] for each in ask(admin, "/v1/hosts").json()["hosts"]] == ["ready"]


@pytest.mark.heavy
def test_no_process_exits_while_backends_are_killed_under_load(start: list[Command], tmp_path: Path) -> None:
    each, proxy, admin = demo(start, tmp_path)

    def processes(*modules: str) -> set[int]:
        return {pid for pid in session(each) if any(f" {name} " in command_line(pid) for name in modules)}

    def served(name: str) -> float:
        prefix = f'lb_backend_requests_total{{backend="{name}",code="2xx"'
        return sum(float(row.split()[-1]) for row in ask(admin, "/metrics").text.split("\n") if prefix in row)

    accord = ("lb.cli.demo.demo", "lb.control", "lb.proxy.worker")
    before = processes(*accord)
    with under_locust({"demo": proxy}, tmp_path) as totals:
        until(lambda: served("a") > LOCUST_USERS / 2, "requests from locust")
        for pid in processes("lb.cli.demo.demo_backend b", "lb.cli.demo.demo_backend c"):
            os.kill(pid, signal.SIGKILL)
        until(lambda: "is ejected" in each.output, lambda: f"an ejection\n{each.output}")
        until(lambda: each.output.count("restarted; to kill it again") == 2, "the restarts")
        earlier = {name: served(name) for name in "bc"}
        until(lambda: all(served(name) > count for name, count in earlier.items()), "their return")

    assert len(before) >= len(accord)
    assert processes(*accord) == before
    assert totals["demo"]["requests"] > LOCUST_USERS
    # Accord must not retry a POST that a killed backend may have received. Each user has one at a time.
    assert totals["demo"]["failures"] == totals["demo"]["POST failures"] <= LOCUST_USERS


def test_suggested_commands_work_in_the_starting_directory(start: list[Command], tmp_path: Path) -> None:
    each, _, _ = demo(start, tmp_path)
    tried = [
        line.strip()
        for line in each.output.splitlines()
        if line.startswith("    ") and (" demo" in line or "explain" in line) and " deploy " not in line
    ]

    assert len(tried) == 4
    for line in tried:
        done = subprocess.run(
            line,
            shell=True,
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(IMPORT_PATH)},
            capture_output=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr


@pytest.mark.heavy
def test_the_suggested_bad_release_is_rolled_back_and_the_good_one_is_kept(
    start: list[Command], tmp_path: Path
) -> None:
    each, proxy, _ = demo(start, tmp_path)
    bad, good = (line.strip() for line in each.output.splitlines() if " deploy demo " in line)

    for line, exit_code in ((bad, 9), (good, 0)):
        env = {**os.environ, "PYTHONPATH": str(IMPORT_PATH)}
        done = subprocess.run(
            line, shell=True, cwd=tmp_path, env=env, capture_output=True, check=False, timeout=300
        )
        assert done.returncode == exit_code, done.stderr

    assert ask(proxy).text == "d\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_demo_cleans_up_however_it_exits(
    start: list[Command], tmp_path: Path, number: signal.Signals
) -> None:
    each, _, _ = demo(start, tmp_path)

    each.process.send_signal(number)
    each.process.wait(WAIT_TIMEOUT_S)

    until(lambda: not session(each), "the end of every process")


def test_demo_reports_which_port_is_in_use(
    start: list[Command], tmp_path: Path, backends: list[Backend]
) -> None:
    (admin,) = free_ports(1)
    words = ("demo", "--port", str(backends[0].port), "--admin-port", str(admin))
    each = Command(tmp_path, *words, program=True)
    start.append(each)

    assert each.process.wait(WAIT_TIMEOUT_S) == 7
    assert f"127.0.0.1:{backends[0].port}" in each.output
    assert "Accord is running" not in each.output
    assert each.left_on_disk == []


def test_second_demo_reports_that_the_first_is_running(start: list[Command], tmp_path: Path) -> None:
    _, proxy, admin = demo(start, tmp_path)
    directory = tmp_path / "second"
    directory.mkdir()
    second = Command(directory, "demo", "--port", str(proxy), "--admin-port", str(admin), program=True)
    start.append(second)

    assert second.process.wait(WAIT_TIMEOUT_S) == 7
    assert f"see http://127.0.0.1:{admin}/" in second.output
    assert "Accord is running" not in second.output
    assert second.left_on_disk == []


def test_run_without_a_file_serves_and_cleans_up(
    start: list[Command], tmp_path: Path, backends: list[Backend]
) -> None:
    port, admin = free_ports(2)
    addresses = [backend.address for backend in backends]
    where = ("--listen", f"127.0.0.1:{port}", "--admin-listen", f"127.0.0.1:{admin}")
    each = Command(tmp_path, "run", *where, "--to", *addresses, program=True)
    start.append(each)

    until(lambda: ask(admin, "/livez").status == 200, "the admin API")
    responses = {until(lambda: ask(port).text, "an answer") for _ in range(4)}
    assert ask(admin, "/v1/status").status == 401
    link = Command(tmp_path, "dashboard", "--admin", f"127.0.0.1:{admin}")  # It finds the local admin socket.
    start.append(link)
    assert f"http://127.0.0.1:{admin}/#login=" in link.done()
    each.process.send_signal(signal.SIGINT)

    assert responses == {"a", "b"}
    assert each.process.wait(WAIT_TIMEOUT_S) == 0
    assert each.left_on_disk == []


def test_run_serves_a_directory_without_a_config_file(start: list[Command], tmp_path: Path) -> None:
    (tmp_path / "public").mkdir()
    (tmp_path / "public/a.txt").write_text("from the directory")
    port, admin = free_ports(2)
    where = ("--listen", f"127.0.0.1:{port}", "--admin-listen", f"127.0.0.1:{admin}")
    start.append(Command(tmp_path, "run", *where, "--files", "public"))

    assert until(lambda: ask(port, "/a.txt").text, "the file") == "from the directory"
    assert ask(port, "/b.txt").status == 404


# --- Cluster demo ---


def group_demo(started: list[Command], directory: Path) -> tuple[Command, list[int], list[int]]:
    """Start the cluster demo on unused ranges of three consecutive ports."""
    row = ports_in_a_row(10)
    proxies, admins = row[:3], row[3:6]
    words = ("--port", proxies[0], "--admin-port", admins[0], "--backend-port", row[6])
    each = Command(directory, "demo", "--cluster", *map(str, words), program=True)
    started.append(each)

    def greeted() -> bool:
        assert each.process.poll() is None, each.output
        return "Press Ctrl-C to stop the demo" in each.output

    until(greeted, "what to try next", CLUSTER_TIMEOUT_S)
    return each, proxies, admins


def ports_in_a_row(count: int) -> list[int]:
    """Return the given number of consecutive unused ports."""
    for first in range(20_000 + os.getpid() % 500 * 20, 32_000, 37):
        row = list(range(first, first + count))
        if all(map(is_free, row)):
            return row
    raise AssertionError(f"no {count} ports in a row are free")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def advice(each: Command, *words: str) -> str:
    """Return the suggested command that contains all of these words."""
    [line] = [
        line.strip()
        for line in each.output.splitlines()
        if line.startswith("    ") and all(word in line for word in words)
    ]
    return line


def tried(line: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        line,
        shell=True,
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(IMPORT_PATH)},
        capture_output=True,
        text=True,
        check=False,
    )


def test_cluster_demo_replicates_survives_leader_loss_and_stops_on_ctrl_c(
    start: list[Command], tmp_path: Path
) -> None:
    each, proxies, admins = group_demo(start, tmp_path)

    status = tried(advice(each, "cluster status"), tmp_path)
    assert status.returncode == 0, status.stderr
    assert "3 voters" in status.stdout
    assert advice(each, "stops backend c").startswith("kill ")
    releases = re.findall(r" deploy demo 127.0.0.1:(\d+) ", each.output)
    assert [ask(int(port)).status for port in releases] == [500, 200]
    assert "demo: d added" not in each.output
    added = tried(advice(each, "backend add"), tmp_path)
    assert added.returncode == 0, added.stderr
    for port in proxies:
        assert "d\n" in {ask(port).text for _ in range(20)}
    drained = tried(advice(each, "backend drain"), tmp_path)
    assert drained.returncode == 0, drained.stderr

    leader = ask(admins[0], "/v1/status").json()["cluster"]["leader"]
    os.kill(int(advice(each, "kill -9").split()[2]), signal.SIGKILL)
    until(lambda: "is now the leader" in each.output, "another leader", CLUSTER_TIMEOUT_S)
    other = next(port for port, name in zip(admins, "abc", strict=True) if name != leader)
    fixed = tried(f"{sys.executable} -m lb.cli backend enable demo b --admin :{other}", tmp_path)
    assert fixed.returncode == 0, fixed.stderr

    os.killpg(each.process.pid, signal.SIGINT)
    assert each.process.wait(WAIT_TIMEOUT_S) == 0
    until(lambda: not session(each), "the end of every process")
    assert each.left_on_disk == []


def test_killed_cluster_demo_leaves_no_processes(start: list[Command], tmp_path: Path) -> None:
    each, _, _ = group_demo(start, tmp_path)

    each.process.kill()
    each.process.wait(WAIT_TIMEOUT_S)

    until(lambda: not session(each), "the end of every process")


def test_cluster_demo_reports_which_port_is_in_use(
    start: list[Command], tmp_path: Path, backends: list[Backend]
) -> None:
    port, admin = backends[0].port, ports_in_a_row(3)[0]
    each = Command(
        tmp_path, "demo", "--cluster", "--port", str(port), "--admin-port", str(admin), program=True
    )
    start.append(each)

    assert each.process.wait(WAIT_TIMEOUT_S) == 7
    assert f"127.0.0.1:{port}" in each.output
    until(lambda: not session(each), "the end of every process")
    assert each.left_on_disk == []


def test_demo_does_not_import_code_from_the_working_directory(start: list[Command], tmp_path: Path) -> None:
    """Python searches there first, and it may be /tmp or an unpacked archive."""
    ran = tmp_path / "ran"
    directory = tmp_path / "folder"
    directory.mkdir()
    for name in ("click", "orjson", "uvloop", "pydantic"):
        (directory / f"{name}.py").write_text(f"open({str(ran)!r}, 'a').write({name!r} + ' ')\n")
    proxy, admin, toys = free_ports(3)
    words = ("--port", proxy, "--admin-port", admin, "--backend-port", min(toys, 65_000))
    started = Command(directory, "demo", *map(str, words), program=True)
    start.append(started)

    until(lambda: "Press Ctrl-C to stop the demo" in started.output, "the demo to serve", CLUSTER_TIMEOUT_S)
    assert not ran.exists(), ran.read_text()
