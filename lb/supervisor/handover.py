"""
The protocol between the old and the new supervisor during an in-place upgrade.

The old supervisor starts the new one as a child with a channel, so they use the ordinary message
format (`lb.ipc.channel`). The two may be different versions. Fields may be added but must never
change meaning; any other change must increment `PROTOCOL`.

    new -> old   hello     protocol
    old -> new   begin     build, grace, drain, log, workers, stays; the config snapshot, the invalidations
                 sockets   entries: [address, index, count, own, shared, file, given], one
                           descriptor each; no address means a socket from socket activation
                 metrics   slots, state (current | retired), one descriptor each
                 go        the state is complete: start workers alongside the old ones
                 edition, settings, sockets, forget    later changes to the state
    new -> old   serving   all new workers are serving, and the new controller is on standby
    old -> new   control   disk_failed; the old controller has released the data_dir
    new -> old   up        the new controller is ready
    old -> new   yours     the new supervisor owns the instance; the old workers are draining
                 drained   the old workers have exited
                 reload, reopen, stop, quit    signals that the old supervisor still received
    new -> old   stopping  drain; the new controller has accepted a stop request, which the old
                           supervisor carries out if the upgrade fails
                 failed    reason
    old -> new   abort     finish in-flight requests and exit
    new -> old   released  the new controller has released the data_dir

If the first supervisor has to stay alive, its successor exits after the next upgrade, and passes
its own successor to the first:

    new -> old   leaving   the sender has been upgraded in turn; its workers are draining
                 heir      pid of the sender's successor, and the channel to it
    old -> new   end       exit: the first supervisor now monitors and signals that process
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator
from typing import Any

from lb.ipc import channel
from lb.ipc.channel import Message
from lb.supervisor.sockets import AddressSockets, ListenSockets

PROTOCOL = 1


def socket_batches(
    sockets: ListenSockets, addresses: Iterable[str], *, with_activated: bool = False
) -> Iterator[tuple[list[Any], list[int]]]:
    """Yield (entries, descriptors) for the `sockets` messages that transfer `addresses`."""
    rows: list[tuple[list[Any], int]] = []
    for address in addresses:
        bound = sockets.bound[address]
        for index, sock in enumerate(bound.sockets):
            count, given = len(bound.sockets), bound.activated
            entry = [address, index, count, bound.for_controller, bound.shared, bound.file, given]
            rows.append((entry, sock.fileno()))
    if with_activated:
        rows += [(["", 0, 1, False, True, None, True], sock.fileno()) for sock in sockets.activated]
    for start in range(0, len(rows), channel.MESSAGE_FDS_MAX):
        batch = rows[start : start + channel.MESSAGE_FDS_MAX]
        yield [entry for entry, _ in batch], [fd for _, fd in batch]


class SocketReceiver:
    """Collects transferred sockets. An address is adopted once all its sockets have arrived."""

    def __init__(self, sockets: ListenSockets) -> None:
        self._sockets = sockets
        self._partial: dict[str, list[socket.socket]] = {}

    def receive(self, message: Message, fds: list[int]) -> list[str]:
        """
        Handle one `sockets` message, and return the listener addresses that it completes.

        Raises:
            StartError: An additional socket could not be bound.
        """
        complete = []
        for entry, fd in zip(message["entries"], fds, strict=True):
            address, _, count, own, shared, file, given = entry
            if not address:
                self._sockets.activated.append(socket.socket(fileno=fd))
                continue
            received = self._partial.setdefault(address, [])
            received.append(socket.socket(fileno=fd))
            if len(received) < count:
                continue
            del self._partial[address]
            file_id = tuple(file) if file is not None else None
            self._sockets.adopt(address, AddressSockets(received, file_id, own, shared, given))
            if not own:
                complete.append(address)
        return complete
