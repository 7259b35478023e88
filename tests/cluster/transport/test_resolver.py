"""Members addressed by host name, with slow DNS or several addresses per name."""

import asyncio
import socket
from collections.abc import Sequence
from typing import Any, cast

import pytest

from cluster.transport.harness import (
    WAIT_TIMEOUT_S,
    Instance,
    instances,
    listening_socket,
    make_instances,
    until,
    with_secret,
)
from lb.cluster.embedded.pending_requests import resolve_if_pending
from lb.cluster.transport import peers
from lb.cluster.transport.connection import PeerUnreachable
from lb.cluster.transport.resolver import PeerResolver


class SlowResolverLoop:
    """An event loop with slow name resolution."""

    def __init__(self, seconds: float, hosts: Sequence[str] = ("127.0.0.1",)) -> None:
        self.asked = 0
        self._loop = asyncio.get_running_loop()
        self._seconds = seconds
        self._hosts = hosts

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def getaddrinfo(self, host: str, port: int, **_: object) -> list[Any]:
        self.asked += 1
        resolved = self._loop.create_future()
        self._loop.call_later(self._seconds, resolve_if_pending, resolved, None)
        await resolved
        return [(0, 0, 0, "", (each, port)) for each in self._hosts]

    def serve(self, instance: Instance) -> None:
        instance.peers._resolver._loop = cast(asyncio.AbstractEventLoop, self)


def named(instance: Instance) -> str:
    return f"lb-b.example:{instance.address.rpartition(':')[2]}"


async def test_members_connect_though_lookups_outlast_the_dial_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As when the first of two name servers is down."""
    monkeypatch.setattr(peers, "CONNECT_TIMEOUT_S", 1.0)
    a, b = make_instances(2, with_secret)
    async with instances(a, b):
        names = SlowResolverLoop(1.5)
        names.serve(a)
        a.connect_to(b, by={"b": named(b)})
        # Slow name resolution must not make a member count as lost.
        assert (await a.call(named(b), "identity", {}, 1.2))["name"] == "b"
        await until(lambda: a.reaches(b))
        assert names.asked == 1, "concurrent callers share one lookup"


async def test_unresponsive_address_leaves_time_for_the_next() -> None:
    """As when a name also has an IPv6 address that a firewall drops."""
    a, b = make_instances(2, with_secret)
    async with instances(a, b):
        port = int(b.address.rpartition(":")[2])
        with listening_socket("127.0.0.2", port):
            SlowResolverLoop(0.0, ("127.0.0.2", "127.0.0.1")).serve(a)
            a.connect_to(b, by={"b": named(b)})
            await until(lambda: a.reaches(b))


@pytest.mark.parametrize(("code", "nameless"), [("EAI_AGAIN", True), ("EAI_NONAME", False)])
async def test_member_with_a_failing_lookup_is_not_reported_as_gone(
    monkeypatch: pytest.MonkeyPatch, code: str, nameless: bool
) -> None:
    places, names = PeerResolver(), SlowResolverLoop(0.0)

    async def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(getattr(socket, code), "it failed")

    monkeypatch.setattr(names, "getaddrinfo", fail)
    places._loop = cast(asyncio.AbstractEventLoop, names)
    with pytest.raises(PeerUnreachable, match="it failed") as why:
        await places.resolve("lb-b.example:1")
    assert why.value.dns_failed is nameless
    await places.close()


async def test_lookup_outlives_its_caller_and_expires_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    places, names = PeerResolver(), SlowResolverLoop(0.1)
    places._loop = cast(asyncio.AbstractEventLoop, names)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await places.resolve("lb-b.example:1")
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert await places.resolve("lb-b.example:1") == [("127.0.0.1", 1)]
        assert names.asked == 1
        monkeypatch.setattr("lb.cluster.transport.resolver.CACHE_TTL_S", 0.0)
        await places.resolve("lb-c.example:1")
        await places.resolve("lb-c.example:1")
    assert names.asked == 3
    await places.close()
