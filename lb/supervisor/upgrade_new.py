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
from collections.abc import Callable
from enum import Enum

from lb.errors import StartError
from lb.ipc.channel import Channel, Message
from lb.supervisor.children import ChildStage
from lb.supervisor.controller import ControllerManager, close_listeners
from lb.supervisor.handover import PROTOCOL, SocketReceiver
from lb.supervisor.shutdown import Shutdown
from lb.supervisor.state import InstanceState, Phase, WorkerSlot
from lb.supervisor.upgrade_old import Upgrader
from lb.supervisor.workers import WorkerManager
from lb.telemetry import daemon_log
from lb.telemetry.metrics import MetricsWriter

log = logging.getLogger(__name__)

ROLLBACK_TIMEOUT_S = 2.0  # Seconds for our controller to release the data_dir while the old one waits.
# A terminal signals both supervisors, so a direct and a forwarded stop within this many seconds
# count as one.
DUPLICATE_STOP_S = 1.0
# Forwarded signals that must reach the newest supervisor.
FORWARDED_SIGNALS = frozenset({"reload", "stop", "quit", "reopen"})


class TakeoverStage(Enum):
    """The progress of the takeover."""

    RECEIVING = "asking"  # The old supervisor is sending its state.
    STARTING = "starting"  # Our workers are starting.
    WAITING = "waiting"  # Our workers are serving; the old controller is still active.


