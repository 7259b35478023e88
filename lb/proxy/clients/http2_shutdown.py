"""Starts the graceful shutdown of an HTTP/2 client connection that has reached its maximum age."""

from functools import partial
from typing import Protocol

from lb.http2.graceful_shutdown import GracefulShutdown
from lb.http2.translate import HTTP2
from lb.proxy.interfaces.client_exchange import ClientExchange
from lb.proxy.sockets.age_limit import AgeLimit
from lb.proxy.worker_state import WorkerState


class AgeingConnection(Protocol):
    """The part of `Http2Connection` that its age limit uses."""

    version: int
    worker: WorkerState

    @property
    def exchanges(self) -> tuple[ClientExchange, ...]:
        """The client's in-flight exchanges."""

    def close_when_idle(self) -> None:
        """Close once no request is in flight."""


class ClientShutdown(GracefulShutdown):
    """Connects one connection's shutdown to the worker's timer."""

    __slots__ = ("_age_limit",)

    def __init__(self) -> None:
        super().__init__()
        self._age_limit: AgeLimit | None = None

    def limit_age(self, connection: AgeingConnection, seconds: float) -> None:
        """Shut down in about `seconds`, or never if that is 0. HTTP/3 connections have no maximum age."""
        self.cancel_age_limit()
        if seconds and connection.version == HTTP2:
            worker = connection.worker
            on_expiry = partial(self._on_too_old, connection)
            self._age_limit = AgeLimit(seconds, on_expiry, worker.deadlines, worker.rng)

    def cancel_age_limit(self) -> None:
        """Stop the timer, and drop its reference to the connection."""
        if self._age_limit is not None:
            self._age_limit.cancel()
            self._age_limit = None

    def _on_too_old(self, connection: AgeingConnection, now: float) -> None:
        oldest = min([now, *(each.started for each in connection.exchanges)])
        if self.start_if_harmless(now, now - oldest):
            self.cancel_age_limit()
            connection.close_when_idle()
