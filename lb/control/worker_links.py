"""The controller's links to its workers: dispatches their reports and broadcasts queries."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from itertools import count
from typing import Any, Final

import orjson

from lb.control.publisher import Publisher
from lb.health.ejections import EjectionDecider
from lb.ipc import channel as link
from lb.ipc.channel import Frame, FrameStream

SILENT_SECONDS: Final = 1.0  # Delay from a link closing to replacing a worker that still runs.
ANSWER_SECONDS_MAX: Final = 1.0  # A slower worker is busy, and is left out of the result.
ASKED_MAX: Final = 64  # Maximum concurrent queries.

Plain = dict[str, Any]


class WorkerLinks:
    """
    The streams to the connected workers, by slot.

    `replace` is called with a worker's slot `SILENT_SECONDS` after its stream has closed.
    """

    def __init__(
        self, publisher: Publisher, ejections: EjectionDecider, replace: Callable[[int], None]
    ) -> None:
        self._publisher = publisher
        self._ejections = ejections
        self._replace = replace
        self._linked: dict[int, FrameStream] = {}
        self._numbers = count(1)
        self._asked: dict[int, tuple[set[int], list[Plain], asyncio.Future[None]]] = {}

    def __contains__(self, slot: int) -> bool:
        return slot in self._linked

    async def open(self, slot: int, sock: socket.socket) -> None:
        """Open a stream to a worker that has just started, or that outlived a controller."""

        def heard(stream: FrameStream, frame: Frame) -> None:
            if frame.kind == "hello":
                self._linked[slot] = stream
                held, number = frame.fields["parts"], frame.fields["number"]
                self._publisher.attach(slot, stream.send, held, number)
            elif frame.kind == "live" and self._linked.get(slot) is stream:
                self._publisher.on_live(slot, frame.fields["number"])
            elif frame.kind == "outlier":
                self._ejections.found(slot, **frame.fields)
            elif frame.kind == "returned":
                self._ejections.returned(**frame.fields)
            elif frame.kind == "told":
                self._answered(slot, frame.fields["number"], orjson.loads(frame.body))

        def ended(stream: FrameStream) -> None:
            if self._linked.get(slot) is stream:
                del self._linked[slot]
                self._publisher.detach(slot)
                for number in tuple(self._asked):
                    self._answered(slot, number, [])
                asyncio.get_running_loop().call_later(SILENT_SECONDS, self._replace, slot)

        await link.open_stream(sock, heard, ended)

    def close(self) -> None:
        """Close all streams without triggering `replace`, since shutdown may take some time."""
        linked, self._linked = self._linked, {}
        for stream in linked.values():
            stream.close()

    def cut(self, upstream: str, key: str) -> None:
        """Tell the workers to abort in-flight requests to a removed backend."""
        for stream in self._linked.values():
            stream.send("cut", upstream=upstream, key=key)

    async def ask(self, question: str, **fields: Any) -> list[Plain]:
        """Query all workers, and return the concatenation of the lists that arrive in time."""
        if not self._linked or len(self._asked) >= ASKED_MAX:
            return []
        number = next(self._numbers)
        answers: list[Plain] = []
        done = asyncio.get_running_loop().create_future()
        self._asked[number] = (set(self._linked), answers, done)
        for stream in self._linked.values():
            stream.send(question, b"", number=number, **fields)
        try:
            async with asyncio.timeout(ANSWER_SECONDS_MAX):
                await done
        except TimeoutError:
            pass  # Return the partial result.
        finally:
            del self._asked[number]
        return answers

    def _answered(self, slot: int, number: int, answers: list[Plain]) -> None:
        if number not in self._asked:
            return  # The query has already timed out.
        silent, known, done = self._asked[number]
        known += answers
        silent.discard(slot)
        if not silent and not done.done():
            done.set_result(None)
