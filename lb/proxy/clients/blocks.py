"""Which clients are kept out now, on all listeners: `lb client block`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from lb.http1.networks import Networks
from lb.http1.replies import Reply

if TYPE_CHECKING:
    from lb.proxy.running import RunningExchange

BLOCKED: Final = "denied"  # How the access log has it.
SAID: Final = "this client address is temporarily blocked"


class Client(Protocol):
    """A client's connection, in HTTP/1 or HTTP/2."""

    @property
    def peer(self) -> str:
        """Whose it is."""

    @property
    def exchanges(self) -> Sequence[RunningExchange]:
        """What runs there."""

    def kill(self, end: str) -> None:
        """Close it now."""


def is_blocked(client: Client, blocked: Networks, trust: Networks | None) -> bool:
    """Whether a connection is a blocked client's; one of a trusted proxy carries many clients."""
    address = client.peer
    return address in blocked and not (trust and address in trust)


def cut_blocked(client: Client, blocked: Networks, trust: Networks | None) -> None:
    """End what runs for who has been blocked just now, or a flood would go on for hours."""
    if is_blocked(client, blocked, trust):
        client.kill(BLOCKED)
        return
    for exchange in client.exchanges:
        if exchange.client_info.address in blocked:
            exchange.end_early(Reply(403, BLOCKED, SAID))


class Blocks:
    """Until when each is; times are seconds since 1970, as the one who was asked had them."""

    __slots__ = ("_next_end", "_until", "clients")

    def __init__(self) -> None:
        self.clients: Networks | None = None  # None: nobody is, and requests need no look.
        self._until: Mapping[str, float] = {}
        self._next_end = inf

    def adopt(self, until: Mapping[str, float], now: float) -> None:
        """Keep out these, and nobody else."""
        self._until = {client: end for client, end in until.items() if end > now}
        self._next_end = min(self._until.values(), default=inf)
        self.clients = Networks(self._until) if self._until else None

    def on_tick(self, now: float) -> None:
        """Let in whose time is over."""
        if now >= self._next_end:
            self.adopt(self._until, now)
