"""
Where other instances are: their addresses, looked up beside everything else.

With one of two name servers down each lookup takes five seconds or more, and a dial has two. So a
lookup goes on when whoever asked has given up, and its answer serves those who ask soon after.
"""

from __future__ import annotations

import asyncio
import math
import socket
from dataclasses import dataclass
from typing import Any, Final

from lb.config.addresses import BadAddressError, backend_address
from lb.control.peers.connection import PeerUnreachable

LOOKUP_SECONDS_MAX: Final = 12.0  # The system goes on to the next name server after five.
FRESH_SECONDS: Final = 3.0  # Whoever dials again does so within a second or two.

Found = list[tuple[Any, ...]]


@dataclass(slots=True)
class _Lookup:
    task: asyncio.Task[Found]
    until: float = math.inf  # From then on it is out of date.


class Places:
    """Lookups of one instance: of its members' names, so there are only a few."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lookups: dict[tuple[str, int], _Lookup] = {}

    async def of(self, address: str) -> list[tuple[str, int]]:
        """Return hosts and ports, the first to try in front. PeerUnreachable: there are none."""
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
            passes = error.errno == socket.EAI_AGAIN  # Else there is no such name.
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
        """Give up those that are under way."""
        tasks = [each.task for each in self._lookups.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
