"""Process restarts are invisible to clients, and startup failures are explained."""

import itertools
import json
import os
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import (
    TRUST_LOCAL_USERS,
    WAIT_TIMEOUT_S,
    Backend,
    Daemon,
    HttpResponse,
    is_alive,
    under_load,
    until,
)
from harness.daemons.programs import refuses

HEALTH = 'health = { path = "/healthz", interval = "60s" }'


def answers(daemon: Daemon, count: int) -> set[str]:
    """Send requests over new connections, so that every worker gets some."""
    return {daemon.ask().text for _ in range(count)}


def test_it_serves(shared: Shared, plain: str) -> None:
    one = shared(plain)
    assert answers(one, 20) == {"a", "b"}
    assert len(one.workers()) == 2
    workers = one.admin("/v1/status").json()["workers"]
    assert [worker["pid"] for worker in workers] == one.workers()


def test_a_killed_controller_costs_no_request(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends, HEALTH)).start()
    with under_load(one.port) as load:
        before = one.controller()
        os.kill(before, signal.SIGKILL)
        until(lambda: one.controller() != before, "another controller")
        one.ready()
        load.wait_for_more(200)
    assert load.failures == []
    # Health statuses were restored from the worker config snapshot. A restarted check would show
    # "checking" only briefly, so inspect the requests instead.
    shown = one.admin("/v1/upstreams/app").json()["backends"]
    assert {backend["health"] for backend in shown} == {"healthy"}


def test_a_restarted_controller_does_not_adopt_a_changed_or_broken_file(
    daemon: Make, backends: list[Backend]
) -> None:
    one = daemon(config_of(backends)).start()
    generation = one.admin("/v1/status").json()["config"]["generation"]
    one.write("this is not TOML")
    before = one.controller()
    os.kill(before, signal.SIGKILL)
    until(lambda: one.controller() != before, "another controller")
    one.ready()
    assert answers(one, 20) == {"a", "b"}
    config = one.admin("/v1/status").json()["config"]
    assert config["generation"] == generation
    until(
        lambda: one.admin("/v1/status").json()["config"]["on_disk"].startswith("invalid"),
        "the status tells that the file is broken",
    )


def test_killed_worker_is_replaced_immediately(daemon: Make, plain: str) -> None:
    one = daemon(plain, workers=1).start()
    [before] = one.workers()
    killed_at = time.monotonic()
    os.kill(before, signal.SIGKILL)
    assert one.ask().status == 200  # The listening socket stayed open, so no connection is refused.
    assert time.monotonic() - killed_at < WAIT_TIMEOUT_S / 2
    assert one.workers() != [before]
    status = until(lambda: one.admin("/v1/status").json(), "a status")
    assert status["workers"][0]["restarts"] == 1
    assert "possibly out of memory" in one.log()


