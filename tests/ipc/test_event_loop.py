"""A cancelled TLS connect logs nothing and leaks no socket, and an IP address needs no resolver."""

import asyncio
import gc
import itertools
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

import aiohttp
import pytest
import trustme

from cluster.transport.harness import (
    WAIT_TIMEOUT_S,
    instances,
    listening_socket,
    make_instances,
    open_sockets,
    until,
    unverified_context,
    with_secret,
)
from lb.cluster.transport.connection import PeerUnreachable
from lb.cluster.transport.handshake import ConnectionPurpose

CA = trustme.CA()
SERVER = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
CA.issue_cert("localhost").configure_cert(SERVER)
TURNS_AFTER = 6  # Loop iterations after the start of the handshake that a sweep covers.
BEHAVIOURS = pytest.mark.parametrize("behaviour", ["responds", "disconnects", "is silent"])

Connect = Callable[[int], Coroutine[Any, Any, object]]


@contextmanager
def instant_server(context: ssl.SSLContext, behaviour: str) -> Iterator[tuple[int, list[object]]]:
    """
    Serve one client of `context`; yield the port and a list that is filled when TLS starts.

    The server reacts before the client's loop polls again. On a busy machine this happens when
    the client is preempted after it has sent its ClientHello.
    """
    started: list[object] = []

    def wrap_bio(
        incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **options: Any
    ) -> ssl.SSLObject:
        client = ssl.SSLContext.wrap_bio(context, incoming, outgoing, *args, **options)
        sock = stack.enter_context(listener.accept()[0])
        started.append(sock)
        if behaviour == "disconnects":
            sock.shutdown(socket.SHUT_WR)
        elif behaviour == "responds":
            response = ssl.MemoryBIO()
            for side in (client, SERVER.wrap_bio(outgoing, response, server_side=True)):
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
            sock.sendall(response.read())
        return client

    with ExitStack() as stack, listening_socket() as listener, pytest.MonkeyPatch.context() as patch:
        listener.settimeout(WAIT_TIMEOUT_S)
        patch.setattr(context, "wrap_bio", wrap_bio)
        yield listener.getsockname()[1], started


async def cancel_at_every_turn(connect: Connect, context: ssl.SSLContext, behaviour: str) -> None:
    """Cancel `connect` after 0, 1, 2... iterations of the loop, until well into the handshake."""
    loop = asyncio.get_running_loop()
    logged: list[str] = []
    loop.set_exception_handler(lambda _, about: logged.append(about["message"]))
    before, late = open_sockets(), 0
    for turns in itertools.count():
        with instant_server(context, behaviour) as (port, started):
            task = loop.create_task(connect(port))
            for _ in range(turns):
                await asyncio.sleep(0)
            late += bool(started)
            task.cancel()
            with suppress(asyncio.CancelledError, OSError, aiohttp.ClientError, PeerUnreachable):
                await task
            del task
        if late == TURNS_AFTER:
            break
    gc.collect()  # An exception that was never retrieved is logged when its future is freed.
    await until(lambda: open_sockets() <= before)
    assert not logged


@BEHAVIOURS
async def test_cancelled_peer_connection_is_cleaned_up(behaviour: str) -> None:
    [a] = make_instances(1, with_secret)

    async def connect(port: int) -> None:
        await a.peers._dial("b", [("127.0.0.1", port)], ConnectionPurpose.CALLS)

    async with instances(a):
        await cancel_at_every_turn(connect, a.security.contexts.client, behaviour)
        await until(lambda: not a.peers._connections)


@BEHAVIOURS
async def test_cancelled_aiohttp_request_is_cleaned_up(behaviour: str) -> None:
    """Health checks, etcd, Kubernetes discovery and plugins connect in this way."""
    context = unverified_context()

    async def connect(port: int) -> None:
        async with aiohttp.ClientSession() as session:
            await session.get(f"https://127.0.0.1:{port}/", ssl=context)

    await cancel_at_every_turn(connect, context, behaviour)


@BEHAVIOURS
async def test_cancelled_stream_is_cleaned_up(behaviour: str) -> None:
    """Redis and HTTP/2 health checks connect in this way."""
    context = unverified_context()

    async def connect(port: int) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.transport.abort()

    await cancel_at_every_turn(connect, context, behaviour)


async def test_the_certificate_is_verified_against_the_host_name() -> None:
    context, loop = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), asyncio.get_running_loop()
    CA.configure_trust(context)
    with instant_server(context, "responds") as (port, _):
        transport, _ = await loop.create_connection(asyncio.Protocol, "localhost", port, ssl=context)
        transport.abort()
    mismatch = pytest.raises(ssl.SSLCertVerificationError, match="mismatch")
    with instant_server(context, "responds") as (port, _), mismatch:
        await loop.create_connection(asyncio.Protocol, "127.0.0.1", port, ssl=context)


async def test_a_refused_connection_keeps_its_reason() -> None:
    with closing(socket.socket()) as sock:
        sock.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError, match="Connection refused"):
            await asyncio.open_connection(*sock.getsockname(), ssl=unverified_context())


@pytest.mark.parametrize("is_listening", [True, False])
async def test_connecting_to_an_ip_address_needs_no_resolver(
    is_listening: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Plugins, aiohttp and the connections to containers all use `sock_connect`."""
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "getaddrinfo", lambda *_, **__: pytest.fail("the address was looked up"))
    with socket.socket() as server, socket.socket() as sock:
        server.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        if is_listening:
            server.listen()
            await loop.sock_connect(sock, server.getsockname())
            assert sock.getpeername() == server.getsockname()
        else:
            with pytest.raises(ConnectionRefusedError, match="Connection refused"):
                await loop.sock_connect(sock, server.getsockname())
