"""
The connections for calls to an address, which later calls to that address reuse.

A handshake costs both sides much more CPU time than a call. It therefore continues after its caller
has given up. Otherwise, instances that are short of CPU time would keep discarding handshakes that
are nearly complete, and their retries would cause the overload that makes them fail.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Sequence
from contextlib import asynccontextmanager
from math import inf
from typing import Any, Final

from lb.cluster.transport.connection import PeerConnection, PeerUnreachable
from lb.support.fast_dataclass import dataclass
from lb.support.tasks import cancel_and_wait

# After this time, a connection is closed as soon as no call uses it. A new handshake then checks the
# credentials again, and a peer does not keep connections that are no longer needed.
CONNECTION_AGE_S_MAX: Final = 20.0

Resolved = Sequence[tuple[str, int]]  # The (host, port) pairs of an address.


@dataclass(slots=True)
class _SharedConnection:
    dial: asyncio.Task[PeerConnection]
    users: int = 0
    expires_at: float = inf  # The age counts from the end of the handshake, which can be slow.

    @property
    def connection(self) -> PeerConnection | None:
        """The connection, or None if the attempt is in progress or has failed."""
        dial = self.dial
        return dial.result() if dial.done() and not dial.cancelled() and not dial.exception() else None

    @property
    def has_ended(self) -> bool:
        connection = self.connection
        return self.dial.done() and (connection is None or connection.is_closed())


class CallConnections:
    """
    One connection for each address.

    Args:
        dial: Opens a connection. It must have its own timeout.
        credentials: Returns what this instance presents and trusts in a handshake. A connection is
            reused only while that stays the same.
    """

    def __init__(
        self,
        dial: Callable[[str, Resolved], Coroutine[Any, Any, PeerConnection]],
        credentials: Callable[[], Hashable],
    ) -> None:
        self._dial = dial
        self._credentials = credentials
        self._shared: dict[Hashable, _SharedConnection] = {}
        self._is_closed = False

    def has_connection(self, address: str, resolved: Resolved) -> bool:
        """Return whether a call to this address would use a connection that is already open."""
        shared = self._shared.get(self._key(address, resolved))
        return shared is not None and shared.dial.done() and not shared.has_ended

    @asynccontextmanager
    async def use(self, address: str, resolved: Resolved) -> AsyncIterator[PeerConnection]:
        """Yield the connection to `address`, after opening it if needed. Raises the errors of `dial`."""
        key = self._key(address, resolved)
        shared = self._shared.get(key)
        if not self._is_closed and (shared is None or shared.has_ended):
            dial = asyncio.get_running_loop().create_task(self._dial(address, resolved))
            shared = self._shared[key] = _SharedConnection(dial)
        closed = PeerUnreachable(f"the cluster connection to {address} is closed")
        if shared is None:
            raise closed
        shared.users += 1
        try:
            await asyncio.wait({shared.dial})  # Unlike `await shared.dial`, this never cancels it.
            if shared.dial.cancelled():
                raise closed
            yield shared.dial.result()
        finally:
            shared.users -= 1

    def _key(self, address: str, resolved: Resolved) -> Hashable:
        return address, frozenset(resolved), self._credentials()  # A call follows a change in DNS too.

    def close_old(self, now: float) -> None:
        """Close the unused connections that are too old, and forget those that have ended."""
        for key, shared in list(self._shared.items()):
            if (connection := shared.connection) is not None:
                shared.expires_at = min(shared.expires_at, now + CONNECTION_AGE_S_MAX)
                if now >= shared.expires_at and not shared.users:
                    connection.close()
            if shared.has_ended:
                del self._shared[key]

    async def close(self) -> None:
        """Cancel the attempts in progress, and make no more. The caller closes the open connections."""
        self._is_closed = True
        await cancel_and_wait(each.dial for each in self._shared.values() if not each.has_ended)
        self._shared.clear()
