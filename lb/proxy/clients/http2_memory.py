"""The account of one HTTP/2 client in its worker's memory budget."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lb.http2.budget import MemoryAccount
from lb.proxy.worker_state import WRITE_HIGH

if TYPE_CHECKING:
    from lb.proxy.clients.http2 import Http2Connection


class ClientAccount(MemoryAccount):
    """Connects one client's connection to the worker's memory budget."""

    __slots__ = ("connection",)

    def __init__(self, now: float) -> None:
        super().__init__(now)
        self.connection: Http2Connection | None = None  # while it is open

    def measure_memory(self) -> int:
        return 0 if self.connection is None else self.connection.recount_memory()

    def bytes_transferred(self) -> int:
        return 0 if self.connection is None else self.connection.transferred_bytes()

    def bytes_within_window(self) -> int:
        connection = self.connection
        if connection is None:
            return 0
        return min(connection.body_bytes, connection.engine.target_window + WRITE_HIGH)

    def shed_memory(self, size: int) -> None:
        if self.connection is not None:
            self.connection.shed_memory(size)
