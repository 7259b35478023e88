"""
Background DNS resolution of peer addresses, with a short cache.

If one of two name servers is down, a lookup takes five seconds or more, but a connection attempt
has only two. A lookup therefore continues after its caller gives up, and the result serves callers
that retry soon afterwards.
"""

import asyncio
import math
import socket
from typing import Any, Final

from lb.cluster.transport.connection import PeerUnreachable
from lb.config.values.addresses import BadAddressError, parse_backend_address
from lb.support.fast_dataclass import dataclass
from lb.support.tasks import cancel_and_wait

LOOKUP_TIMEOUT_S: Final = 12.0  # The system resolver tries the next name server after 5 s.
CACHE_TTL_S: Final = 3.0  # Cache lifetime. Callers reconnect within a second or two.

AddrInfos = list[tuple[Any, ...]]


@dataclass(slots=True)
class _Lookup:
    task: asyncio.Task[AddrInfos]
    expires_at: float = math.inf  # Loop time at which the result expires.


class PeerResolver:
    """The cache of lookups. It stays small because it holds only the peers' names."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lookups: dict[tuple[str, int], _Lookup] = {}

    async def resolve(self, address: str) -> list[tuple[str, int]]:
        """Return (host, port) pairs in order of preference, or raise PeerUnreachable."""
        try:
            parsed = parse_backend_address(address)
        except BadAddressError as error:
            raise PeerUnreachable(str(error)) from None
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                infos = await asyncio.shield(self._lookup(parsed.host, parsed.port))
        except TimeoutError:
            reason = f"no DNS server responded for {parsed.host}"
            raise PeerUnreachable(reason, dns_failed=True) from None
        except OSError as error:
            temporary = error.errno == socket.EAI_AGAIN  # Otherwise, the name does not exist.
            reason = f"{parsed.host}: {error.strerror or error}"
            raise PeerUnreachable(reason, dns_failed=temporary) from None
        return [(host, parsed.port) for host in dict.fromkeys(str(info[4][0]) for info in infos)]

    def _lookup(self, host: str, port: int) -> asyncio.Task[AddrInfos]:
        now = self._loop.time()
        self._lookups = {key: each for key, each in self._lookups.items() if each.expires_at > now}
        found = self._lookups.get((host, port))
        if found is None:
            query = self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            found = self._lookups[host, port] = _Lookup(self._loop.create_task(query))
            found.task.add_done_callback(lambda _: self._set_expiry(found))
        return found.task

    def _set_expiry(self, lookup: _Lookup) -> None:
        lookup.expires_at = self._loop.time() + CACHE_TTL_S

    async def close(self) -> None:
        """Cancel all lookups in progress."""
        await cancel_and_wait(each.task for each in self._lookups.values())
