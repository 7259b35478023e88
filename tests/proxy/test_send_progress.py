"""The functions that inspect a transport's socket also accept one that has just been closed."""

import asyncio
import socket

import uvloop

from lb.proxy.sockets.send_progress import send_quickack, unacked_bytes


async def unacked_bytes_after_abort() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, writer = await asyncio.open_connection(*server.getsockname())
        transport, sock = writer.transport, writer.get_extra_info("socket")
        transport.abort()
        await writer.wait_closed()
        assert sock.fileno() == -1
        send_quickack(transport)  # type: ignore[arg-type]
        return unacked_bytes(transport)  # type: ignore[arg-type]


def test_a_closed_socket_has_no_unacknowledged_bytes() -> None:
    assert uvloop.run(unacked_bytes_after_abort()) == 0
