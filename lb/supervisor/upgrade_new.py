"""
The new supervisor's side of an in-place upgrade. See `handover` for the protocol.

It receives the sockets, the metrics memory and the config snapshot, starts its workers alongside
the old ones, and keeps its controller on standby until the old controller has released the data
directory. Until it owns the instance, any failure makes it finish its in-flight requests and exit.
"""

from __future__ import annotations

import logging
import os
import socket
from enum import Enum

from lb.errors import StartError
from lb.ipc.channel import Channel, Message
from lb.supervisor.children import ChildStage
from lb.supervisor.controller import Control, forget
from lb.supervisor.handover import PROTOCOL, Incoming
from lb.supervisor.shutdown import Stopping
from lb.supervisor.state import Instance, Phase, Slot
from lb.supervisor.upgrade_old import Upgrading
from lb.supervisor.workers import Workers
from lb.telemetry import daemon_log
from lb.telemetry.metrics import Meters

log = logging.getLogger(__name__)

RETREAT_SECONDS = 2.0  # for our controller to release the data_dir while the old one waits
# A terminal signals both supervisors, so a direct and a forwarded stop within this many seconds
# count as one.
SAME_SIGNAL = 1.0
# Forwarded signals that must reach the newest supervisor.
MEANT_FOR_THE_INSTANCE = frozenset({"reload", "stop", "quit", "reopen"})


class Progress(Enum):
    """The progress of the takeover."""

    ASKING = "asking"  # The old supervisor is sending its state.
    STARTING = "starting"  # Our workers are starting.
    WAITING = "waiting"  # Our workers are serving; the old controller is still active.


