"""Listen addresses are bound once, never shared by accident, and released completely."""

import asyncio
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S, free_ports
from lb.errors import StartError
from lb.supervisor.sockets import (
    CONTROLLER_MODE,
    AddressSockets,
    ListenSockets,
    SocketAddress,
    parse_listen_address,
)


def free_port() -> int:
    [port] = free_ports(1)
    return port


def bound(sockets: ListenSockets, *addresses: str, **how: Any) -> list[str]:
    return asyncio.run(sockets.ensure_bound(addresses, **how))


@pytest.mark.parametrize(
    ("address", "place"),
    [
        ("127.0.0.1:80", SocketAddress(socket.AF_INET, ("127.0.0.1", 80))),
        ("[::1]:80", SocketAddress(socket.AF_INET6, ("::1", 80))),
        ("unix:/run/app.sock", SocketAddress(socket.AF_UNIX, "/run/app.sock")),
    ],
)
def test_listen_address_is_parsed(address: str, place: SocketAddress) -> None:
    assert parse_listen_address(address) == place


@pytest.mark.parametrize("address", ["80", "a:b", "localhost:80", "127.0.0.1:", "x:", ":²"])
def test_invalid_listen_address_is_refused(address: str) -> None:
    with pytest.raises(StartError, match="not a valid listen address"):
        parse_listen_address(address)


def test_each_slot_has_a_queue_of_its_own() -> None:
    address = f"127.0.0.1:{free_port()}"
    sockets = ListenSockets(slots=3)
    assert bound(sockets, address) == [address]
    assert len({sockets.bound[address].for_slot(slot).fileno() for slot in range(3)}) == 3
    # The address is already held, so it is not probed or bound again.
    assert bound(sockets, address) == []
    sockets.close()


def test_extra_queues_get_no_connections_before_their_workers_start() -> None:
    """The new workers may never start, and connections queued for them would be refused."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    first, second = ListenSockets(), ListenSockets(slots=8)
    bound(first, address)
    second.adopt(address, AddressSockets([first.bound[address].for_slot(0).dup()]))
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S):
            first.bound[address].for_slot(0).accept()[0].close()
    first.close()
    second.close()


def test_wildcard_address_accepts_ipv4_and_ipv6() -> None:
    port = free_port()
    sockets = ListenSockets()
    bound(sockets, f":{port}")
    hosts = ["127.0.0.1"] + ["::1"] * socket.has_dualstack_ipv6()
    for host in hosts:
        with socket.create_connection((host, port), WAIT_TIMEOUT_S):
            sockets.bound[f":{port}"].for_slot(0).accept()[0].close()
    sockets.close()


@pytest.mark.skipif(not socket.has_ipv6, reason="IPv6 is off here")
def test_ipv6_address_is_bound() -> None:
    port = free_port()
    sockets = ListenSockets(slots=2)
    bound(sockets, f"[::1]:{port}")
    with socket.create_connection(("::1", port), WAIT_TIMEOUT_S):
        pass
    sockets.close()


def test_a_port_that_another_daemon_would_share_is_refused() -> None:
    address = f"127.0.0.1:{free_port()}"
    first, second = ListenSockets(slots=2), ListenSockets(slots=2)
    bound(first, address)
    other = f"127.0.0.1:{free_port()}"
    with pytest.raises(StartError, match=f"cannot listen on {address}: another program") as reported:
        bound(second, other, address, retry_s=0.2)
    assert reported.value.exit_status == 7
    assert "ss -tanp" in reported.value.hint
    assert second.bound == {}  # All or nothing.
    first.close()


@pytest.mark.parametrize("order", [("127.0.0.1:{}", ":{}"), ("0.0.0.0:{}", "127.0.0.1:{}")])
def test_listener_switches_to_and_from_a_wildcard_address_in_place(order: tuple[str, str]) -> None:
    port = free_port()
    before, after = (address.format(port) for address in order)
    sockets = ListenSockets(slots=2)
    bound(sockets, before)

    assert bound(sockets, after) == [after]

    sockets.close_addresses([before])
    socket.create_connection(("127.0.0.1", port), 10).close()
    with pytest.raises(StartError, match="another program is using that port"):
        bound(ListenSockets(), after, retry_s=0.0)
    sockets.close()


def test_port_conflict_hint_includes_established_connections() -> None:
    """The kernel assigns high ports to outgoing connections, which have no listener."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        port = client.getsockname()[1]
        with pytest.raises(StartError, match="another program is using that port") as reported:
            bound(ListenSockets(), f"127.0.0.1:{port}", retry_s=0)
    assert f"`ss -tanp 'sport = :{port}'`" in reported.value.hint


