"""The local admin socket of real instances, and a backup that moves one to a new data directory."""

import os
import signal
import socket
import ssl
import stat
from contextlib import closing, suppress
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Daemon, ask, free_ports, until
from harness.daemons.programs import lb
from lb.support.local_socket import SOCKET_FILE

SITE = """
[listener.web]
address = "127.0.0.1:{port}"
tls = { self_signed = ["localhost"] }
[route.web]
listener = "web"
upstream = "app"
[upstream.app]
backends = ["127.0.0.1:9"]
"""
RELAY = """
[listener.relay]
address = "127.0.0.1:RELAY"
protocol = "tcp"
[route.relay]
listener = "relay"
upstream = "relayed"
[upstream.relayed]
backends = ["unix:LINK"]
"""


def served_certificate(daemon: Daemon) -> str:
    return ssl.get_server_certificate(("127.0.0.1", daemon.port), timeout=WAIT_TIMEOUT_S)


def relayed_response(port: int) -> bytes:
    with closing(socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)) as sock:
        with suppress(ConnectionError):
            sock.sendall(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return sock.recv(1024)
        return b""


@pytest.mark.heavy
def test_local_operator_needs_no_token_and_moves_an_instance(daemon: Make, tmp_path: Path) -> None:
    old = daemon(SITE, workers=1, token=TOKEN, node='shutdown_delay = "0s"').start()
    path, link, file = old.data_dir / SOCKET_FILE, tmp_path / "l", str(tmp_path / "backup.json")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600

    # The supervisor keeps the socket, so a command that meets a restart of the controller waits.
    inode, controller = path.stat().st_ino, old.controller()
    os.kill(controller, signal.SIGKILL)
    until(lambda: "controller restarted" in old.log(), old.log)
    old.ready()
    assert path.stat().st_ino == inode
    assert lb(old, "backend", "add", "app", "127.0.0.1:10", local=True).status == 0
    until(lambda: "by local user " in old.log(), old.log)

    # A reload and an upgrade each recreate a deleted socket.
    path.unlink()
    assert "first send SIGHUP" in lb(old, "backup", file, config=False).err
    assert old.admin("/v1/config/reload", "POST", body={}).status == 200
    assert ask(str(path), "/v1/status").status == 200
    path.unlink()
    old.send(signal.SIGUSR2)
    old.wait_upgraded()
    assert ask(str(path), "/v1/status").status == 200

    assert "does not include certificates" in lb(old, "backup", file, config=False).err
    assert "certificates in the backup: 1" in lb(old, "backup", file, local=True).err
    old.token = ""
    assert "requires a token" in lb(old, "status").err

    # Another instance relays to the socket under another name. The test itself may use that name.
    os.link(path, link)
    [relay] = free_ports(1)
    relaying = RELAY.replace("RELAY", str(relay)).replace("LINK", str(link))
    new = daemon(SITE + relaying, name="b", workers=1).start()
    assert ask(str(link), "/v1/status").status == 200
    assert relayed_response(relay) == b""
    until(lambda: "belongs to an instance of Accord" in old.log(), old.log)

    assert served_certificate(new) != served_certificate(old)
    restored = lb(new, "restore", file, "--yes", local=True)
    assert "certificates restored: 1" in restored.err
    assert "127.0.0.1:10" in new.admin("/v1/upstreams/app").text
    until(lambda: served_certificate(new) == served_certificate(old), new.log)

    assert lb(old, "stop", local=True).status == 0
    old.wait()
    until(lambda: not path.exists(), old.log)
