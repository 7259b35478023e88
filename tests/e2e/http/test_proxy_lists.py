"""`trusted_proxies_file` in a running instance."""

import http.client
import os
import signal
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.daemons.daemon import Backend, Daemon, connection_to
from harness.waiting import TIMEOUT_S, until

VISITOR = "203.0.113.7"
FORWARDED = {"X-Forwarded-For": VISITOR}
OTHERS = "".join(f"10.{n // 256}.{n % 256}.0/24\n" for n in range(5000))


def config_for(file: Path, backend: Backend) -> str:
    return (
        f'[listener.web]\naddress = "127.0.0.1:{{port}}"\nupstream = "app"\ntrusted_proxies_file = "{file}"\n'
        f'[route.other]\npath = "/other"\nupstream = "app"\n[upstream.app]\nbackends = "{backend.address}"\n'
    )


def alarms_of(instance: Daemon) -> str:
    return instance.admin("/v1/overview").text


def test_a_changed_list_applies_to_open_connections(
    daemon: Callable[..., Daemon], backends: list[Backend], tmp_path: Path
) -> None:
    file, backend = tmp_path / "cdn.txt", backends[0]
    file.write_text("192.0.2.1\n")
    instance = daemon(config_for(file, backend)).start()

    def client_of(connection: http.client.HTTPConnection) -> str:
        connection.request("GET", "/", headers=FORWARDED)
        connection.getresponse().read()
        return backend.asked["x-real-ip"]

    with ExitStack() as stack:
        connections = [
            stack.enter_context(closing(connection_to(instance.port, TIMEOUT_S))) for _ in range(8)
        ]
        assert set(map(client_of, connections)) == {"127.0.0.1"}

        file.write_text(OTHERS + "127.0.0.1")
        until(lambda: set(map(client_of, connections)) == {VISITOR}, "the added proxy")

        file.write_text(OTHERS)
        until(lambda: set(map(client_of, connections)) == {"127.0.0.1"}, "the removed proxy")


@pytest.mark.expects_crash
def test_an_unusable_file_keeps_the_last_valid_list(
    daemon: Callable[..., Daemon], backends: list[Backend], tmp_path: Path
) -> None:
    file, backend = tmp_path / "cdn.txt", backends[0]
    file.write_text("127.0.0.1\n")
    instance = daemon(config_for(file, backend), workers=1).start()

    def check(problem: str) -> None:
        until(lambda: f"{problem}; its last valid list stays in use" in alarms_of(instance), "the alarm")
        instance.ask(fields=FORWARDED)
        assert backend.asked["x-real-ip"] == VISITOR

    file.write_text("")
    check("the file lists no network")
    [warning] = instance.admin("/v1/config/reload", "POST").json()["warnings"]
    assert "so its last valid list is used" in warning

    os.kill(instance.controller(), signal.SIGKILL)
    file.unlink()
    check("No such file or directory")

    instance.send(signal.SIGUSR2)
    instance.wait_upgraded()
    check("No such file or directory")

    instance.end()
    file.write_text("<html>")
    instance.start()
    check("line 1 is not an IP address or a network")

    file.write_text("127.0.0.1\n")
    until(lambda: "address-list" not in alarms_of(instance), "the end of the alarm")


def test_the_first_start_needs_a_valid_file(backends: list[Backend], tmp_path: Path) -> None:
    instance = Daemon(tmp_path, config_for(tmp_path / "cdn.txt", backends[0]))
    instance.launch()
    try:
        assert instance.wait() != 0
    finally:
        instance.end()
    assert "cdn.txt: No such file or directory" in instance.log()
