"""Client for the supervisor, which owns the sockets, the last config snapshot and the workers."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from lb.admin import api_types as api
from lb.admin.controller_api import WorkerStatus
from lb.errors import OperatorError, StartError
from lb.ipc import channel
from lb.ipc.backend_endpoints import backend_rows
from lb.ipc.channel import Message
from lb.telemetry.metrics import MetricsSnapshot, OwnerKey

if TYPE_CHECKING:
    from lb.config.schema import Config
    from lb.ipc.child_runtime import SupervisorLink
    from lb.registry import Registry

BIND_TIMEOUT_S = 10.0  # The supervisor retries for 2 s; the rest allows for its other work.
UPGRADE_TIMEOUT_S = 100.0  # The supervisor's own timeout is shorter.


class SupervisorClient:
    """Sends requests to the supervisor, and caches the state that it last reported."""

    def __init__(self, channel: SupervisorLink, get_state: Callable[[], tuple[Config, Registry]]) -> None:
        """`get_state` returns the state that determines metric labels. Threads also call it."""
        self._channel = channel
        self._get_state = get_state
        self._last_id = 0
        self._pending: dict[int, asyncio.Future[tuple[Message, list[int]]]] = {}
        self._workers: list[Message] = []
        self.metrics: dict[int, int] = {}  # Counter memory fds by slot (negative slot: retired).
        self._reading: MetricsSnapshot | None = None
        self._reading_slots: tuple[int, ...] = ()  # The slots that `_reading` covers.
        self.upgrading: api.UpgradeStatus | None = None  # A running or failed upgrade.

    # Messages from the supervisor

    def on_bind_response(self, message: Message, fds: list[int]) -> None:
        """Handle the response to a `bind`, whose caller may have stopped waiting."""
        future = self._pending.pop(message["id"], None)
        if future is None or future.done():
            channel.close_fds(fds)
        else:
            future.set_result((message, fds))

    def on_welcome(self, message: Message) -> None:
        """Record the state of the last upgrade, which may still be in progress."""
        failed = message["upgrade"]
        self.upgrading = {"state": "failed", "error": failed["error"], "at": failed["at"]} if failed else None
        if message["taking"]:
            self.upgrading = {"state": "in-progress", "error": None, "at": None}

    def on_upgrade_handover(self, _: Message, __: list[int]) -> None:
        """Handle the notice that the previous version has handed the instance over."""
        self.upgrading = None

    def on_upgrade_result(self, message: Message, _: list[int]) -> None:
        """Handle the result of an upgrade, which this controller may not have requested."""
        if message["error"]:
            error, at = message["error"], message["at"]
            self.upgrading = {"state": "failed", "error": error, "at": at}
        future = self._pending.pop(message["id"], None)
        if future is not None and not future.done():
            future.set_result((message, []))

    def on_worker_list(self, message: Message) -> None:
        """Record the current worker of each slot."""
        self._workers = message["workers"]

    def running_slots(self) -> list[int]:
        """Return the slots that have a worker process, even if it has not reported that it is serving."""
        return [each["slot"] for each in self._workers if each["pid"]]

    def on_counter_fds(self, message: Message, fds: list[int]) -> None:
        """Store the file descriptors of counter memory. A slot's memory never changes."""
        for slot, fd in zip(message["slots"], fds, strict=True):
            if slot in self.metrics:
                os.close(fd)
            else:
                self.metrics[slot] = fd

    def worker_statuses(self, snapshot_of: Callable[[int], int]) -> list[WorkerStatus]:
        """Return the status of each worker, including the config snapshot that it uses."""
        return [
            WorkerStatus(
                slot=each["slot"],
                pid=each["pid"],
                up=each["up"],
                snapshot=snapshot_of(each["slot"]),
                restarts=each["restarts"],
            )
            for each in self._workers
        ]

    def read_counters(self) -> MetricsSnapshot:
        """
        Return a reader for all counters. Call `MetricsSnapshot.new_snapshot` on it to read the
        values.
        """
        if self._reading is None or self._reading_slots != tuple(self.metrics):
            self._reading_slots = tuple(self.metrics)
            # Do not close the previous reader, which a thread may be using. It releases its
            # resources when the last reference is dropped.
            self._reading = MetricsSnapshot(
                [memory for slot, memory in self.metrics.items() if slot >= 0],
                [memory for slot, memory in self.metrics.items() if slot < 0],
                lambda: metric_owners(*self._get_state()),
                refresh=False,
            )
        return self._reading

    # Requests to the supervisor

    async def bind_listeners(self, addresses: Iterable[str]) -> None:
        """Have the supervisor bind these listener addresses. Raise StartError on failure."""
        await self._bind(list(addresses), [])

    async def bind_controller_addresses(self, addresses: Sequence[str]) -> list[socket.socket]:
        """Bind addresses on which the controller itself accepts. Return the sockets in order."""
        return [socket.socket(fileno=fd) for fd in await self._bind([], list(addresses))]

    def unbind(self, addresses: Iterable[str]) -> None:
        """Release listener addresses. Queued connections are accepted first."""
        gone = list(addresses)
        if gone:
            self._channel.send("forget", addresses=gone)

    def send_settings(self, workers: int, grace: float, drain: float, log: Mapping[str, str]) -> None:
        """Send the config settings that the supervisor uses."""
        self._channel.send("settings", workers=workers, grace=grace, drain=drain, log=dict(log))

    def save_snapshot(self, snapshot_number: int, packed: bytes) -> None:
        """Send the latest config snapshot, for processes that start later."""
        fd = channel.write_sealed_memfd(f"lb-edition-{snapshot_number}", packed)
        self._channel.send_latest("edition", [fd], number=snapshot_number)
        os.close(fd)

    def replace_worker(self, slot: int) -> None:
        self._channel.send("restart", slot=slot)

    def stop(self, drain: float | None) -> None:
        """Request a graceful shutdown of the whole instance."""
        self._channel.send("stop", drain=drain)

    def close(self) -> None:
        """Close the counter memory received from the supervisor."""
        if self._reading is not None:
            self._reading.close()
        channel.close_fds(list(self.metrics.values()))
        self.metrics.clear()

    def notify_reloading(self) -> None:
        self._channel.send("reloading")

    def notify_reloaded(self, error: str) -> None:
        """Report that a reload has finished. `error` is empty on success."""
        self._channel.send("reloaded", error=error)

    def notify_ready(self, *, in_doubt: bool) -> None:
        """Report that startup is complete. `in_doubt` means that the cluster log is unusable."""
        self._channel.send("up", in_doubt=in_doubt)

    async def upgrade(self) -> int:
        """Upgrade to the installed version. Return the new pid once it is serving."""
        message, _ = await self._request("upgrade", UPGRADE_TIMEOUT_S)
        if message["error"]:
            raise OperatorError(message["error"], "the instance keeps running unchanged; see its log")
        return int(message["pid"])

    async def _request(self, kind: str, seconds: float, **fields: Any) -> tuple[Message, list[int]]:
        self._last_id += 1
        request_id = self._last_id
        future: asyncio.Future[tuple[Message, list[int]]]
        future = asyncio.get_running_loop().create_future()
        self._pending[request_id] = future
        self._channel.send(kind, id=request_id, **fields)
        try:
            async with asyncio.timeout(seconds):
                return await future
        except TimeoutError:
            raise OperatorError("the supervisor process is not responding", "restart this instance") from None
        finally:
            self._pending.pop(request_id, None)

    async def _bind(self, addresses: list[str], own: list[str]) -> list[int]:
        message, fds = await self._request("bind", BIND_TIMEOUT_S, addresses=addresses, own=own)
        if message["error"]:
            raise StartError(message["error"], message["hint"])
        return fds


def metric_owners(config: Config, registry: Registry) -> set[OwnerKey]:
    """Return every listener, route, plugin, upstream and backend that can have metrics."""
    known = registry.upstreams
    names: set[OwnerKey] = {("listener", name) for name in config.listener}
    names.update(("route", name) for name in config.route)
    names.update(("plugin", name) for name in config.plugins.code)
    for name, upstream in config.upstream.items():
        names.add(("upstream", name))
        rows = backend_rows(name, upstream, known.get(name))
        names.update(("backend", name, row.key) for row in rows)
    return names
