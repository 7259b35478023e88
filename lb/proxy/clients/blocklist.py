"""
Enforcement of client blocks (`lb client block`), which apply to all listeners.

A blocked client's request gets a 403 on a connection that stays open, because closing the connection
would cost a new handshake for each request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from lb.http.reply import Reply
from lb.net.cidr import Networks

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import ClientExchange

BLOCKED: Final = "denied"  # the outcome in the access log
BLOCKED_MESSAGE: Final = "this client address is temporarily blocked"


class BlockableClient(Protocol):
    """An HTTP/1 or HTTP/2 client connection."""

    @property
    def peer(self) -> str:
        """The client's address."""

    @property
    def exchanges(self) -> Sequence[ClientExchange]:
        """The in-flight requests on this connection."""

    def kill(self, outcome: str) -> None:
        """Close the connection immediately, logging `outcome` as the outcome of its requests."""


def is_blocked(client: BlockableClient, blocked: Networks, trust: Networks | None) -> bool:
    """Whether the peer is blocked. Trusted proxies are exempt, because they carry many clients."""
    address = client.peer
    return address in blocked and not (trust and address in trust)


def abort_if_blocked(client: BlockableClient, blocked: Networks, trust: Networks | None) -> None:
    """Abort the in-flight requests of newly blocked clients, or a flood could last for hours."""
    if is_blocked(client, blocked, trust):
        client.kill(BLOCKED)
        return
    for exchange in client.exchanges:
        if exchange.client_info.address in blocked:
            exchange.end_early(Reply(403, BLOCKED, BLOCKED_MESSAGE))


class Blocklist:
    """
    The active blocks and their expiry times.

    Times are Unix time in seconds. An expiry time comes from the clock of the instance that
    accepted the block.
    """

    __slots__ = ("_expiries", "_next_expiry", "clients")

    def __init__(self) -> None:
        # None if there are no blocks, so requests skip the check
        self.clients: Networks | None = None
        self._expiries: Mapping[str, float] = {}
        self._next_expiry = inf

    def replace(self, until: Mapping[str, float], now: float) -> None:
        """Replace all blocks with `until`, which maps an address or network to its expiry time."""
        self._expiries = {client: end for client, end in until.items() if end > now}
        self._next_expiry = min(self._expiries.values(), default=inf)
        self.clients = Networks(self._expiries) if self._expiries else None

    def on_tick(self, now: float) -> None:
        """Remove expired blocks."""
        if now >= self._next_expiry:
            self.replace(self._expiries, now)