def test_killed_workers_lose_only_in_flight_requests(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    with under_load(one.port, clients=8) as load:
        victim = one.workers()[0]
        os.kill(victim, signal.SIGKILL)
        until(lambda: victim not in one.workers(), "another worker")
        load.wait_for_more(200)
    # Each client had one request in flight, and a new connection may have hit the old queue.
    assert len(load.failures) <= 16, load.failures


def test_a_worker_killed_while_the_controller_is_down_serves_again(daemon: Make, plain: str) -> None:
    one = daemon(plain, workers=1).start()
    controller, [worker] = one.controller(), one.workers()
    os.kill(controller, signal.SIGSTOP)
    try:
        os.kill(worker, signal.SIGKILL)
        assert answers(one, 10) == {"a", "b"}
        assert one.workers() != [worker]
    finally:
        os.kill(controller, signal.SIGCONT)
    one.ready()


def test_controller_and_workers_killed_simultaneously(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    for pid in [one.controller(), *one.workers()]:
        os.kill(pid, signal.SIGKILL)
    assert answers(one, 20) == {"a", "b"}
    one.ready()


def test_crashing_worker_backs_off_and_its_clients_are_served(daemon: Make, plain: str) -> None:
    one = daemon(plain).start()
    survivor = one.workers()[1]
    over = threading.Event()

    def keep_killing() -> None:
        while not over.wait(0.01):
            for pid in one.children("worker"):
                if pid != survivor:
                    os.kill(pid, signal.SIGKILL)

    killer = threading.Thread(target=keep_killing)
    killer.start()
    try:
        until(lambda: "consecutive crash" in one.log(), "the crash loop is logged")
        until(lambda: "accepting connections for worker" in one.log(), "its queue is lent")
        for _ in range(30):
            assert one.ask(timeout=WAIT_TIMEOUT_S / 2).status == 200
    finally:
        over.set()
        killer.join(WAIT_TIMEOUT_S)
    until(
        lambda: all(worker["up"] for worker in one.admin("/v1/status").json()["workers"]),
        "both workers serve",
        2 * WAIT_TIMEOUT_S,
    )
    assert answers(one, 20) == {"a", "b"}


def test_killed_supervisor_does_not_block_a_restart(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends)).start()
    children = [one.controller(), *one.workers()]
    with ThreadPoolExecutor(1) as pool:
        in_flight = pool.submit(one.ask, "/hold")
        until(lambda: any(each.holding.is_set() for each in backends), "the request is in flight")
        one.send(signal.SIGKILL)
        one.wait()
        until(lambda: refuses(one.port), "the workers have begun to stop")
        for each in backends:
            each.hold.set()
        assert in_flight.result().status == 200
    until(lambda: not any(map(is_alive, children)), "the others end")
    one.start()
    assert answers(one, 20) == {"a", "b"}


def test_two_daemons_on_one_port(daemon: Make, shared: Shared, plain: str) -> None:
    one = shared(plain)
    two = daemon(plain, name="two")
    two.port = one.port
    two.write(plain)
    two.launch()
    assert two.wait() == 7
    assert f"cannot listen on 127.0.0.1:{one.port}" in two.log()
    assert answers(one, 20) == {"a", "b"}


def test_a_data_dir_in_use(daemon: Make, shared: Shared, plain: str) -> None:
    one = shared(plain)
    two = daemon(plain, name="two")
    two.data_dir = one.data_dir
    two.write(plain)
    two.launch()
    assert two.wait() == 7
    assert str(one.data_dir) in two.log()
    assert one.ask().status == 200


def test_a_config_error_at_the_start(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends, listener="wieght = 3"))
    one.launch()
    assert one.wait() == 3
    assert 'unknown key "wieght" in a listener' in one.log()
    assert "1 error; nothing was changed" in one.log()


def test_it_starts_without_stdin_stdout_and_stderr(daemon: Make, plain: str) -> None:
    """Old init scripts close these descriptors, so other files could be given their numbers."""
    one = daemon(plain)
    one.launch(within=("/bin/sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"))
    one.ready()
    assert answers(one, 20) == {"a", "b"}

    one.send(signal.SIGTERM)
    assert one.wait() == 0


def test_python_with_asserts_disabled_is_rejected(daemon: Make, plain: str) -> None:
    one = daemon(plain)
    one.launch("-O")
    assert one.wait() == 2
    assert "-O" in one.log()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_graceful_stop(daemon: Make, plain: str, number: signal.Signals) -> None:
    one = daemon(plain, node='shutdown_delay = "100ms"').start()
    children = [one.controller(), *one.workers()]
    one.send_all(number)  # Signal the process group as a terminal does. Children must ignore it.
    assert one.wait() == 0
    assert not any(map(is_alive, children))


