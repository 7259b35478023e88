"""A datagram for a lost connection reaches a worker that resets it, but no open connection is reset."""

import asyncio
import select
import socket
from contextlib import closing

import pytest

from harness.daemons.daemon import free_ports
from harness.wire.proxy import DEADLINE_S
from lb.net.quic_resets import StatelessResets
from lb.net.quic_steering import ID_BYTES, RANDOM_ID_BYTES, id_prefix
from lb.supervisor.sockets import ListenSockets
from lb.supervisor.udp_sockets import steer


def connection_id(index: int) -> bytes:
    return id_prefix(index) + bytes(RANDOM_ID_BYTES)


@pytest.mark.parametrize(
    ("in_use", "reset"), [(None, [2]), ([2, 3], [0, 1, 2, 4]), ([1, 2, 3], [0, 2, 4]), ([0, 1, 2, 3], [2, 4])]
)
def test_worker_resets_only_its_own_and_unused_indexes(in_use: list[int] | None, reset: list[int]) -> None:
    resets = StatelessResets()
    resets.in_use = in_use
    assert [index for index in range(5) if resets.may_reset(connection_id(index), 2)] == reset
    assert not resets.may_reset(b"\0\2" + bytes(ID_BYTES - 2), 2)


def test_token_is_valid_for_one_connection_at_one_address() -> None:
    resets, addresses = StatelessResets(), [("192.0.2.1", 443), ("192.0.2.2", 443), ("192.0.2.1", 4433)]
    assert len({resets.token(connection_id(index), local) for index in (0, 1) for local in addresses}) == 6


@pytest.mark.parametrize("header", [b"\x40", b"\xc0\0\0\0\1" + bytes([ID_BYTES])], ids=["short", "long"])
@pytest.mark.parametrize(
    "in_use", [{4}, {0, 1, 4}, {0, 2, 3, 4}, {4, 5}, {4, *range(8, 512, 2)}], ids=lambda each: str(len(each))
)
def test_datagrams_for_unused_sockets_go_to_an_accepting_one(header: bytes, in_use: set[int]) -> None:
    [port] = free_ports(1)
    address = f"udp:127.0.0.1:{port}"
    with closing(ListenSockets(slots=6)) as sockets, socket.socket(type=socket.SOCK_DGRAM) as client:
        asyncio.run(sockets.ensure_bound([address]))
        group = sockets.bound[address].sockets
        steer(group, range(4, 5), in_use)

        def receiver_of(destination: bytes) -> int:
            client.sendto(header + destination + bytes(30), ("127.0.0.1", port))
            [sock] = select.select(group, [], [], DEADLINE_S)[0]
            sock.recv(100)
            return group.index(sock)

        for index in range(8):
            assert receiver_of(connection_id(index)) == (index if index in in_use else 4)
        assert receiver_of(bytes(ID_BYTES)) == 4
