"""
Local origins: sources of responses inside the proxy, such as static files and the cache.

After `Exchange.serve`, a local origin is used through the same interface as a backend. Its
responses therefore get the same plugins, backpressure and client protocols. It has no endpoint, so
outlier detection and retries do not apply.
"""

from __future__ import annotations

from lb.http1.framing import Octets
from lb.proxy.backends.connection import Backend
from lb.proxy.bodies.request_body import RequestBody
from lb.proxy.exchange_interface import RunningExchange


class LocalOrigin(Backend):
    """
    Base class for an object that produces the response to a request locally.

    `begin` must call `response_started`, then `response_continued` for any further body data, and
    finally `response_ended`, either immediately or later. Between `pause_reading` and
    `resume_reading`, it may deliver at most one more piece of the body. `close` is called if the
    request ends early. An origin reports its own failures with `end_early`.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.clogged = False
        self.rests_for = 0.0

    def pause_reading(self) -> None:
        """Stop delivering the body, because the client is slow."""

    def resume_reading(self) -> None:
        """Resume delivering the body."""

    def release(self, exchange: RunningExchange, now: float) -> None:
        """Release resources after the whole response has been delivered."""

    def close(self) -> None:
        """Release resources without delivering the rest of the response."""

    # A local origin ignores the request body.

    def waited(self, now: float) -> float:
        return 0.0

    def send(self, payload: Octets, body: RequestBody) -> None: ...
    def relay(self, data: bytes) -> None: ...
    def await_request(self) -> None: ...
    def end_writing(self) -> None: ...
    def keep_alive(self) -> None: ...
