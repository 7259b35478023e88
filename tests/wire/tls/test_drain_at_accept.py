"""A drain can meet a connection that the event loop has accepted, but whose socket it has yet to pass on."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any

import pytest

from harness.waiting import TIMEOUT_S
from harness.wire.tls import ask, serving, trusting_context
from lb.proxy.listeners.drain import ConnectionDrainer
from lb.proxy.listeners.transfers import TransferMonitor
from lb.proxy.serving.admission import AnyClient


def measure_transfers(clients: list[AnyClient]) -> None:
    assert not TransferMonitor(0.0, 30.0).find_due(clients, 0.0)


def close_idle_connections(clients: list[AnyClient]) -> None:
    ConnectionDrainer(0.0, 30.0, 30.0).close_due_connections(clients, 30.0)


@pytest.mark.parametrize("step", [measure_transfers, close_idle_connections])
def test_a_connection_without_a_socket_survives_a_step_of_the_drain(
    step: Callable[[list[AnyClient]], None],
) -> None:
    with (
        serving() as (proxy, _),
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname(), TIMEOUT_S) as raw,
    ):

        async def accept() -> None:
            [address] = proxy.server.config.addresses
            protocol: Any = proxy.server.accept(address)
            try:
                step(list(proxy.server.clients))
            finally:
                loop = asyncio.get_running_loop()
                await loop.connect_accepted_socket(lambda: protocol, listening.accept()[0])

        proxy.call(accept)

        with trusting_context().wrap_socket(raw, server_hostname="a.example") as sock:
            assert ask(sock)[1] == b"ok"
