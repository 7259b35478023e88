"""Exhausted ports, memory and CPU, lost interfaces, and large numbers of connections."""

import ctypes
import fcntl
import os
import resource
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import trustme

from e2e.conftest import Make, config_of
from e2e.faults.test_overload import memory
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, free_ports, under_load, until
from harness.daemons.programs import nginx, pressed, serving
from harness.needs import program
from harness.tested_build import IMPORT_PATH

# Network namespaces are per thread on Linux. The thread's sockets and child processes use the new
# namespace, while other threads are unaffected.


NEW_NETWORK = 0x40000000  # CLONE_NEWNET of sched.h
SET_FLAGS = 0x8914  # SIOCSIFFLAGS of sockios.h
UP = 0x1
SETTINGS = Path("/proc/sys/net")


def in_namespace[T](test: Callable[[], T]) -> T:
    """Run a test in a network namespace that has only a loopback interface."""

    def run() -> T:
        libc = ctypes.CDLL(None, use_errno=True)
        assert libc.unshare(NEW_NETWORK) == 0, os.strerror(ctypes.get_errno())
        with socket.socket() as sock:
            fcntl.ioctl(sock, SET_FLAGS, struct.pack("16sh14x", b"lo", UP))
        return test()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


def set_port_range(first: int, last: int) -> None:
    """Set the ephemeral port range."""
    (SETTINGS / "ipv4/ip_local_port_range").write_text(f"{first} {last}")


# --- Resource exhaustion ---

PORTS = 16
SPARE = 32 * 1024 * 1024
BODY = 128 * 1024 * 1024
DOWNLOADS = 2000
DOWNLOADS_PER_BURST = 50  # A worker that is short of CPU time would shed a much longer burst.
BYTES_A_DOWNLOAD_MAX = 256 * 1024  # Two full 64 KiB buffers plus overhead.
CLOSED = 10_000
TIME_WAIT = "06"
CLOSES = '[route.own]\npath = "/own"\nrespond = { status = 204 }\n'


@pytest.mark.needs("root")
def test_ephemeral_port_exhaustion_does_not_blame_the_backend(tmp_path: Path) -> None:
    """Fault 42: idle connections are reused; without any, the result is 503 and no crash."""
    in_namespace(lambda: without_ports(tmp_path))


def without_ports(directory: Path) -> None:
    backend = Backend("a")
    one = Daemon(directory, config_of([backend]), workers=1)
    try:
        one.start()
        set_port_range(50_000, 50_000 + PORTS - 1)
        sources = iter(range(20_000, 30_000))

        def ask(path: str) -> bytes:
            """Send a request from a port outside that range, as a remote client would."""
            with socket.socket() as sock:
                sock.settimeout(WAIT_TIMEOUT_S)
                sock.bind(("127.0.0.2", next(sources)))
                sock.connect(("127.0.0.1", one.port))
                sock.sendall(b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % path.encode())
                return sock.recv(13)

        assert {ask("/") for _ in range(10 * PORTS)} == {b"HTTP/1.1 200 "}
        assert backend.connections <= 2, "one after the other over the same"
        with ThreadPoolExecutor(2 * PORTS) as pool:
            held = [pool.submit(ask, "/hold") for _ in range(PORTS)]
            until(lambda: backend.connections >= PORTS - 1, "all ports in use")
            until(lambda: ask("/") == b"HTTP/1.1 503 ", "one more has none")
            backend.hold.set()
            assert b"HTTP/1.1 200 " in {each.result(WAIT_TIMEOUT_S) for each in held}
        assert {ask("/") for _ in range(PORTS)} == {b"HTTP/1.1 200 "}
        assert "net.ipv4.ip_local_port_range" in one.log()
        assert "is ejected" not in one.log()
    finally:
        one.end()
        backend.close()


@pytest.mark.needs("root")
def test_removed_interface_affects_only_its_own_clients(tmp_path: Path) -> None:
    """Fault 45: other listeners and reloads are unaffected."""
    in_namespace(lambda: without_interface(tmp_path))


def ip(*words: str) -> None:
    subprocess.run([program("ip"), *words], check=True, capture_output=True)


def without_interface(directory: Path) -> None:
    ip("link", "add", "here", "type", "veth", "peer", "name", "there")
    ip("addr", "add", "10.97.0.1/24", "dev", "here")
    ip("link", "set", "here", "up")
    backend = Backend("a")
    config = config_of([backend])
    (port,) = free_ports(1)
    second = f'[listener.second]\naddress = "10.97.0.1:{port}"\nupstream = "app"\n'
    one = Daemon(directory, config.replace("[upstream", 'upstream = "app"\n[upstream') + second)
    try:
        one.start()
        assert one.ask().status == 200
        with under_load(one.port) as load:
            ip("link", "del", "here")
            load.wait_for_more(20)
            assert one.admin("/v1/config/reload", "POST").status == 200
            one.write(one.config.replace(second, ""))
            assert one.admin("/v1/config/reload", "POST").status == 200
            one.write(one.config + second)
            refused = one.admin("/v1/config/reload", "POST")
            assert refused.status != 200, "no instance has that address now"
            assert "10.97.0.1" in refused.text
            load.wait_for_more(20)
        assert load.failures == []
    finally:
        one.end()
        backend.close()


