"""Every spelling of an endpoint that leads to a listening socket is recognised."""

import errno
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from lb.net.listen_table import ListenTable, is_local_host


@pytest.mark.parametrize(
    ("listening", "endpoint", "is_own"),
    [
        ("127.0.0.1:81", "127.0.0.1:81", True),
        ("127.0.0.1:81", "0.0.0.0:81", True),
        ("127.0.0.1:81", "[::ffff:127.0.0.1]:81", True),
        ("127.0.0.1:81", "127.0.0.2:81", False),
        ("127.0.0.1:81", "127.0.0.1:82", False),
        ("[0:0::1]:81", "[::]:81", True),
        (":81", "127.9.9.9:81", True),
        (":81", "[::1]:81", True),
        (":81", "203.0.113.77:81", False),
        ("0.0.0.0:81", "[::1]:81", False),
        ("[::]:81", "127.0.0.1:81", False),
    ],
)
def test_ip_endpoints(listening: str, endpoint: str, is_own: bool) -> None:
    assert ListenTable({listening: "db"}).owner_of(endpoint) == ("db" if is_own else None)


def test_unix_socket_is_recognised_through_links(tmp_path: Path) -> None:
    path = tmp_path / "s"
    table = ListenTable({f"unix:{path}": "db"})
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        os.link(path, tmp_path / "hard")
        (tmp_path / "soft").symlink_to(path)
        (tmp_path / "dir").symlink_to(tmp_path)

        for alias in (tmp_path / "hard", tmp_path / "soft", tmp_path / "dir/s", f"/proc/self/root{path}"):
            assert table.owner_of(f"unix:{alias}") == "db"
        assert table.owner_of(f"unix:{tmp_path}/missing") is None


@pytest.mark.needs("root", "ip", "unshare")
def test_secondary_and_floating_addresses_are_local_only_while_assigned() -> None:
    setup = (
        "ip link set lo up; ip link add v0 type veth peer v1; ip link set v0 up; ip link set v1 up;"
        "ip address add 10.0.0.1/24 dev v0; ip address add 10.0.0.2/24 dev v0;"
        "ip address add fd00::1/64 dev v0 nodad; ip address add fe80::1/64 dev v0 nodad;"
        "echo 1 > /proc/sys/net/ipv4/ip_nonlocal_bind; echo 1 > /proc/sys/net/ipv6/ip_nonlocal_bind;"
        'exec "$@"'
    )
    program = "import sys, lb.net.listen_table as m; print(*filter(m.is_local_host, sys.argv[1:]))"
    local, remote = (
        ["10.0.0.1", "10.0.0.2", "fd00::1", "fd00::1%lo", "fd00::1%none", "fe80::1%v0"],
        ["10.0.0.3", "fd00::3", "fe80::3%v0", "192.0.2.1", "2001:db8::1"],
    )
    command = ["unshare", "-rn", "sh", "-ec", setup, "sh", sys.executable, "-c", program, *local, *remote]

    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout.split() == local


@pytest.mark.parametrize("call", ["bind", "connect"])
@pytest.mark.parametrize("code", [errno.EADDRINUSE, errno.ENOBUFS, errno.EAGAIN, errno.EPERM])
def test_failed_test_does_not_make_an_address_remote(
    monkeypatch: pytest.MonkeyPatch, call: str, code: int
) -> None:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patched:
        patched.setattr(socket.socket, "bind", lambda *_: None)
        patched.setattr(socket.socket, call, fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            is_local_host("192.0.2.1")
