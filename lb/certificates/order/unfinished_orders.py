"""
Remembers the orders that the CA is still working on, so that a later attempt collects their certificates.

A CA that needs longer than one attempt would otherwise never deliver. This module does no I/O.
"""

from typing import Final, NamedTuple

from lb.certificates.order import order_messages as msg

UNFINISHED_S_MAX: Final = 86_400.0
UNFINISHED_MAX: Final = 2_000  # Beyond that, the oldest order is forgotten.


class _Remembered(NamedTuple):
    order: msg.Unfinished
    placed_with: tuple[str, str | None, str]
    at: float


class UnfinishedOrders:
    """The unfinished order of each hostname. `now` is monotonic time, in seconds."""

    def __init__(self) -> None:
        self._entries: dict[str, _Remembered] = {}  # The oldest first.

    def add(self, request: msg.OrderRequest, order: msg.Unfinished, now: float) -> None:
        """Remember the order that `request` has placed."""
        self.forget(request.name)
        self._entries[request.name] = _Remembered(order, _settings(request), now)
        if len(self._entries) > UNFINISHED_MAX:
            self.forget(next(iter(self._entries)))

    def find(self, request: msg.OrderRequest, now: float) -> msg.Unfinished | None:
        """Return the order that `request` can continue: a recent one of the same CA, profile and account."""
        entry = self._entries.get(request.name)
        if entry and entry.placed_with == _settings(request) and now - entry.at < UNFINISHED_S_MAX:
            return entry.order
        return None

    def forget(self, name: str) -> None:
        """Forget a hostname's order, if it has one."""
        self._entries.pop(name, None)


def _settings(request: msg.OrderRequest) -> tuple[str, str | None, str]:
    return request.directory, request.profile, request.account_key
