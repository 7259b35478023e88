"""A plugin does not connect to the previous address of a container, which another one may have received."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

from harness.waiting import async_until
from lb.plugin.web import Web
from lb.testing import call_async, make
from plugins.test_auth_connections import ALLOW, SILENCE, scripted
from plugins.test_forward_auth import PLUGIN

NAME = "auth.shop_default"  # Docker also resolves a name that ends in its network.
OLD, NEW = "127.0.0.2", "127.0.0.3"


class Containers:
    """A service at `addresses` that refuses everybody. At any other address, an application returns 200."""

    def __init__(self) -> None:
        self.url = ""
        self.addresses = [OLD]
        self.reached: list[str] = []

    async def look_up(self, host: str, port: int, **_: object) -> list[Any]:
        addresses = self.addresses if host == NAME else [host]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in addresses]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            self.reached.append(writer.get_extra_info("sockname")[0])
            status = 401 if self.reached[-1] in self.addresses else 200
            writer.write(b"HTTP/1.1 %d \r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)

    async def statuses_around_a_move(self, ask: Callable[[], Awaitable[int]]) -> list[int]:
        before = await ask()
        self.addresses = [NEW]
        return [before, await ask()]


@asynccontextmanager
async def running() -> AsyncIterator[Containers]:
    containers = Containers()
    async with await asyncio.start_server(containers.serve, OLD, 0) as first:
        port = first.sockets[0].getsockname()[1]
        containers.url = f"http://{NAME}:{port}/"
        async with await asyncio.start_server(containers.serve, NEW, port):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(asyncio.get_running_loop(), "getaddrinfo", containers.look_up)
                yield containers


async def test_forward_auth_follows_its_containers() -> None:
    async with running() as containers:
        plugin = make(PLUGIN, {"url": containers.url, "timeout": "25s"})

        async def ask() -> int:
            return (await call_async(plugin)).received.status

        try:
            assert await containers.statuses_around_a_move(ask) == [401, 401]

            containers.addresses = [OLD, NEW]
            assert [await ask(), await ask()] == [401, 401]
            assert set(containers.reached[-2:]) == {OLD, NEW}, "the replicas take turns"
        finally:
            plugin.stop()


async def test_forward_auth_waits_for_an_open_connection_without_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    failures = []

    async def fail(host: str, *_: object, **__: object) -> None:
        failures.append(host)
        raise socket.gaierror(socket.EAI_AGAIN, "no response")

    async with scripted(SILENCE, ALLOW) as service:
        first = asyncio.create_task(service.status())
        await async_until(lambda: service.responses == [ALLOW])
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fail)
        second = asyncio.create_task(service.status("GET /other"))
        await async_until(lambda: bool(failures))
        service.connections[0].write(ALLOW)

        assert [await first, await second] == [200, 200]
        service.connections[0].close()
        assert await service.status() == 503


@pytest.mark.parametrize(("code", "status"), [(socket.EAI_AGAIN, 200), (socket.EAI_NONAME, 503)])
async def test_forward_auth_repeats_a_failed_lookup(
    code: int, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_once(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise socket.gaierror(code, "no address")

    async with scripted(ALLOW) as service:
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fail_once)
        assert await service.status() == status


async def test_the_client_of_other_plugins_follows_its_container() -> None:
    async with running() as containers:
        with closing(Web(1, 30.0)) as web:

            async def ask() -> int:
                async with (await web.session()).get(containers.url) as response:
                    return response.status

            assert await containers.statuses_around_a_move(ask) == [401, 401]