def test_stop_completes_in_flight_requests_and_reports_not_ready(
    daemon: Make, backends: list[Backend]
) -> None:
    listener = 'ready_path = "/-/ready"'
    config = config_of(backends, listener=listener)
    one = daemon(config, workers=1, node='shutdown_delay = "2s"').start()
    assert one.ask("/-/ready").status == 200  # Probing readiness makes the grace period apply.
    got: list[HttpResponse] = []
    client = threading.Thread(target=lambda: got.append(one.ask("/hold")))
    client.start()
    until(lambda: any(backend.holding.is_set() for backend in backends), "the request is in flight")
    one.send(signal.SIGTERM)
    until(lambda: one.ask("/-/ready").status == 503, "not ready, yet still accepting")
    assert one.admin("/readyz").status == 503
    assert one.ask().status == 200
    until(lambda: refuses(one.port), "no more clients are accepted")
    for backend in backends:
        backend.hold.set()
    client.join(WAIT_TIMEOUT_S)
    assert [response.status for response in got] == [200]
    assert one.wait() == 0


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT])
def test_a_second_signal_stops_now(daemon: Make, backends: list[Backend], second: signal.Signals) -> None:
    one = daemon(config_of(backends), node='shutdown_delay = "0s"\ndrain_timeout = "5m"').start()
    with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client:
        client.sendall(b"GET /hold HTTP/1.1\r\nHost: x\r\n\r\n")
        until(lambda: any(backend.holding.is_set() for backend in backends), "the request is in flight")
        one.send(signal.SIGTERM)
        until(lambda: refuses(one.port), "no more clients are accepted")
        one.send(second)
        assert client.recv(4096).startswith(b"HTTP/1.1 503 ")
        assert one.wait() == 0  # Long before the drain would end.


@pytest.mark.expects_crash("Fatal Python error: Aborted")
def test_crash_during_a_drain_is_logged(daemon: Make, backends: list[Backend]) -> None:
    """The worker is not restarted, but its requests are lost, and the operator must learn why."""
    one = daemon(config_of(backends[:1]), workers=1, node='shutdown_delay = "0s"').start()
    [worker] = one.workers()
    with socket.create_connection(("127.0.0.1", one.port)) as held:
        held.sendall(b"GET /hold HTTP/1.1\r\nHost: a\r\n\r\n")
        assert backends[0].holding.wait(WAIT_TIMEOUT_S)
        one.send(signal.SIGTERM)
        until(lambda: refuses(one.port), "the drain")

        os.kill(worker, signal.SIGABRT)
        one.wait()

    assert f"worker 0 (pid {worker}) was killed by SIGABRT while it was stopping" in one.log()