@pytest.mark.needs("root")
def test_a_machine_without_ipv6(tmp_path: Path) -> None:
    """Fault 45: an IPv6 listener is reported; a wildcard listener uses what is available."""
    in_namespace(lambda: without_ipv6(tmp_path))


def without_ipv6(directory: Path) -> None:
    (SETTINGS / "ipv6/conf/all/disable_ipv6").write_text("1")
    backend = Backend("a")
    try:
        for number, (address, works) in enumerate({":{port}": True, "[::1]:{port}": False}.items()):
            config = config_of([backend]).replace("127.0.0.1:{port}", address)
            one = Daemon(directory / str(number), config)
            try:
                one.launch()
                if works:
                    one.ready()
                    assert one.ask().status == 200
                else:
                    assert one.wait() == 7
                    assert f"[::1]:{one.port}" in one.log()
                    assert "Traceback" not in one.log()
            finally:
                one.end()
    finally:
        backend.close()


def address_space(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.expects_crash("Traceback", "Fatal Python error", "worker")  # Anything can fail without memory.
def test_workers_with_little_memory(tmp_path: Path, daemon: Make) -> None:
    """Fault 43: bodies are streamed, and a worker that runs out of memory affects no other."""
    server = nginx(tmp_path / "nginx", "a")
    (tmp_path / "nginx/files").mkdir(parents=True, exist_ok=True)
    with open(tmp_path / "nginx/files/big", "wb") as big:
        big.truncate(BODY)
    with serving(server):
        config = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f'[upstream.app]\nbackends = ["{server.address}"]\n'
        )
        one = daemon(config).start()
        assert one.ask().text == "a"
        for pid in one.workers():
            most = address_space(pid) + SPARE
            resource.prlimit(pid, resource.RLIMIT_AS, (most, most))
        with under_load(one.port) as load:
            assert len(one.ask("/files/big").body) == BODY
            upload = one.ask("/sink", "POST", body="x" * (BODY // 4))
            assert upload.text == f"a {BODY // 4 + 2} http", "with the quotes of JSON"
            load.wait_for_more(20)
        assert load.failures == []
        poor, well = one.workers()
        resource.prlimit(poor, resource.RLIMIT_AS, (SPARE, SPARE))
        with under_load(one.port, 8, fresh=True) as load:
            load.wait_for_more(200)
        assert well in one.workers()
        if poor in one.workers():
            os.kill(poor, signal.SIGKILL)
        until(lambda: poor not in one.workers(), "one in its place")
        assert {one.ask().status for _ in range(20)} == {200}


@contextmanager
def starved(one: Daemon, rest: float = 0.36, work: float = 0.04) -> Iterator[None]:
    """Limit a daemon to a tenth of its CPU time, as on an overloaded machine."""
    over = threading.Event()

    def starve() -> None:
        while not over.is_set():
            one.send_all(signal.SIGSTOP)
            over.wait(rest)
            one.send_all(signal.SIGCONT)
            over.wait(work)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join(WAIT_TIMEOUT_S)
        one.send_all(signal.SIGCONT)


def test_cpu_starvation_does_not_mark_backends_unhealthy(backends: list[Backend], daemon: Make) -> None:
    """Fault 44: the daemon does not attribute its own delays to its backends."""
    check = 'health = { path = "/healthz", interval = "200ms", timeout = "250ms", fall = 2 }\n'
    one = daemon(config_of(backends, check), workers=1).start()
    before = sum(each.checks for each in backends)
    with starved(one):
        until(lambda: sum(each.checks for each in backends) > before + 12, "some checks", 60)
    assert one.ask().status == 200
    assert "is unhealthy" not in one.log()
    assert "is ejected" not in one.log()


def test_unreadable_key_is_reported_by_check(tmp_path: Path, daemon: Make, plain: str) -> None:
    """Fault 47: `lb check` reports the problem before a reload would."""
    directory = tmp_path / "one"
    directory.mkdir()
    cert = trustme.CA().issue_cert("a.example")
    cert.cert_chain_pems[0].write_to_path(directory / "a.pem")
    cert.private_key_pem.write_to_path(directory / "a.key")
    (directory / "a.key").chmod(0)
    tls = 'tls = { cert = "a.pem", key = "a.key" }\n'
    one = daemon(plain.replace("[upstream", f"{tls}[upstream"))
    words = [sys.executable, "-m", "lb.cli", "check", "-c", str(one.path)]
    if not os.geteuid():  # Root can read any file unless its capabilities are dropped.
        rights = "-dac_override,-dac_read_search"
        words = [program("setpriv"), f"--bounding-set={rights}", f"--inh-caps={rights}", *words]
    environ = {**os.environ, "PYTHONPATH": str(IMPORT_PATH), "PYTHONDONTWRITEBYTECODE": "1"}
    result = subprocess.run(words, capture_output=True, text=True, env=environ, check=False)
    assert result.returncode == 3, result.stderr
    assert "a.key" in result.stderr
    assert "permission denied for the user" in result.stderr
    assert f"`chmod u+rX {directory}/a.key`" in result.stderr


@pytest.mark.needs("root")
def test_many_slow_downloads(tmp_path: Path, daemon: Make) -> None:
    """Fault 19, with 2,000 clients: backpressure keeps unread data out of memory."""
    in_namespace(lambda: with_slow_downloads(tmp_path, daemon))


def with_slow_downloads(tmp_path: Path, daemon: Make) -> None:
    # With default socket buffers, these connections exceed the machine-wide limit `tcp_mem` (over
    # 2 GiB). The kernel then drops packets, including those of the tests that run in parallel.
    for name in ("tcp_rmem", "tcp_wmem"):
        (SETTINGS / "ipv4" / name).write_text("4096 16384 65536")
    server = nginx(tmp_path / "nginx", "a")
    config = tmp_path / "nginx/nginx.conf"
    config.write_text(config.read_text().replace("worker_connections 2048", "worker_connections 8192"))
    with open(tmp_path / "nginx/files/big", "wb") as big:
        big.truncate(BODY)
    with serving(server), ExitStack() as stack:
        config_text = (
            '[listener.web]\naddress = "127.0.0.1:{port}"\n'
            f'[upstream.app]\nbackends = ["{server.address}"]\nretries = {{ attempts = 1 }}\n'
        )
        one = daemon(config_text, workers=1).start()
        (worker,) = one.workers()
        assert one.ask().text == "a"
        before = memory(worker)
        slow = []
        for number in range(DOWNLOADS):
            sock = stack.enter_context(socket.socket())
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.settimeout(WAIT_TIMEOUT_S)
            sock.bind((f"127.0.0.{2 + number % 4}", 0))
            sock.connect(("127.0.0.1", one.port))
            sock.sendall(b"GET /files/big HTTP/1.1\r\nHost: a\r\n\r\n")
            slow.append(sock)
            if len(slow) % DOWNLOADS_PER_BURST == 0:
                assert {each.recv(13) for each in slow[-DOWNLOADS_PER_BURST:]} == {b"HTTP/1.1 200 "}
        until(lambda: one.ask().text == "a", "it has time for others")
        grown = memory(worker) - before
        assert grown / DOWNLOADS <= BYTES_A_DOWNLOAD_MAX, grown
        for sock in slow:
            sock.close()
        until(lambda: descriptors(worker) < DOWNLOADS / 2, "the descriptors are closed")
        until(lambda: one.ask().text == "a", "others are served as before")


def descriptors(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def waiting_ends() -> int:
    """The connections in TIME_WAIT."""
    lines = Path("/proc/thread-self/net/tcp").read_text().splitlines()
    return sum(line.split()[3] == TIME_WAIT for line in lines[1:])


@pytest.mark.heavy
@pytest.mark.needs("root")
def test_thousands_of_connections_in_time_wait(tmp_path: Path) -> None:
    """They cost the daemon no memory or file descriptors, and do not block its ports."""
    in_namespace(lambda: with_ends_waiting(tmp_path))


def with_ends_waiting(directory: Path) -> None:
    backend = Backend("a")
    one = Daemon(directory, config_of([backend]).replace("[upstream", CLOSES + "[upstream"), workers=1)
    try:
        one.start()
        assert one.ask("/own").status == 204
        (worker,) = one.workers()
        open_before = descriptors(worker)
        before = memory(worker)
        script = directory / "close.lua"
        script.write_text('wrk.headers["Connection"] = "close"\nwrk.path = "/own"\n')
        while waiting_ends() < CLOSED:
            with pressed(one.port, seconds=1, script=script) as wrk:
                wrk.result()
        until(lambda: descriptors(worker) <= open_before + 2, "descriptors")
        assert memory(worker) - before < SPARE
        one.send(signal.SIGTERM)
        assert one.wait() == 0
        assert waiting_ends() > CLOSED / 2
        one.start()
        assert one.ask("/own").status == 204
    finally:
        one.end()
        backend.close()
