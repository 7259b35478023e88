"""Client for the supervisor, which owns the sockets, the last config snapshot and the workers."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from lb.admin.controller_api import WorkerStanding
from lb.errors import OperatorError, StartError
from lb.ipc import channel as link
from lb.ipc.channel import Message
from lb.ipc.endpoints import backends_of
from lb.telemetry.metrics import Name, Reading

if TYPE_CHECKING:
    from lb.config.schema import Config
    from lb.ipc.child import SupervisorLink
    from lb.registry import Registry

BIND_SECONDS_MAX = 10.0  # The supervisor retries for 2 s; the rest allows for its other work.
UPGRADE_SECONDS_MAX = 100.0  # The supervisor's own timeout is shorter.


class SupervisorClient:
    """Sends requests to the supervisor, and caches the state that it last reported."""

    def __init__(
        self, post: SupervisorLink, present: Callable[[], tuple[Config, Registry]]
    ) -> None:
        """`present` returns the state that determines metric labels. Threads also call it."""
        self._post = post
        self._present = present
        self._asked = 0
        self._answers: dict[int, asyncio.Future[tuple[Message, list[int]]]] = {}
        self._workers: list[Message] = []
        self.metrics: dict[int, int] = {}  # Counter memory fds by slot (negative slot: retired).
        self._reading: Reading | None = None
        self._reading_of: tuple[int, ...] = ()  # The slots that `_reading` covers.
        self.upgrading: Mapping[str, Any] | None = None  # A running or failed upgrade.

    # Messages from the supervisor

    def bound(self, message: Message, fds: list[int]) -> None:
        """Handle the response to a `bind`, whose caller may have stopped waiting."""
        answer = self._answers.pop(message["id"], None)
        if answer is None or answer.done():
            link.close_all(fds)
        else:
            answer.set_result((message, fds))

    def take_welcome(self, message: Message) -> None:
        """Record the state of the last upgrade, which may still be in progress."""
        failed = message["upgrade"]
        self.upgrading = {"state": "failed", **failed} if failed else None
        if message["taking"]:
            self.upgrading = {"state": "taking over", "error": None, "at": None}

    def yours(self, _: Message, __: list[int]) -> None:
        """Handle the notice that the previous version has handed the instance over."""
        self.upgrading = None

    def upgraded(self, message: Message, _: list[int]) -> None:
        """Handle the result of an upgrade, which this controller may not have requested."""
        if message["error"]:
            error, at = message["error"], message["at"]
            self.upgrading = {"state": "failed", "error": error, "at": at}
        answer = self._answers.pop(message["id"], None)
        if answer is not None and not answer.done():
            answer.set_result((message, []))

    def take_workers(self, message: Message) -> None:
        """Record the current worker of each slot."""
        self._workers = message["workers"]

    def take_metrics(self, message: Message, fds: list[int]) -> None:
        """Store the file descriptors of counter memory. A slot's memory never changes."""
        for slot, fd in zip(message["slots"], fds, strict=True):
            if slot in self.metrics:
                os.close(fd)
            else:
                self.metrics[slot] = fd

    def workers(self, edition_of: Callable[[int], int]) -> list[WorkerStanding]:
        """Return the status of each worker, including the config snapshot that it uses."""
        return [
            WorkerStanding(
                slot=each["slot"],
                pid=each["pid"],
                up=each["up"],
                edition=edition_of(each["slot"]),
                restarts=each["restarts"],
            )
            for each in self._workers
        ]

    def reading(self) -> Reading:
        """Return a reader for all counters. Call `Reading.anew` on it to read the values."""
        if self._reading is None or self._reading_of != tuple(self.metrics):
            self._reading_of = tuple(self.metrics)
            # Do not close the previous reader, which a thread may be using. It releases its
            # resources when the last reference is dropped.
            self._reading = Reading(
                [memory for slot, memory in self.metrics.items() if slot >= 0],
                [memory for slot, memory in self.metrics.items() if slot < 0],
                lambda: names_in(*self._present()),
                look=False,
            )
        return self._reading

    # Requests to the supervisor

    async def ensure(self, addresses: Iterable[str]) -> None:
        """Have the supervisor bind these listener addresses. Raise StartError on failure."""
        await self._bind(list(addresses), [])

    async def own(self, addresses: Sequence[str]) -> list[socket.socket]:
        """Bind addresses on which the controller itself accepts. Return the sockets in order."""
        return [socket.socket(fileno=fd) for fd in await self._bind([], list(addresses))]

    def forget(self, addresses: Iterable[str]) -> None:
        """Release listener addresses. Queued connections are accepted first."""
        gone = list(addresses)
        if gone:
            self._post.send("forget", addresses=gone)

    def settle(self, workers: int, grace: float, drain: float, log: Mapping[str, str]) -> None:
        """Send the config settings that the supervisor uses."""
        self._post.send("settings", workers=workers, grace=grace, drain=drain, log=dict(log))

    def keep(self, number: int, packed: bytes) -> None:
        """Send the latest config snapshot, for processes that start later."""
        fd = link.seal(f"lb-edition-{number}", packed)
        self._post.send("edition", [fd], number=number)
        os.close(fd)

    def replace(self, slot: int) -> None:
        self._post.send("restart", slot=slot)

    def stop(self, drain: float | None) -> None:
        """Request a graceful shutdown of the whole instance."""
        self._post.send("stop", drain=drain)

    def close(self) -> None:
        """Close the counter memory received from the supervisor."""
        if self._reading is not None:
            self._reading.close()
        link.close_all(list(self.metrics.values()))
        self.metrics.clear()

    def reloading(self) -> None:
        self._post.send("reloading")

    def reloaded(self, error: str) -> None:
        """Report that a reload has finished. `error` is empty on success."""
        self._post.send("reloaded", error=error)

    def up(self, *, in_doubt: bool) -> None:
        """Report that startup is complete. `in_doubt` means that the cluster log is unusable."""
        self._post.send("up", in_doubt=in_doubt)

    async def upgrade(self) -> int:
        """Upgrade to the installed version. Return the new pid once it is serving."""
        message, _ = await self._ask("upgrade", UPGRADE_SECONDS_MAX)
        if message["error"]:
            raise OperatorError(
                message["error"], "the instance keeps running unchanged; see its log"
            )
        return int(message["pid"])

    async def _ask(self, kind: str, seconds: float, **fields: Any) -> tuple[Message, list[int]]:
        self._asked += 1
        number = self._asked
        answer: asyncio.Future[tuple[Message, list[int]]]
        answer = asyncio.get_running_loop().create_future()
        self._answers[number] = answer
        self._post.send(kind, id=number, **fields)
        try:
            async with asyncio.timeout(seconds):
                return await answer
        except TimeoutError:
            raise OperatorError(
                "the supervisor process is not responding", "restart this instance"
            ) from None
        finally:
            self._answers.pop(number, None)

    async def _bind(self, addresses: list[str], own: list[str]) -> list[int]:
        message, fds = await self._ask("bind", BIND_SECONDS_MAX, addresses=addresses, own=own)
        if message["error"]:
            raise StartError(message["error"], message["hint"])
        return fds


def names_in(config: Config, registry: Registry) -> set[Name]:
    """Return every listener, route, plugin, upstream and backend that can have metrics."""
    known = registry.upstreams
    names: set[Name] = {("listener", name) for name in config.listener}
    names.update(("route", name) for name in config.route)
    names.update(("plugin", name) for name in config.plugins.code)
    for name, upstream in config.upstream.items():
        names.add(("upstream", name))
        rows = backends_of(name, upstream, known.get(name))
        names.update(("backend", name, row.key) for row in rows)
    return names
