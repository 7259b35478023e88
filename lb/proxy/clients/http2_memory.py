"""The account of one HTTP/2 client in its worker's memory budget."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lb.http2.budget import Account
from lb.proxy.route_context import WRITE_HIGH

if TYPE_CHECKING:
    from lb.proxy.clients.http2 import Http2Connection


class ClientAccount(Account):
    """Connects one client's connection to the worker's memory budget."""

    __slots__ = ("connection",)

    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.connection: Http2Connection | None = None  # while it is open

    def measure(self) -> int:
        return 0 if self.connection is None else self.connection.recount()

    def transferred(self) -> int:
        return 0 if self.connection is None else self.connection.transferred()

    def invited(self) -> int:
        connection = self.connection
        if connection is None:
            return 0
        return min(connection.body_bytes, connection.engine.size + WRITE_HIGH)

    def shed(self, size: int) -> None:
        if self.connection is not None:
            self.connection.shed(size)