def test_immediate_stop_aborts_partial_responses(daemon: Make) -> None:
    """A response delimited by connection close would look complete after a normal close."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT_TIMEOUT_S)
        address = f"127.0.0.1:{server.getsockname()[1]}"
        config = '[listener.web]\naddress = "127.0.0.1:{port}"\n[upstream.app]\n'
        one = daemon(f'{config}backends = ["{address}"]\n', node='shutdown_delay = "0s"').start()
        with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client:
            client.sendall(b"GET /half HTTP/1.0\r\n\r\n")
            backend, _ = server.accept()
            with backend:
                backend.recv(4096)
                backend.sendall(b"HTTP/1.1 200 OK\r\n\r\nhalf")
                while not client.recv(4096).endswith(b"half"):
                    pass
                one.send(signal.SIGTERM)
                until(lambda: refuses(one.port), "no more clients are accepted")
                one.send(signal.SIGTERM)
                with pytest.raises(ConnectionResetError):
                    client.recv(4096)
        assert one.wait() == 0
    lines = [line for line in one.out.read_text().splitlines() if '"/half"' in line]
    assert [json.loads(line)["outcome"] for line in lines] == ["shutdown"]


def test_a_stop_via_admin_api(daemon: Make, plain: str) -> None:
    one = daemon(plain, node='shutdown_delay = "0s"').start()
    assert one.admin("/v1/stop", "POST", body={"drain_timeout": "1s"}).status == 202
    assert one.wait() == 0


def test_a_stop_while_it_starts(daemon: Make, plain: str) -> None:
    one = daemon(plain)
    one.launch()
    until(lambda: one.children("controller"), "a controller")
    one.send(signal.SIGTERM)
    assert one.wait() == 0


def test_hup_reloads_listeners_included(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends[:1])).start()
    old = one.port
    with under_load(old) as load:
        two = daemon("", name="unused")  # Only used to get a free port.
        one.port = two.port
        second = config_of(backends).replace("[listener.web]", "[listener.other]")
        both = second.replace("{port}", str(old)) + (
            f'[listener.web]\naddress = "127.0.0.1:{one.port}"\nupstream = "app"\n'
        )
        one.write(both)
        one.send(signal.SIGHUP)
        until(lambda: answers(one, 10) == {"a", "b"}, "the new listener serves both")
        load.wait_for_more(50)
    assert load.failures == []
    one.write(config_of(backends))
    one.send(signal.SIGHUP)
    until(lambda: refuses(old), "the removed listener is closed")
    assert answers(one, 20) == {"a", "b"}


def test_a_reload_onto_a_port_in_use_changes_nothing(shared: Shared, backends: list[Backend]) -> None:
    one = shared(config_of(backends))
    generation = one.admin("/v1/status").json()["config"]["generation"]
    more = f'[listener.more]\naddress = "{backends[0].address}"\nupstream = "app"\n'
    one.write(config_of(backends, 'balance = "random"') + more)
    response = one.admin("/v1/config/reload", "POST", body={})
    assert response.status >= 400
    assert f"cannot listen on {backends[0].address}" in response.text
    config = one.admin("/v1/status").json()["config"]
    assert config["generation"] == generation
    assert f"cannot listen on {backends[0].address}" in config["error"]
    assert answers(one, 20) == {"a", "b"}


def test_admin_api_on_a_unix_socket(daemon: Make, plain: str, tmp_path: Path) -> None:
    path = tmp_path / "admin.sock"
    one = daemon(plain)
    text = one.path.read_text().replace(TRUST_LOCAL_USERS, "")
    one.path.write_text(text.replace(f"127.0.0.1:{one.admin_port}", f"unix:{path}"))
    one.launch()
    until(lambda: one.ask().status == 200, "it serves")
    assert path.stat().st_mode & 0o777 == 0o660
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(WAIT_TIMEOUT_S)
        client.connect(str(path))
        client.sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 200")
    one.send(signal.SIGTERM)
    assert one.wait() == 0
    assert not path.exists()


def test_usr1_reopens_log_files(daemon: Make, plain: str, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    one = daemon(f'[access_log]\noutput = "{log}"\n{plain}', workers=1).start()
    one.ask()
    until(lambda: log.exists() and log.read_text(), "a line is written")
    log.rename(tmp_path / "access.log.1")
    one.send(signal.SIGUSR1)
    until(lambda: one.ask().status and log.exists() and log.read_text(), "a line in the new file")


def test_a_unix_listener_is_shared_by_all_workers(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    path = tmp_path / "app.sock"
    config = config_of(backends).replace("127.0.0.1:{port}", f"unix:{path}")
    one = daemon(config).start()
    for _ in range(10):
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(WAIT_TIMEOUT_S)
            client.connect(str(path))
            client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            assert client.recv(4096).startswith(b"HTTP/1.1 200")
    one.send(signal.SIGTERM)
    one.wait()
    assert not path.exists()


def thread_heaps(pid: int) -> list[str]:
    """Return the address ranges of glibc's heaps for threads, which are aligned to their size of 64 MiB."""
    mappings = [line.split() for line in Path(f"/proc/{pid}/maps").read_text().splitlines()]
    return [
        used[0]
        for used, reserved in itertools.pairwise(mappings)
        if (used[1], reserved[1]) == ("rw-p", "---p") and int(used[0].split("-")[0], 16) % (64 << 20) == 0
    ]


def test_controller_threads_use_the_heap_that_can_be_trimmed(daemon: Make, plain: str) -> None:
    # The variable selects a new interpreter, which inherits no heap from the harness's fork server.
    controller = daemon(plain, workers=1, environ={"PYTHONFAULTHANDLER": "1"}).start().controller()
    until(lambda: len(os.listdir(f"/proc/{controller}/task")) > 1, "the controller has a second thread")
    assert thread_heaps(controller) == []
