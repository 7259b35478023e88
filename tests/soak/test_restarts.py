"""The soak test of restarts excuses a request only if the connection was closed before it arrived."""

import asyncio
import socket

import pytest

from soak.restarts import POST, Clients


def connected_pair() -> tuple[socket.socket, socket.socket]:
    """Return the client's and the server's end of a TCP connection, both non-blocking."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    client.setblocking(False)
    server.setblocking(False)
    return client, server


async def test_a_request_that_crosses_the_close_is_not_lost() -> None:
    clients, (client, server) = Clients(1, 1.0, []), connected_pair()
    server.close()

    with client:
        await clients._post(client)

    assert clients.crossed == 1


async def test_a_request_that_the_server_has_received_is_lost() -> None:
    clients, (client, server) = Clients(1, 1.0, []), connected_pair()
    with client, server:
        posting = asyncio.create_task(clients._post(client))
        assert await asyncio.get_running_loop().sock_recv(server, 4096) == POST
        server.close()

        with pytest.raises(ConnectionError, match="closed after nothing"):
            await posting

    assert clients.crossed == 0
