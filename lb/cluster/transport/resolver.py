"""
Background DNS resolution of peer addresses, with a short cache.

If one of two name servers is down, a lookup takes five seconds or more, but a connection attempt
has only two. A lookup therefore continues after its caller gives up, and the result serves callers
that retry soon afterwards.
"""

from __future__ import annotations

import asyncio
import math
import socket
from dataclasses import dataclass
from typing import Any, Final

from lb.cluster.transport.connection import PeerUnreachable
from lb.config.addresses import BadAddressError, backend_address

LOOKUP_SECONDS_MAX: Final = 12.0  # The system resolver tries the next name server after 5 s.
FRESH_SECONDS: Final = 3.0  # Cache lifetime. Callers reconnect within a second or two.

Found = list[tuple[Any, ...]]


@dataclass(slots=True)
class _Lookup:
    task: asyncio.Task[Found]
    until: float = math.inf  # Loop time at which the result expires.


class Places:
    """The cache of lookups. It stays small because it holds only the peers' names."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lookups: dict[tuple[str, int], _Lookup] = {}

    async def of(self, address: str) -> list[tuple[str, int]]:
        """Return (host, port) pairs in order of preference, or raise PeerUnreachable."""
        try:
            place = backend_address(address)
        except BadAddressError as error:
            raise PeerUnreachable(str(error)) from None
        try:
            async with asyncio.timeout(LOOKUP_SECONDS_MAX):
                infos = await asyncio.shield(self._lookup(place.host, place.port))
        except TimeoutError:
            why = f"no DNS server responded for {place.host}"
            raise PeerUnreachable(why, nameless=True) from None
        except OSError as error:
            passes = error.errno == socket.EAI_AGAIN  # Otherwise, the name does not exist.
            why = f"{place.host}: {error.strerror or error}"
            raise PeerUnreachable(why, nameless=passes) from None
        return [(host, place.port) for host in dict.fromkeys(str(info[4][0]) for info in infos)]

    def _lookup(self, host: str, port: int) -> asyncio.Task[Found]:
        now = self._loop.time()
        self._lookups = {key: each for key, each in self._lookups.items() if each.until > now}
        found = self._lookups.get((host, port))
        if found is None:
            asking = self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            found = self._lookups[host, port] = _Lookup(self._loop.create_task(asking))
            found.task.add_done_callback(lambda _: self._keep(found))
        return found.task

    def _keep(self, lookup: _Lookup) -> None:
        lookup.until = self._loop.time() + FRESH_SECONDS

    async def close(self) -> None:
        """Cancel all lookups in progress."""
        tasks = [each.task for each in self._lookups.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
