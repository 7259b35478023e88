"""
The protocol between the old and the new supervisor during an in-place upgrade.

The old supervisor starts the new one as a child with a channel. The two may be different versions, so
a message or a field with a default may be added, but any other change must increment `PROTOCOL`. This
includes renaming a class, and applies to the messages from `lb.ipc.supervisor_messages` too.

    new -> old   Hello
    old -> new   Begin, Cache, Sockets, Counters, StartChildren; then each `StateChange`
    new -> old   Serving            the new workers are running, and the new controller accepts the config
    old -> new   TakeControl
    new -> old   ControllerReady    the new controller and all new workers are serving
    old -> new   HandoverComplete, StillDraining, Drained; and each `Signal` that it still receives
    new -> old   EndTransfers, BlockClients, ReopenLogs   at any time until `Drained`

A failed upgrade ends with `Failed`, `Abort` and `Released`. The new supervisor passes on a `StopRequest`
from its controller, which the old one carries out if the upgrade fails.

If the first supervisor has to stay alive, its successor exits after the next upgrade, and passes its own
successor to the first with `Superseded`, `Successor` and `Exit`.
"""

import socket
from collections.abc import Iterable, Iterator

from lb.ipc import channel
from lb.ipc import supervisor_messages as msg
from lb.ipc.message import Message
from lb.supervisor.sockets import AddressSockets, ListenSockets

# Lower numbers belong to releases with an earlier data format, whose instances are restarted instead.
PROTOCOL = 4


class PreflightReport(Message):
    """The last line of `lb upgrade-preflight`. It precedes `Hello`, so its fields must never change."""

    build: str
    workers: int  # From the config file, or 0 if that is invalid and the current number should be kept.


class Hello(Message):
    """The first message. Like `Abort`, it must never change, so that any version can refuse another."""

    protocol: int


class Begin(Message):
    """The start of the old supervisor's state, with descriptors: invalidations, relay rules, snapshot."""

    build: str
    settings: msg.Settings  # With the new worker count.
    stay_alive: bool


class Cache(Message):
    """The cache's memory, as a descriptor, and its `CACHE_FORMAT`."""

    format: str


class SocketInfo(Message):
    """One of the `count` sockets of an address, which is "" if it comes from socket activation."""

    address: str
    count: int = 1
    file: tuple[str, int, int] | None = None
    for_controller: bool = False
    shared: bool = False
    activated: bool = False
    indexes: tuple[int, int] | None = None  # The start and the end of the old workers' part of a UDP group.


class Sockets(Message):
    """Listening sockets, with one descriptor each."""

    sockets: list[SocketInfo]


class Counters(Message):
    """Metrics memory, as descriptors. No worker writes to `retired` memory any more."""

    retired: bool


class StartChildren(Message):
    """The state is complete: start workers alongside the old ones."""


class TakeControl(Message):
    """The old controller has released the data_dir."""

    disk_failed: bool


class StillDraining(Message):
    """The indexes in a UDP group of the old workers that have not exited. It is sent only for HTTP/3."""

    indexes: list[int]


class Drained(Message):
    """The old workers have exited."""


class Stop(Message):
    """The old supervisor has received SIGTERM or SIGINT."""


class Failed(Message):
    """The new supervisor cannot take over."""

    reason: str


class Abort(Message):
    """The upgrade has failed: finish the in-flight requests and exit."""


class Released(Message):
    """The new controller has released the data_dir."""

    keeps_cache: bool = False  # No cached response that it has purged is still valid.


class Superseded(Message):
    """The sender has been upgraded in turn, and its workers are draining."""


class Successor(Message):
    """The sender's successor. The descriptor is the channel to it."""

    pid: int


class Exit(Message):
    """Exit, because the first supervisor now monitors and signals the `Successor`."""


StateChange = msg.Settings | msg.Snapshot | Sockets | msg.Unbind
Signal = msg.Reload | msg.ReopenLogs | Stop | msg.StopNow
Step = Begin | Cache | Counters | StartChildren | TakeControl | msg.HandoverComplete | Drained | Abort | Exit
FromOld = Step | StillDraining | StateChange | Signal
Progress = Hello | msg.Serving | msg.ControllerReady | Failed | Released | Superseded | Successor
FromNew = Progress | msg.StopRequest | msg.EndTransfers | msg.BlockClients | msg.ReopenLogs


def socket_batches(
    sockets: ListenSockets, addresses: Iterable[str], *, with_activated: bool = False
) -> Iterator[tuple[Sockets, list[int]]]:
    """Yield the messages that transfer `addresses`, each with its descriptors."""
    rows: list[tuple[SocketInfo, int]] = []
    for address in addresses:
        bound = sockets.bound[address]
        count = len(bound.sockets)
        indexes = None if bound.indexes is None else (bound.indexes.start, bound.indexes.stop)
        info = SocketInfo(
            address, count, bound.file, bound.for_controller, bound.shared, bound.activated, indexes
        )
        rows += [(info, sock.fileno()) for sock in bound.sockets]
    if with_activated:
        rows += [(SocketInfo(""), sock.fileno()) for sock in sockets.activated]
    for start in range(0, len(rows), channel.MESSAGE_FDS_MAX):
        batch = rows[start : start + channel.MESSAGE_FDS_MAX]
        yield Sockets([info for info, _ in batch]), [fd for _, fd in batch]


class SocketReceiver:
    """Collects transferred sockets. An address is adopted once all its sockets have arrived."""

    def __init__(self, sockets: ListenSockets) -> None:
        self._sockets = sockets
        self._partial: dict[str, list[socket.socket]] = {}

    def receive(self, message: Sockets, fds: list[int]) -> list[str]:
        """
        Handle one message, and return the listener addresses that it completes.

        Raises:
            StartError: An additional socket could not be bound.
        """
        complete = []
        for info, fd in zip(message.sockets, fds, strict=True):
            if not info.address:
                self._sockets.activated.append(socket.socket(fileno=fd))
                continue
            received = self._partial.setdefault(info.address, [])
            received.append(socket.socket(fileno=fd))
            if len(received) < info.count:
                continue
            del self._partial[info.address]
            bound = AddressSockets(received, info.file, info.for_controller, info.shared, info.activated)
            bound.indexes = None if info.indexes is None else range(*info.indexes)
            self._sockets.adopt(info.address, bound)
            if not info.for_controller:
                complete.append(info.address)
        return complete