class TakingOver:
    """Handles the old supervisor's messages during and after an upgrade."""

    def __init__(
        self,
        fd: int,
        instance: Instance,
        workers: Workers,
        control: Control,
        stopping: Stopping,
        upgrading: Upgrading,
    ) -> None:
        self._instance = instance
        self._workers = workers
        self._control = control
        self._stopping = stopping
        self._upgrading = upgrading
        self._incoming = Incoming(instance.sockets)
        self._current: list[int] = []
        self._free: list[int] = []  # metrics memory that no worker writes to any more
        self._progress = Progress.ASKING
        self._stop_signalled = self._stop_passed_on = float("-inf")
        instance.phase = Phase.TAKING
        instance.sockets.theirs = True
        instance.control_elsewhere = True
        self._channel = Channel(
            socket.socket(fileno=fd), instance.loop, self._on_message, self._lost
        )
        self._channel.send("hello", protocol=PROTOCOL)

    def _on_message(self, message: Message, fds: list[int]) -> None:
        kind = message["kind"]
        if kind == "stop" and self.is_same_stop(passed_on=True):
            return
        if kind in MEANT_FOR_THE_INSTANCE and self._upgrading.done:
            self._upgrading.pass_on(kind)
            if kind in ("reload", "stop"):
                return  # Let our own workers finish draining.
        {
            "begin": self._begin,
            "sockets": self._take_sockets,
            "metrics": self._take_metrics,
            "go": self._go,
            "edition": self._take_edition,
            "settings": self._settle,
            "forget": self._forget,
            "control": self._take_control,
            "yours": self._own,
            "drained": self._drained,
            "reload": self._reload,
            "stop": self._stop,
            "quit": self._quit,
            "reopen": self._reopen,
            "abort": self._abort,
            "end": self._end,
        }[kind](message, fds)

    # Receiving the state

    def _begin(self, message: Message, fds: list[int]) -> None:
        self._instance.edition = fds[0]
        self._instance.stays = message["stays"]
        self._upgrading.predecessor = self._channel
        self._instance.sockets.slots = message["workers"]
        self._settle(message, [])
        log.info("upgrade: taking over from process %d, build %s", os.getppid(), message["build"])

    def _settle(self, message: Message, _: list[int]) -> None:
        instance = self._instance
        instance.grace, instance.drain = message["grace"], message["drain"]
        instance.log = message["log"]
        daemon_log.adopt(message["log"])
        self._workers.settle()

    def _take_sockets(self, message: Message, fds: list[int]) -> None:
        try:
            new = self._incoming.take(message, fds)
        except StartError as error:
            self.fail(error.message)
            return
        if self._progress is not Progress.ASKING:
            self._workers.deal(new)

    def _take_metrics(self, message: Message, fds: list[int]) -> None:
        (self._current if message["state"] == "current" else self._free).extend(fds)

    def _go(self, _: Message, __: list[int]) -> None:
        instance = self._instance
        if instance.phase is not Phase.TAKING:
            return
        free = self._free
        instance.slots = [
            Slot(number, free.pop() if free else None) for number in range(instance.sockets.slots)
        ]
        instance.retired = [*self._current, *free]
        self._progress = Progress.STARTING
        self._workers.start_missing()
        self._control.start()

    def _take_edition(self, _: Message, fds: list[int]) -> None:
        instance = self._instance
        if instance.edition is not None:
            os.close(instance.edition)
        instance.edition = fds[0]
        self._workers.pass_edition()

    def _forget(self, message: Message, _: list[int]) -> None:
        forget(self._instance, self._workers, message["addresses"])

    # Takeover steps

    def look(self) -> None:
        """Send "serving" once all our workers are serving and our controller is on standby."""
        instance = self._instance
        controller = instance.controller
        if (
            self._progress is Progress.STARTING
            and instance.phase is Phase.TAKING
            and all(slot.serving for slot in instance.slots)
            and controller is not None
            and controller.standing is ChildStage.GREETED
        ):
            self._progress = Progress.WAITING
            self._channel.send("serving")

    def _take_control(self, message: Message, _: list[int]) -> None:
        if self._instance.phase is Phase.TAKING:
            self._control.begin(disk_failed=message["disk_failed"])

    def controller_up(self) -> None:
        """Tell the old supervisor that our controller is ready."""
        if self._instance.phase is Phase.TAKING:
            self._channel.send("up")

    def _own(self, _: Message, __: list[int]) -> None:
        if self._instance.phase is Phase.TAKING:
            self._instance.phase = Phase.SERVING
            self._instance.sockets.theirs = False
            self._instance.predecessor_until = self._instance.loop.time() + self._instance.drain
            log.info("upgrade: this process has taken over the instance")
            self._workers.say_serving()
            self._control.own()

    def _drained(self, _: Message, __: list[int]) -> None:
        if self._instance.predecessor_until is not None:
            self._instance.predecessor_until = None
            for memory in self._instance.retired:
                Meters(memory)  # This zeroes the gauges, which no worker updates any more.

    def _lost(self) -> None:
        """Handle the old supervisor's exit: take over if we have all its state, or else exit."""
        if self._instance.phase is not Phase.TAKING:
            self._drained({}, [])
        elif self._progress is not Progress.ASKING:
            log.warning(
                "upgrade: the previous supervisor exited, so this process has taken over the "
                "instance"
            )
            self._own({}, [])
            self._drained({}, [])
            self._control.begin()
        else:
            self._instance.finish(1)

    # Failure and shutdown

    def fail(self, why: str) -> None:
        """Report the failure, and leave the instance to the old supervisor."""
        if self._instance.phase is Phase.TAKING:
            self._channel.send("failed", reason=why)
            self._retreat()

    def _abort(self, _: Message, __: list[int]) -> None:
        if self._instance.phase is Phase.TAKING:
            self._retreat()

    def _end(self, _: Message, __: list[int]) -> None:
        self._instance.finish(0)

    def _retreat(self) -> None:
        log.warning(
            "upgrade aborted: the new version finishes its in-flight requests and then exits"
        )
        self._stopping.leave(len(self._current))  # Only we hold the sockets of any extra slots.
        self._control.hand_over(self._released, RETREAT_SECONDS)

    def _released(self) -> None:
        self._channel.send("released")
        self._stopping.go_on()

    def _reload(self, _: Message, __: list[int]) -> None:
        self._control.reload()

    def _stop(self, _: Message, __: list[int]) -> None:
        """Handle a forwarded stop. It is immediate if we do not own the instance."""
        if self._instance.phase in (Phase.TAKING, Phase.DRAINING):
            self._stopping.stop_now()
        else:
            self._stopping.stop(None)

    def _quit(self, _: Message, __: list[int]) -> None:
        self._stopping.stop_now()

    def _reopen(self, _: Message, __: list[int]) -> None:
        self._instance.reopen_logs()

    def is_same_stop(self, *, passed_on: bool) -> bool:
        """
        Whether this stop duplicates one that has just arrived by the other route.

        `passed_on` is True for a stop forwarded by the old supervisor, and False for a signal.
        """
        now = self._instance.loop.time()
        if now - (self._stop_signalled if passed_on else self._stop_passed_on) < SAME_SIGNAL:
            return True
        if passed_on:
            self._stop_passed_on = now
        else:
            self._stop_signalled = now
        return False
