"""
Enforcement of client blocks (`lb client block`), which apply to all listeners.

A blocked client's request gets a 403 on a connection that stays open, because closing the connection
would cost a new handshake for each request.
"""

from collections.abc import Mapping
from math import inf
from typing import Final

from lb.http.reply import Reply
from lb.net.cidr import ClientNetworks

BLOCKED: Final = "denied"  # the outcome in the access log
BLOCKED_REPLY: Final = Reply(403, BLOCKED, "this client address is temporarily blocked")


class Blocklist:
    """
    The active blocks and their expiry times.

    Times are Unix time in seconds. An expiry time comes from the clock of the instance that
    accepted the block.
    """

    __slots__ = ("_next_expiry", "clients", "expiries")

    def __init__(self) -> None:
        # None if there are no blocks, so requests skip the check
        self.clients: ClientNetworks | None = None
        self.expiries: Mapping[str, float] = {}
        self._next_expiry = inf

    def replace(self, until: Mapping[str, float], now: float) -> None:
        """Replace all blocks with `until`, which maps an address or network to its expiry time."""
        self.expiries = {client: end for client, end in until.items() if end > now}
        self._next_expiry = min(self.expiries.values(), default=inf)
        self.clients = ClientNetworks(self.expiries) if self.expiries else None

    def on_tick(self, now: float) -> None:
        """Remove expired blocks."""
        if now >= self._next_expiry:
            self.replace(self.expiries, now)
