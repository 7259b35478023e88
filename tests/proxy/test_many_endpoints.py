"""The cost of a config update in a worker when an upstream has many endpoints."""

import asyncio
import mmap
import random
from contextlib import closing

import trustme

from lb.model import Endpoint, Upstream, UpstreamTls
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.worker_state import WorkerState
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
        upstream = LiveUpstream("app", WorkerState(loop, meters, random.Random(7), 0))
        upstream.install(Upstream("app"), endpoints(0), {}, {})
        first = upstream.endpoints_named(upstream.backend_keys)
        upstream.install(Upstream("app"), endpoints(1), {}, {})
        Name.compared = 0
        upstream.install(Upstream("app"), endpoints(2), {}, {})
        assert Name.compared < 10 * MANY
        upstream.install(Upstream("app"), endpoints(0), {}, {})
        assert {*upstream.endpoints_named(upstream.backend_keys)} == {*first}, "who left and is back is known"
        meters.close()


async def test_upstreams_share_a_tls_context_until_their_ca_changes() -> None:
    """Each upstream used to load the CAs again, and a hundred of them kept a worker from starting."""
    loop = asyncio.get_running_loop()
    pem_data = {digest: trustme.CA().cert_pem.bytes() for digest in ("old", "new")}
    backends = [Endpoint("a", "https://10.0.0.1:443")]

    def install(upstream: LiveUpstream, ca: str) -> object:
        tls = UpstreamTls(server_name=f"{upstream.name}.example", ca=ca)
        upstream.install(Upstream(upstream.name, tls=tls), backends, {}, pem_data)
        [endpoint] = upstream.endpoints_named(upstream.backend_keys)
        return endpoint.pool._context

    with mmap.mmap(-1, 4 << 20) as memory, closing(MetricsWriter(memory)) as meters:
        first, second = (LiveUpstream(name, WorkerState(loop, meters, random.Random(7), 0)) for name in "ab")
        old = install(first, "old")
        assert install(second, "old") is old
        new = install(first, "new")
        assert new is not old
        assert install(second, "new") is new
