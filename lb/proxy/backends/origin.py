"""
An origin inside us: what answers in a backend's place, as a folder of files does, or a cache.

An exchange meets it as it meets any backend, after `Exchange.serve`. So its answers pass plugins,
slow clients and either protocol as those of backends do. There is no endpoint behind it: nobody is
judged by what it says, and nothing is tried again.
"""

from __future__ import annotations

from lb.http1.framing import Octets
from lb.proxy.backends.backend import Backend
from lb.proxy.bodies.request_body import RequestBody
from lb.proxy.running import RunningExchange


class LocalOrigin(Backend):
    """
    Answers one exchange.

    `begin` says `response_started`, then `response_continued` for more of the body, and at last
    `response_ended`: at once, or later. Between `pause_reading` and `resume_reading` it says no
    more than one piece of the body. `close` comes where the exchange has ended before; what fails
    here is said by `end_early`.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.clogged = False
        self.rests_for = 0.0

    def pause_reading(self) -> None:
        """Say no more of the body: the client is slow."""

    def resume_reading(self) -> None:
        """Go on."""

    def release(self, exchange: RunningExchange, now: float) -> None:
        """Learn that all of it has been taken."""

    def close(self) -> None:
        """Learn that nobody wants the rest."""

    # What a request says beyond its head is nothing to it.

    def waited(self, now: float) -> float:
        return 0.0

    def send(self, payload: Octets, body: RequestBody) -> None: ...
    def relay(self, data: bytes) -> None: ...
    def await_request(self) -> None: ...
    def end_writing(self) -> None: ...
    def keep_alive(self) -> None: ...
