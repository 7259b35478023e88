"""What clients see when backends hang, refuse connections, flap, vanish or are overloaded."""

import contextlib
import http.client
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend, Daemon, free_ports, under_load, until
from harness.tested_build import IMPORT_PATH

REFUSING = "127.0.0.1:1"


class Process:
    """A backend in a process of its own, so that it can be stopped and killed."""

    def __init__(self, name: str, port: int) -> None:
        self.name, self.address = name, f"127.0.0.1:{port}"
        program = (
            "import sys, threading\n"
            "from harness.daemons.daemon import Backend\n"
            "Backend(sys.argv[1], '127.0.0.1', int(sys.argv[2]))\n"
            "print('ready', flush=True)\n"
        )
        self.process = subprocess.Popen(
            [sys.executable, "-c", program, name, str(port)],
            env={**os.environ, "PYTHONPATH": f"{IMPORT_PATH}:{ROOT / 'tests'}"},
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == b"ready\n"

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def close(self) -> None:
        self.process.kill()
        self.process.wait(WAIT_TIMEOUT_S)
        assert self.process.stdout is not None
        self.process.stdout.close()


@pytest.fixture
def processes() -> Iterator[list[Process]]:
    made = [Process(name, port) for name, port in zip("abc", free_ports(3), strict=True)]
    yield made
    for each in made:
        each.close()


def config_for(processes: list[Process], more: str) -> str:
    addresses = ", ".join(f'"{each.address}"' for each in processes)
    return (
        f'[listener.web]\naddress = "127.0.0.1:{{port}}"\n[upstream.app]\nbackends = [{addresses}]\n{more}\n'
    )


def is_out(one: Daemon, address: str) -> bool:
    return bool(one.admin(f"/v1/upstreams/app/backends/{address}").json()["ejected"])


def test_suspended_backend_is_removed_and_recovers(processes: list[Process], shared: Shared) -> None:
    """Faults 1 and 2: the health check removes it after a bounded number of slow requests."""
    check = (
        'health = { path = "/healthz", interval = "200ms", timeout = "300ms", fall = 2 }\n'
        'timeouts = { response_header = "500ms" }\nslow_start = "1s"\n'
    )
    one = shared(config_for(processes, check))
    stopped = processes[0]
    with under_load(one.port) as load:
        stopped.send(signal.SIGSTOP)
        until(lambda: f"app/{stopped.address} is unhealthy" in one.log(), "the verdict")
        failed = len(load.failures)
        load.wait_for_more(200)
        assert len(load.failures) <= failed + 4, "what was on its way"
        assert all(each.startswith("504") for each in load.failures)
        stopped.send(signal.SIGCONT)
        until(lambda: f"app/{stopped.address} is healthy" in one.log(), "the health status changes")
        before = load.answers["a"]
        until(lambda: load.answers["a"] > before, "it is used again")


def test_killed_backend_causes_no_failed_requests(processes: list[Process], shared: Shared) -> None:
    """Faults 3 and 4: connections are reset or refused, and every GET is retried elsewhere."""
    one = shared(config_for(processes, 'outlier = { errors = 3, eject = "1h" }'))
    with under_load(one.port) as load:
        processes[0].send(signal.SIGKILL)
        until(lambda: is_out(one, processes[0].address), "the ejection")
        load.wait_for_more(100)
    assert load.failures == []
    assert {one.ask(method="POST").status for _ in range(10)} == {200}


@pytest.mark.parametrize("panic", ["0%", "30%"])
def test_requests_fail_fast_while_all_backends_refuse_connections(daemon: Make, panic: str) -> None:
    """Fault 10: the error is immediate, has Retry-After, and stops when a backend returns."""
    (port,) = free_ports(1)
    config = (
        '[listener.web]\naddress = "127.0.0.1:{port}"\n[upstream.app]\n'
        f'backends = ["127.0.0.1:{port}", "{REFUSING}"]\npanic_threshold = "{panic}"\n'
        'health = { path = "/healthz", interval = "200ms", rise = 1, fall = 1 }\n'
    )
    one = daemon(config).start()
    until(lambda: one.log().count("is unhealthy") == 2, "both verdicts")
    expected = 503 if panic == "0%" else 502
    until(lambda: one.ask().status == expected, "workers know")
    took = []
    for _ in range(5):
        began = time.monotonic()
        response = one.ask()
        took.append(time.monotonic() - began)
        assert response.status == expected
        assert response.headers["Retry-After"]
    assert min(took) < 0.1
    upstream = one.admin("/v1/upstreams/app").json()
    assert upstream["panic"] is (panic != "0%")
    back = Backend("back", port=port)
    try:
        until(lambda: one.ask().status == 200, "it is found")
    finally:
        back.close()


def test_flapping_backend_is_damped(backends: list[Backend], shared: Shared) -> None:
    """Fault 11: each removal lasts longer, even if the backend looks healthy in between."""
    bad = backends[0]
    # With a shorter `eject`, the count of ejections could reset before the next one is confirmed.
    one = shared(config_of(backends, "outlier.errors = 2"))
    out: list[str] = []
    for _ in range(4):
        bad.status = "503 Service Unavailable"
        until(lambda: one.ask().status and is_out(one, bad.address), "out")
        bad.status = "200 OK"
        until(lambda: one.ask().status and not is_out(one, bad.address), "back")
        out = [line for line in one.log().splitlines() if "is ejected for" in line]
    assert "first ejection" in out[0]
    assert int(out[-1].partition(" consecutive ejections")[0].rpartition("(")[2]) >= 4


def test_saturated_backend_has_a_bounded_queue(backends: list[Backend], daemon: Make) -> None:
    """Fault 14: requests that wait too long get an error; other upstreams are unaffected."""
    full, other = backends
    config = (
        '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "full"\n'
        '[route.other]\npath = "/other"\nupstream = "other"\n'
        f'[upstream.full]\nbackends = ["{full.address}"]\n'
        'limits = { requests_per_backend = 1, queue = 2, queue_timeout = "300ms" }\n'
        f'[upstream.other]\nbackends = ["{other.address}"]\n'
    )
    one = daemon(config, workers=1).start()
    with ThreadPoolExecutor(8) as pool:
        holding = pool.submit(one.ask, "/hold")
        assert full.holding.wait(WAIT_TIMEOUT_S)
        more = [pool.submit(one.ask, "/") for _ in range(5)]
        assert {one.ask("/other").text for _ in range(10)} == {"b"}
        responses = [each.result(WAIT_TIMEOUT_S) for each in more]
        assert {each.status for each in responses} == {503}
        assert all(each.headers["Retry-After"] for each in responses)
        full.hold.set()
        assert holding.result(WAIT_TIMEOUT_S).status == 200
    assert not is_out_of(one, "full", full.address), "the proxy's limits do not count against the backend"


def is_out_of(one: Daemon, upstream: str, address: str) -> bool:
    return bool(one.admin(f"/v1/upstreams/{upstream}/backends/{address}").json()["ejected"])


@pytest.mark.parametrize("response_count", [1, 2, 3])
def test_backend_closing_keep_alive_connections_loses_no_requests(
    shared: Shared, response_count: int
) -> None:
    """Fault 13."""
    backend = Backend("a")
    served = 0
    respond = backend.answer

    def some(handler: object) -> bool:
        nonlocal served
        served += 1
        return respond(handler) and served % response_count != 0  # type: ignore[arg-type]

    backend.answer = some  # type: ignore[method-assign]
    try:
        one = shared(config_of([backend]))
        with under_load(one.port, 16) as load:
            load.wait_for_more(500)
        assert load.failures == []
    finally:
        backend.close()


def test_truncated_response_never_looks_complete(shared: Shared) -> None:
    """Fault 8: a truncated response lacks its final bytes, and is counted."""
    backend = Backend("a")

    def cut(handler: object) -> bool:
        handler.rfile.readline()  # type: ignore[attr-defined]
        handler.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf")  # type: ignore[attr-defined]
        return False

    backend.answer = cut  # type: ignore[method-assign]
    try:
        one = shared(config_of([backend]))
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            one.ask()
        plain = one.admin(f"/v1/upstreams/app/backends/{backend.address}").json()
        assert plain["errors"] == 1
    finally:
        backend.close()


def test_backend_that_drops_syns_is_removed_in_bounded_time(backends: list[Backend], daemon: Make) -> None:
    """Fault 5: a full accept queue ignores SYNs, like a firewall that drops packets."""
    with contextlib.ExitStack() as stack:
        hole = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        address = f"127.0.0.1:{hole.getsockname()[1]}"
        for _ in range(3):
            sock = stack.enter_context(socket.socket())
            sock.setblocking(False)
            sock.connect_ex(hole.getsockname())
        more = 'timeouts = { connect = "300ms" }\noutlier = { errors = 2, eject = "1h" }\n'
        config = config_of(backends, more).replace(backends[0].address, address)
        one = daemon(config, workers=1).start()
        # The first error costs the backend some turns, so the number of requests before the second varies.
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not is_out(one, address):
            assert time.monotonic() < deadline, "the backend was not ejected"
            assert one.ask(method="POST").text == "b", "nothing was sent, so even a POST is retried"
        alone = config.replace(f', "{backends[1].address}"', "")
        one.write(alone)
        assert one.admin("/v1/config/reload", "POST").status == 200
        began = time.monotonic()
        assert one.ask().status == 504
        assert time.monotonic() - began < 10, "connect x attempts, and some"
