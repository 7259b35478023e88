"""A real instance with many certificates and several workers."""

import os
import signal
import socket
import ssl
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, until
from harness.many_certificates import issue, site_name, sites_config

CLIENT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CLIENT.check_hostname, CLIENT.verify_mode = False, ssl.CERT_NONE


class Visit:
    """One connection with one request to a site."""

    def __init__(self, daemon: Daemon, site: int, session: ssl.SSLSession | None = None) -> None:
        name = site_name(site)
        with (
            socket.create_connection(("127.0.0.1", daemon.port), WAIT_TIMEOUT_S) as raw,
            CLIENT.wrap_socket(raw, server_hostname=name, session=session) as sock,
        ):
            sock.sendall(f"GET /p{site}/ HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
            self.status = int(sock.recv(4096).split()[1])
            self.certificate, self.session = sock.getpeercert(binary_form=True), sock.session
            self.resumed = sock.session_reused


@pytest.mark.heavy
def test_sessions_resume_on_every_worker_across_restarts(daemon: Make, tmp_path: Path) -> None:
    issue(tmp_path, 0)
    one = daemon(sites_config(tmp_path, "{port}", 1, 1), workers=2).start()
    session = Visit(one, 0).session

    def always_resumes() -> bool:
        return all(Visit(one, 0, session).resumed for _ in range(25))

    assert always_resumes()

    controller, worker = one.controller(), one.workers()[0]
    os.kill(controller, signal.SIGKILL)
    os.kill(worker, signal.SIGKILL)
    until(lambda: one.controller() != controller and worker not in one.workers(), "new processes")
    one.ready()
    one.write(sites_config(tmp_path, "{port}", 1, 1, status=201))
    assert one.admin("/v1/config/reload", "POST").status == 200
    assert Visit(one, 0).status == 201
    assert always_resumes()

    one.send(signal.SIGUSR2)
    one.wait_upgraded()
    assert always_resumes()


@pytest.mark.parametrize(
    "sites",
    [
        40,
        pytest.param(
            10_000, marks=[pytest.mark.long("only varies the number of sites"), pytest.mark.timeout(900)]
        ),
    ],
)
def test_start_reload_and_renew(daemon: Make, tmp_path: Path, sites: int) -> None:
    issued = [issue(tmp_path, number) for number in range(sites)]
    one = daemon(sites_config(tmp_path, "{port}", sites, sites), workers=1).start()
    workers, last = one.workers(), sites - 1
    for site in (0, sites // 2, last):
        visit = Visit(one, site)
        assert (visit.status, visit.certificate) == (200, issued[site])

    one.write(sites_config(tmp_path, "{port}", sites, sites, status=201))
    one.send(signal.SIGHUP)
    until(lambda: Visit(one, last).status == 201, lambda: f"the reload\n{one.log()}")

    for site in (last, 0):
        renewed = issue(tmp_path, site)
        until(lambda: Visit(one, site).certificate == renewed, "the renewal")  # noqa: B023
    assert one.workers() == workers
    assert "cannot watch" not in one.log()
