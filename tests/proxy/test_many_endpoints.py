"""The cost of a config update in a worker when an upstream has many endpoints."""

from __future__ import annotations

import asyncio
import mmap
import random

from lb.model import Endpoint, Upstream
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.sockets.deadlines import DeadlineTimer
from lb.telemetry.metrics import MetricsWriter

MANY = 200


class Name(str):
    """A string that counts its comparisons."""

    __slots__ = ()
    __hash__ = str.__hash__
    compared = 0

    def __eq__(self, other: object) -> bool:
        Name.compared += 1
        return str.__eq__(self, other)


def endpoints(network: int) -> list[Endpoint]:
    names = [Name(f"10.0.{network}.{number}:80") for number in range(MANY)]
    return [Endpoint(name, str(name)) for name in names]


async def test_replacing_endpoints_is_not_quadratic() -> None:
    """Two changes of a thousand backends used to block a worker for a third of a second."""
    loop = asyncio.get_running_loop()
    with mmap.mmap(-1, 4 << 20) as memory:
        meters = MetricsWriter(memory)
        upstream = LiveUpstream("app", loop, DeadlineTimer(loop), meters, random.Random(7))
        upstream.install(Upstream("app"), endpoints(0), {}, {})
        first = upstream.endpoints_named(upstream.backend_keys)
        upstream.install(Upstream("app"), endpoints(1), {}, {})
        Name.compared = 0
        upstream.install(Upstream("app"), endpoints(2), {}, {})
        assert Name.compared < 10 * MANY
        upstream.install(Upstream("app"), endpoints(0), {}, {})
        assert {*upstream.endpoints_named(upstream.backend_keys)} == {*first}, "who left and is back is known"
        meters.close()
