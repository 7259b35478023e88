"""The copies that the `mirror` plugin sends: their slots, bodies and timeouts."""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.builtin.http_client.connections import ServiceCall, ServicePool
from lb.builtin.http_client.messages import (
    METHODS_WITHOUT_CONTENT,
    Answer,
    AnswerReceiver,
    DiscardingReader,
    ServiceError,
)
from lb.http1.parser import END_OF_HEAD
from lb.limits.client_slots import ClientSlots
from lb.plugin.api import Context

RESPONSE_BYTES_MAX: Final = 256 * 1024  # The connection is closed if a response is larger.
_TIMER_RESOLUTION_S: Final = 0.001


class CopySender:
    """
    Sends copies through `pool`, and counts the results. The keyword arguments are the plugin's settings.

    `log_failure` receives the reason why a copy has failed.
    """

    def __init__(
        self,
        pool: ServicePool,
        ctx: Context,
        log_failure: Callable[[str], None],
        *,
        concurrent_max: int,
        body_max: int,
        timeout: float,
    ) -> None:
        self.slots = ClientSlots(concurrent_max)
        self.body_max = body_max
        self.count_dropped: Callable[[], None] = ctx.count("dropped")
        self.count_too_large: Callable[[], None] = ctx.count("too_large")
        self._count_sent: Callable[[], None] = ctx.count("sent")
        self._count_failed: Callable[[], None] = ctx.count("failed")
        self._pool = pool
        self._log_failure = log_failure
        self._timeout_s = timeout
        self._in_flight: dict[Copy, ServiceCall] = {}  # In the order of their deadlines.
        self._timer: asyncio.TimerHandle | None = None  # One for all copies is cheaper than one for each.

    def send(self, copy: Copy, request: bytes) -> None:
        """Send a complete copy, which holds a slot. Its result arrives in `finish`."""
        reader = DiscardingReader(copy.method, RESPONSE_BYTES_MAX)
        call = self._in_flight[copy] = ServiceCall(self._pool, request, reader, copy, is_shared=True)
        copy.deadline = monotonic() + self._timeout_s
        if self._timer is None:
            self._start_timer(self._timeout_s)
        call.start()

    def finish(self, copy: Copy, error: ServiceError | None) -> None:
        """Count the result of a copy, and free its slot."""
        del self._in_flight[copy]
        self.slots.release(copy.client)
        count = self._count_sent if error is None else self._count_failed
        count()
        if error is not None:
            log_failure = self._log_failure
            log_failure(str(error))

    def close(self) -> None:
        """Abandon the copies in flight, and close the connections."""
        if self._timer is not None:
            self._timer.cancel()
        while self._in_flight:
            self._in_flight.popitem()[1].cancel()
        self._pool.close()

    def _start_timer(self, delay_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(max(delay_s, _TIMER_RESOLUTION_S), self._end_overdue_copies)

    def _end_overdue_copies(self) -> None:
        self._timer, now = None, monotonic()
        for copy, call in list(self._in_flight.items()):
            if copy.deadline > now:
                self._start_timer(copy.deadline - now)
                return
            call.time_out(f"timed out after {self._timeout_s:g} s")


class Copy(AnswerReceiver):
    """
    A mirrored request, and the `Watcher` that buffers its body.

    Args:
        client: The address that holds its slot.
        method: In upper case.
        head: The request line and the headers, without Content-Length and the final line breaks.
    """

    def __init__(
        self, sender: CopySender, client: str, method: bytes, head: bytes, *, has_body: bool
    ) -> None:
        self.client = client
        self.method = method
        self.deadline = 0.0
        self._sender = sender
        self._head = head
        self._body = bytearray() if has_body else None
        self._is_collecting = False  # It has a slot, and has been neither sent nor dropped.

    def on_admitted(self) -> None:
        """Take a slot, now that no plugin can refuse the request any more."""
        if not self._sender.slots.take(self.client):
            count = self._sender.count_dropped
            count()
            return
        self._is_collecting = True
        if self._body is None:
            self.end()

    def chunk(self, data: bytes) -> None:
        """Buffer a chunk, or drop the copy if it becomes too large."""
        body = self._body
        if body is None or not self._is_collecting:
            return
        if len(body) + len(data) > self._sender.body_max:
            self._drop(self._sender.count_too_large)
        else:
            body.extend(data)

    def end(self) -> None:
        """Send the completed copy."""
        if not self._is_collecting:
            return
        body = b"" if self._body is None else bytes(self._body)
        self._is_collecting, self._body = False, None
        framing = b""
        if body or self.method not in METHODS_WITHOUT_CONTENT:
            framing = b"\r\nContent-Length: %d" % len(body)
        self._sender.send(self, b"".join([self._head, framing, END_OF_HEAD, body]))

    def on_request_end(self) -> None:
        """Drop the copy if its body was never completed."""
        if self._is_collecting:
            self._drop(self._sender.count_dropped)

    def on_answer(self, answer: Answer) -> None:
        self._sender.finish(self, None)

    def on_service_error(self, error: ServiceError) -> None:
        self._sender.finish(self, error)

    def _drop(self, count: Callable[[], None]) -> None:
        self._is_collecting, self._body = False, None
        self._sender.slots.release(self.client)
        count()
