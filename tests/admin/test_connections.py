"""The admin listener during shutdown and at its connection limit."""

import asyncio
import contextlib
import inspect
import logging
import re
import socket
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, cast

import pytest
from aiohttp import StreamReader, web
from aiohttp.base_protocol import BaseProtocol
from aiohttp.test_utils import make_mocked_request

from admin.conftest import TOKENS, admin_with_tokens, bearer
from harness.admin_api import WAIT_TIMEOUT_S
from harness.waiting import async_until
from lb.admin.framework import connections, middleware
from lb.admin.framework.connections import KEPT_BODY_BYTES_MAX, AdminConnection, AdminListener
from lb.errors import OperatorError

pytestmark = pytest.mark.core


@pytest.mark.parametrize("turns", range(6))
async def test_connection_during_shutdown_is_served_or_closed(
    turns: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Right after an upgrade, clients poll for the new process."""

    async def handle(request: web.BaseRequest) -> web.Response:
        return web.Response(text="ok")

    caplog.set_level(logging.INFO)
    loop = asyncio.get_running_loop()
    server = web.Server(cast("Any", handle))
    listener = AdminListener(server)
    listening = socket.create_server(("127.0.0.1", 0))
    await listener.open(listening)
    with socket.create_connection(listening.getsockname()) as client:
        client.setblocking(False)
        client.send(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        listener._accept()
        for _ in range(turns):
            await asyncio.sleep(0)
        listener.close()
        server.pre_shutdown()
        await server.shutdown(1.0)
        try:
            response = await asyncio.wait_for(loop.sock_recv(client, 1000), 30)
        except ConnectionResetError:
            response = b""
    assert not response or response.startswith(b"HTTP/1.1 200 ")
    assert not caplog.records


@pytest.mark.parametrize(("size", "stays_open"), [(100, True), (KEPT_BODY_BYTES_MAX + 1, False)])
async def test_an_idle_connection_keeps_no_large_body(size: int, stays_open: bool) -> None:
    """A token could otherwise leave two megabytes behind on each of a thousand connections."""
    response = web.Response(body=bytes(100_000))

    async def handle(request: web.BaseRequest) -> web.Response:
        await request.read()
        return response

    server = web.Server(cast("Any", handle))
    listener, listening = AdminListener(server), socket.create_server(("127.0.0.1", 0))
    await listener.open(listening)
    reader, writer = await asyncio.open_connection(*listening.getsockname())
    writer.write(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (size, bytes(size)))
    head = await reader.readuntil(b"\r\n\r\n")
    await reader.readexactly(100_000)
    writer.close()
    listener.close()
    server.pre_shutdown()
    await server.shutdown(WAIT_TIMEOUT_S)

    assert (b"Connection: close" not in head) == stays_open
    assert response.body is None


def test_idle_connections_are_evicted_and_authenticated_ones_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 8)
    with contextlib.ExitStack() as stack:
        admin_api = stack.enter_context(admin_with_tokens(tmp_path))

        def dial(source: str) -> socket.socket:
            place = "127.0.0.1", admin_api.port
            return stack.enter_context(socket.create_connection(place, WAIT_TIMEOUT_S, (source, 0)))

        def ask(client: socket.socket) -> bytes:
            token = TOKENS["read"].encode()
            client.sendall(
                b"GET /livez HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %b\r\n\r\n" % token
            )
            return client.recv(12)

        agent = dial("127.0.0.1")
        assert ask(agent) == b"HTTP/1.1 200"
        flood = [dial(f"127.0.{number % 3 + 1}.9") for number in range(30)]
        assert flood[0].recv(1) == b""
        newcomer = dial("127.0.0.2")
        assert ask(newcomer) == b"HTTP/1.1 200"
        agent.setblocking(True)
        agent.settimeout(WAIT_TIMEOUT_S)
        rest = agent.recv(65536)
        assert b"\r\n\r\n" in rest
        assert ask(agent) == b"HTTP/1.1 200"


def test_idle_connections_of_a_token_do_not_keep_a_new_network_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 8)
    with admin_with_tokens(tmp_path) as admin_api, contextlib.ExitStack() as stack:
        for source, role in [("127.0.0.1", "register")] * 8 + [("127.0.0.2", "admin")]:
            client = HTTPConnection("127.0.0.1", admin_api.port, WAIT_TIMEOUT_S, (source, 0))
            stack.callback(client.close)
            client.request("GET", "/v1/session", headers=bearer(role))
            assert role.encode() in client.getresponse().read()


def test_many_networks_do_not_evict_the_parallel_connections_of_a_new_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 16)
    with admin_with_tokens(tmp_path) as admin_api, contextlib.ExitStack() as stack:
        sources = [f"127.0.1.{number + 1}" for number in range(16)] + ["127.0.0.2"] * 6
        clients = [HTTPConnection("127.0.0.1", admin_api.port, WAIT_TIMEOUT_S, (each, 0)) for each in sources]
        for client in clients:
            stack.callback(client.close)
            client.connect()

        for client in reversed(clients[-6:]):
            client.request("GET", "/v1/session", headers=bearer("admin"))
            assert b"admin" in client.getresponse().read()


GET = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"
PADDING = b"X-Padding: %b\r\n" % (b"x" * 10_000)


@pytest.mark.parametrize("sent", [GET + PADDING * 4, (GET + PADDING + b"\r\n") * 4], ids=["head", "pipeline"])
async def test_unanswered_input_is_limited(sent: bytes) -> None:
    """Anyone who can connect could otherwise occupy 60 megabytes with each connection."""
    finished = asyncio.Event()

    async def handle(request: web.BaseRequest) -> web.Response:
        await finished.wait()
        return web.Response()

    server = web.Server(cast("Any", handle))
    listener, listening = AdminListener(server), socket.create_server(("127.0.0.1", 0))
    await listener.open(listening)
    reader, writer = await asyncio.open_connection(*listening.getsockname())
    writer.write(sent)
    response = await asyncio.wait_for(reader.read(), WAIT_TIMEOUT_S)
    finished.set()
    writer.close()
    listener.close()
    await server.shutdown(WAIT_TIMEOUT_S)

    assert response == connections.HEADERS_TOO_LARGE or (not response and sent.endswith(b"\r\n\r\n"))


@pytest.mark.parametrize("body_first", [False, True])
async def test_an_unread_response_does_not_keep_an_unwanted_body_in_memory(
    monkeypatch: pytest.MonkeyPatch, body_first: bool
) -> None:
    monkeypatch.setattr(connections, "SEND_TIMEOUT_S", 600.0)
    requests: list[web.BaseRequest] = []
    body = b"x" * 100_000

    async def handle(request: web.BaseRequest) -> web.Response:
        requests.append(request)
        if body_first:
            await request.content.wait_eof()
        return web.Response(body=b"x" * 20_000_000)

    server = web.Server(cast("Any", handle))
    listener, listening = AdminListener(server), socket.create_server(("127.0.0.1", 0))
    await listener.open(listening)
    _, writer = await asyncio.open_connection(*listening.getsockname())
    writer.write(GET + b"Content-Length: %d\r\n\r\n" % len(body))
    await async_until(lambda: bool(requests) and (body_first or requests[0].protocol.writing_paused))
    writer.write(body)

    await async_until(lambda: requests[0].transport is None)
    await async_until(lambda: connections.connection_of(cast("Any", requests[0]))._body is None)
    writer.close()
    listener.close()
    await server.shutdown(WAIT_TIMEOUT_S)


def test_the_input_limit_spares_bodies_and_later_requests(tmp_path: Path) -> None:
    with admin_with_tokens(tmp_path) as admin_api:
        client = HTTPConnection("127.0.0.1", admin_api.port, WAIT_TIMEOUT_S)
        headers = {**bearer("write"), "X-Padding": "x" * 10_000, "Content-Type": "application/json"}
        for body in [b"{}"] * 4 + [iter([b"{}", *[b" " * 100] * 9_000])]:
            client.request("PUT", "/v1/upstreams/app/backends/10.0.0.9:80", body, headers)
            assert b'"revision"' in client.getresponse().read()
        client.close()


@pytest.mark.parametrize(("size", "is_large"), [(10, False), (middleware.LARGE_BODY_BYTES, True)])
async def test_only_a_large_body_makes_malloc_return_large_blocks(
    size: int, is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    thresholds: list[int] = []
    monkeypatch.setattr(middleware, "set_trim_threshold", thresholds.append)
    loop = asyncio.get_running_loop()
    payload = StreamReader(BaseProtocol(loop), 1 << 20, loop=loop)
    payload.feed_data(b'{"a": "%b"}' % (b"x" * size))
    payload.feed_eof()
    await middleware.read_json_body(make_mocked_request("PUT", "/", payload=payload))
    assert thresholds == [middleware.LARGE_BODY_BYTES] * is_large


async def test_an_incompatible_aiohttp_is_refused_before_any_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """aiohttp would no longer call the override, so responses would silently have no time limit."""
    monkeypatch.delattr(web.RequestHandler, "finish_response")
    listener = AdminListener(web.Server(cast("Any", None)))

    with socket.socket() as sock, pytest.raises(OperatorError, match=r"aiohttp .* lacks finish_response"):
        await listener.open(sock)


def test_every_private_attribute_of_aiohttp_is_checked() -> None:
    used = set(re.findall(r"self\.(_\w+)", inspect.getsource(AdminConnection))) - vars(AdminConnection).keys()

    assert used == {name for name in connections.AIOHTTP_INTERNALS if name.startswith("_")}