async def test_a_predecessor_that_is_just_ending_is_waited_for() -> None:
    address = f"127.0.0.1:{free_port()}"
    first, second = ListenSockets(), ListenSockets()
    await first.ensure_bound([address])
    asyncio.get_running_loop().call_later(0.15, first.close)
    await second.ensure_bound([address])
    assert (list(first.bound), list(second.bound)) == ([], [address])
    second.close()


def test_time_wait_connections_do_not_prevent_binding() -> None:
    port = free_port()
    address = f"127.0.0.1:{port}"
    first = ListenSockets()
    bound(first, address)
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as client:
        server, _ = first.bound[address].for_slot(0).accept()
        server.close()  # The side that closes first, here the server, enters TIME_WAIT.
        assert client.recv(1) == b""
    first.close()
    second = ListenSockets()
    bound(second, address, retry_s=0)
    second.close()


def test_unix_socket_has_one_queue_and_its_file_is_removed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "app.sock"
    sockets = ListenSockets(slots=2)
    bound(sockets, f"unix:{path}")
    held = sockets.bound[f"unix:{path}"]
    assert held.for_slot(0) is held.for_slot(1)
    sockets.close()
    assert not path.exists()


def test_admin_socket_is_restricted_to_owner_and_group(tmp_path: Path) -> None:
    sockets = ListenSockets()
    bound(sockets, f"unix:{tmp_path}/admin.sock", own=True)
    assert os.stat(tmp_path / "admin.sock").st_mode & 0o777 == CONTROLLER_MODE
    assert sockets.listeners() == []
    sockets.close()


def test_a_stale_socket_file_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "app.sock"
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(str(path))
    sockets = ListenSockets()
    bound(sockets, f"unix:{path}")
    sockets.close()


def occupied(path: Path) -> Callable[[], None]:
    sock = socket.socket(socket.AF_UNIX)
    sock.bind(str(path))
    sock.listen(1)
    return sock.close


def plain_file(path: Path) -> Callable[[], None]:
    path.write_text("precious")
    return path.unlink


def without_directory(path: Path) -> Callable[[], None]:
    path.parent.rmdir()
    return path.parent.mkdir


@pytest.mark.parametrize(
    ("obstacle", "reported"),
    [
        (occupied, "another program is listening on that socket"),
        (plain_file, "not a socket"),
        (without_directory, "the socket's directory does not exist"),
    ],
)
def test_unix_socket_bind_error_names_the_cause(
    obstacle: Callable[[Path], Callable[[], None]], reported: str, tmp_path: Path
) -> None:
    path = tmp_path / "run" / "app.sock"
    path.parent.mkdir()
    undo = obstacle(path)
    with pytest.raises(StartError, match=reported):
        bound(ListenSockets(), f"unix:{path}", retry_s=0)
    undo()


def test_non_local_address_is_reported() -> None:
    for address, version in (("192.0.2.1:8080", 4), ("[2001:db8::1]:8080", 6)):
        with pytest.raises(StartError, match="does not have that address") as reported:
            bound(ListenSockets(), address, retry_s=0)
        assert f"net.ipv{version}.ip_nonlocal_bind=1" in reported.value.hint


def test_without_packet_steering_http3_is_limited_to_one_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    """QEMU rejects the option as the kernel rejects an unknown one."""
    monkeypatch.setattr("lb.supervisor.udp_sockets._SO_ATTACH_REUSEPORT_CBPF", 9999)
    address, sockets = f"udp:127.0.0.1:{free_port()}", ListenSockets(slots=1)

    with pytest.raises(StartError, match="to the right worker"):
        bound(ListenSockets(slots=2), address)
    assert bound(sockets, address) == [address]
    with pytest.raises(StartError, match="to the right worker"):
        ListenSockets(slots=1).adopt(address, sockets.bound[address])
    sockets.close()
