"""The faults of the outage benchmark. The repair of the pool cancels a fault that is still running."""

import asyncio
import itertools
from collections.abc import Callable, Coroutine

from balancing.outage_rows.backends import SLOW_PATH, Backend, Responses
from balancing.outage_rows.clients import PATIENCE_S
from balancing.outage_rows.sites import Site

type Fault = Callable[[Site], Coroutine[None, None, None]]

UNAVAILABLE = Responses(status=503)
UNHEALTHY = Responses(status=503, check_status=503)
REPORT_PATIENCE_S = 30.0


def each_backend(action: Callable[[Backend], None], *, first: int | None = None) -> Fault:
    """Apply `action` to all backends of the pool, or only to the `first` few."""

    async def fault(site: Site) -> None:
        for backend in site.pool[:first]:
            action(backend)

    return fault


def answering(responses: Responses, *, first: int | None = None) -> Fault:
    """Change the responses of all backends of the pool, or only of the `first` few."""

    def change(backend: Backend) -> None:
        backend.responses = responses

    return each_backend(change, first=first)


def limited(slots: int, page_s: float) -> Fault:
    """Make pages slow, and let each backend of the pool answer 503 while its slots are taken."""

    def limit(backend: Backend) -> None:
        backend.slots, backend.page_s = slots, page_s

    return each_backend(limit)


def with_standby_503(pool_fault: Fault) -> Fault:
    """Add a standby that passes its health check, but answers 503 to everything else."""

    async def fault(site: Site) -> None:
        site.standby.responses = UNAVAILABLE
        await pool_fault(site)

    return fault


async def flap(site: Site) -> None:
    """Let the pool fail for 4 s and work for 3 s, in turn."""
    for responses, seconds in itertools.cycle([(UNHEALTHY, 4), (Responses(), 3)]):
        await answering(responses)(site)
        await asyncio.sleep(seconds)


async def return_in_turn(site: Site) -> None:
    """Let the pool fail. After 9 s, its backends recover at intervals of 4 s."""
    await answering(UNHEALTHY)(site)
    await asyncio.sleep(5)
    for backend in site.pool:
        await asyncio.sleep(4)
        await backend.start()


async def overload_survivor(site: Site) -> None:
    """Kill all backends but the last, which is too small for the traffic."""
    *killed, survivor = site.pool
    for backend in killed:
        backend.kill()
    survivor.slots, survivor.page_s = 1, 0.2


def extra_client(*paths: str, every_s: float, patience_s: float, is_innocent: bool) -> Fault:
    """Add a client that asks for `paths` in turn. Its requests are scored only if it is innocent."""

    async def fault(site: Site) -> None:
        for path in itertools.cycle(paths):
            site.clients.send("GET", path, patience_s, is_innocent=is_innocent)
            await asyncio.sleep(every_s * site.clients.rng.uniform(0.8, 1.2))

    return fault


def broken_paths(status: int, *paths: str, every_s: float) -> Fault:
    """Let the pool answer `status` for some paths, and add a client that asks only for those."""

    async def fault(site: Site) -> None:
        await answering(Responses(path_statuses=dict.fromkeys(paths, status)))(site)
        await extra_client(*paths, every_s=every_s, patience_s=PATIENCE_S, is_innocent=False)(site)

    return fault


def hanging_client() -> Fault:
    """Add a client that always gives up before its page is ready."""
    return extra_client(f"{SLOW_PATH}12", every_s=0.3, patience_s=4, is_innocent=False)


def reports(*seconds: int, every_s: float) -> Fault:
    """Add an innocent client that waits for pages that take this long."""
    paths = (f"{SLOW_PATH}{each}" for each in seconds)
    return extra_client(*paths, every_s=every_s, patience_s=REPORT_PATIENCE_S, is_innocent=True)


def one_worker(report_s: int) -> Fault:
    """Let the first backend work on one page at a time, and occupy it with reports for half of the time."""

    async def fault(site: Site) -> None:
        site.pool[0].worker = asyncio.Lock()
        await reports(report_s, every_s=2 * report_s + 1)(site)

    return fault