class Takeover:
    """Handles the old supervisor's messages during and after an upgrade."""

    def __init__(
        self,
        fd: int,
        instance: InstanceState,
        workers: WorkerManager,
        control: ControllerManager,
        shutdown: Shutdown,
        upgrader: Upgrader,
    ) -> None:
        self._instance = instance
        self._workers = workers
        self._control = control
        self._shutdown = shutdown
        self._upgrader = upgrader
        self._receiver = SocketReceiver(instance.sockets)
        self._current: list[int] = []
        self._free: list[int] = []  # metrics memory that no worker writes to any more
        self._stage = TakeoverStage.RECEIVING
        self._stop_signalled = self._stop_forwarded = float("-inf")
        self._deferred_stop: Callable[[], None] | None = None
        self.has_succeeded = False  # Whether this process has become the owner of the instance.
        instance.phase = Phase.TAKING_OVER
        instance.sockets.foreign_owned = True
        instance.controller_standby = True
        self._channel = Channel(
            socket.socket(fileno=fd), instance.loop, self._on_message, self._on_channel_closed
        )
        self._channel.send("hello", protocol=PROTOCOL)

    def _on_message(self, message: Message, fds: list[int]) -> None:
        kind = message["kind"]
        if kind == "stop" and self.is_duplicate_stop(forwarded=True):
            return
        if kind in FORWARDED_SIGNALS and self._upgrader.is_done:
            self._upgrader.forward_signal(kind)
            if kind in ("reload", "stop"):
                return  # Let our own workers finish draining.
        {
            "begin": self._on_initial_state,
            "sockets": self._on_sockets,
            "metrics": self._on_metrics_fds,
            "go": self._on_start_children,
            "edition": self._on_config_snapshot,
            "settings": self._on_settings,
            "forget": self._on_close_listeners,
            "control": self._on_control_handover,
            "yours": self._on_ownership_granted,
            "drained": self._on_predecessor_drained,
            "reload": self._on_reload,
            "stop": self._on_stop,
            "quit": self._on_immediate_stop,
            "reopen": self._on_reopen_logs,
            "abort": self._on_abort,
            "end": self._on_exit_request,
        }[kind](message, fds)

    # Receiving the state

    def _on_initial_state(self, message: Message, fds: list[int]) -> None:
        os.close(self._instance.invalidations)  # The workers of both versions must share them.
        self._instance.snapshot_fd, self._instance.invalidations = fds
        self._instance.stay_alive = message["stays"]
        self._upgrader.predecessor = self._channel
        self._instance.sockets.slots = message["workers"]
        self._on_settings(message, [])
        log.info("upgrade: taking over from process %d, build %s", os.getppid(), message["build"])

    def _on_settings(self, message: Message, _: list[int]) -> None:
        instance = self._instance
        instance.grace, instance.drain = message["grace"], message["drain"]
        instance.log = message["log"]
        daemon_log.apply_settings(message["log"])
        self._workers.send_settings()

    def _on_sockets(self, message: Message, fds: list[int]) -> None:
        try:
            new = self._receiver.receive(message, fds)
        except StartError as error:
            self.fail(error.message)
            return
        if self._stage is not TakeoverStage.RECEIVING:
            self._workers.distribute_sockets(new)

    def _on_metrics_fds(self, message: Message, fds: list[int]) -> None:
        (self._current if message["state"] == "current" else self._free).extend(fds)

    def _on_start_children(self, _: Message, __: list[int]) -> None:
        instance = self._instance
        if instance.phase is not Phase.TAKING_OVER:
            return
        free = self._free
        instance.slots = [
            WorkerSlot(number, free.pop() if free else None) for number in range(instance.sockets.slots)
        ]
        instance.retired_metrics = [*self._current, *free]
        self._stage = TakeoverStage.STARTING
        self._workers.start_missing()
        self._control.start()

    def _on_config_snapshot(self, _: Message, fds: list[int]) -> None:
        instance = self._instance
        if instance.snapshot_fd is not None:
            os.close(instance.snapshot_fd)
        instance.snapshot_fd = fds[0]
        self._workers.send_config_snapshot()

    def _on_close_listeners(self, message: Message, _: list[int]) -> None:
        close_listeners(self._instance, self._workers, message["addresses"])

    # Takeover steps

    def report_if_serving(self) -> None:
        """Send "serving" once all our workers are serving and our controller is on standby."""
        instance = self._instance
        controller = instance.controller
        if (
            self._stage is TakeoverStage.STARTING
            and instance.phase is Phase.TAKING_OVER
            and all(slot.serving_worker for slot in instance.slots)
            and controller is not None
            and controller.stage is ChildStage.CONNECTED
        ):
            self._stage = TakeoverStage.WAITING
            self._channel.send("serving")

    def _on_control_handover(self, message: Message, _: list[int]) -> None:
        if self._instance.phase is Phase.TAKING_OVER:
            self._control.activate(disk_failed=message["disk_failed"])

    def on_controller_ready(self) -> None:
        """Tell the old supervisor that our controller is ready."""
        if self._instance.phase is Phase.TAKING_OVER:
            self._channel.send("up")

    def _on_ownership_granted(self, _: Message, __: list[int]) -> None:
        if self._instance.phase is Phase.TAKING_OVER:
            self.has_succeeded = True
            self._instance.phase = Phase.SERVING
            self._instance.sockets.foreign_owned = False
            self._instance.predecessor_until = self._instance.loop.time() + self._instance.drain
            log.info("upgrade: this process has taken over the instance")
            self._workers.announce_if_all_serving()
            self._control.notify_takeover_complete()
            if self._deferred_stop is not None:
                self._deferred_stop()

    def _on_predecessor_drained(self, _: Message, __: list[int]) -> None:
        if self._instance.predecessor_until is not None:
            self._instance.predecessor_until = None
            for memory in self._instance.retired_metrics:
                MetricsWriter(memory)  # This zeroes the gauges, which no worker updates any more.

    def _on_channel_closed(self) -> None:
        """Handle the old supervisor's exit: take over if we have all its state, or else exit."""
        if self._instance.phase is not Phase.TAKING_OVER:
            self._on_predecessor_drained({}, [])
        elif self._stage is not TakeoverStage.RECEIVING:
            log.warning(
                "upgrade: the previous supervisor exited, so this process has taken over the instance"
            )
            self._on_ownership_granted({}, [])
            self._on_predecessor_drained({}, [])
            self._control.activate()
        else:
            self._instance.set_exit_status(1)

    # Failure and shutdown

    def fail(self, reason: str) -> None:
        """Report the failure, and leave the instance to the old supervisor."""
        if self._instance.phase is Phase.TAKING_OVER:
            self._channel.send("failed", reason=reason)
            self._roll_back()

    def defer_stop(self, drain: float | None) -> None:
        """
        Shut down as soon as this process owns the instance. `drain` overrides the timeout, in seconds.

        The new controller serves the admin API shortly before the old supervisor hands over the instance.
        The old supervisor is told at once, so that the request survives a rollback or our crash.
        """
        self._deferred_stop = lambda: self._shutdown.stop(drain)
        self._channel.send("stopping", drain=drain)

    def _on_abort(self, _: Message, __: list[int]) -> None:
        if self._instance.phase is Phase.TAKING_OVER:
            self._roll_back()

    def _on_exit_request(self, _: Message, __: list[int]) -> None:
        self._instance.set_exit_status(0)

    def _roll_back(self) -> None:
        log.warning("upgrade aborted: the new version finishes its in-flight requests and then exits")
        self._shutdown.drain_for_handover(len(self._current))  # Only we hold the sockets of any extra slots.
        self._control.hand_over(self._on_controller_standby, ROLLBACK_TIMEOUT_S)

    def _on_controller_standby(self) -> None:
        self._channel.send("released")
        self._shutdown.advance()

    def _on_reload(self, _: Message, __: list[int]) -> None:
        self._control.reload()

    def _on_stop(self, _: Message, __: list[int]) -> None:
        """Handle a forwarded stop. It is immediate if we do not own the instance."""
        if self._instance.phase in (Phase.TAKING_OVER, Phase.DRAINING):
            self._shutdown.stop_now()
        else:
            self._shutdown.stop(None)

    def _on_immediate_stop(self, _: Message, __: list[int]) -> None:
        self._shutdown.stop_now()

    def _on_reopen_logs(self, _: Message, __: list[int]) -> None:
        self._instance.reopen_logs()

    def is_duplicate_stop(self, *, forwarded: bool) -> bool:
        """
        Whether this stop duplicates one that has just arrived by the other route.

        `forwarded` is True for a stop forwarded by the old supervisor, and False for a signal.
        """
        now = self._instance.loop.time()
        if now - (self._stop_signalled if forwarded else self._stop_forwarded) < DUPLICATE_STOP_S:
            return True
        if forwarded:
            self._stop_forwarded = now
        else:
            self._stop_signalled = now
        return False
