"""
The new supervisor's side of an in-place upgrade. See `handover` for the protocol.

It receives the sockets, the cache, the metrics memory and the config snapshot. Its controller loads the
config again, and then waits until the old controller has released the data directory. Its workers serve only
with a snapshot from that controller. Until it owns the instance, any failure makes it finish its
in-flight requests and exit.
"""

import logging
import os
import socket
from collections.abc import Callable
from enum import Enum

from lb.errors import StartError
from lb.ipc import supervisor_messages as msg
from lb.ipc.cache_format import CACHE_FORMAT
from lb.ipc.channel import Channel
from lb.supervisor import handover
from lb.supervisor.children import ChildStage
from lb.supervisor.controller import ControllerManager, close_listeners
from lb.supervisor.shutdown import Shutdown
from lb.supervisor.state import InstanceState, Phase, WorkerSlot
from lb.supervisor.upgrade_old import Upgrader
from lb.supervisor.workers import WorkerManager
from lb.telemetry.metrics import MetricsWriter

log = logging.getLogger(__name__)

ROLLBACK_TIMEOUT_S = 2.0  # Seconds for our controller to release the data_dir while the old one waits.
# A terminal signals both supervisors, so a direct and a forwarded stop within this many seconds
# count as one.
DUPLICATE_STOP_S = 1.0
ORPHANS_WAIT_S = 5.0  # Workers close their QUIC connections a second after their supervisor has died.


class TakeoverStage(Enum):
    """The progress of the takeover."""

    RECEIVING = "receiving"  # The old supervisor is sending its state.
    STARTING = "starting"  # Our children are starting, and the controller is loading the config.
    WAITING = "waiting"  # Our children are prepared; the old controller is still active.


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
        self._receiver = handover.SocketReceiver(instance.sockets)
        self._current: list[int] = []
        self._free: list[int] = []  # metrics memory that no worker writes to any more
        self._stage = TakeoverStage.RECEIVING
        self._stop_signalled = self._stop_forwarded = float("-inf")
        self._deferred_stop: Callable[[], None] | None = None
        self.has_succeeded = False  # Whether this process has become the owner of the instance.
        instance.phase = Phase.TAKING_OVER
        instance.sockets.foreign_owned = True
        instance.controller_standby = True
        instance.is_snapshot_inherited = True
        self._channel = Channel(
            socket.socket(fileno=fd),
            instance.loop,
            handover.FromOld,
            self._on_message,
            self._on_channel_closed,
        )
        self._channel.send(handover.Hello(handover.PROTOCOL))

    def _on_message(self, message: handover.FromOld, fds: list[int]) -> None:  # noqa: C901, PLR0912
        match message:
            case handover.Begin():
                self._on_initial_state(message, fds)
            case handover.Cache():
                self._on_cache(message, fds[0])
            case msg.Settings():
                self._instance.apply_settings(message)
                self._workers.send_settings()
            case handover.Sockets():
                self._on_sockets(message, fds)
            case handover.Counters(retired):
                (self._free if retired else self._current).extend(fds)
            case handover.StartChildren():
                self._on_start_children()
            case msg.Snapshot():
                self._instance.replace_snapshot(fds)
            case msg.Unbind(addresses):
                close_listeners(self._instance, self._workers, addresses)
            case handover.TakeControl(disk_failed):
                if self._instance.phase is Phase.TAKING_OVER:
                    # The old controller's last snapshot has arrived, and lists all purges that it confirmed.
                    self._control.activate(disk_failed=disk_failed, keeps_cache=True)
            case msg.HandoverComplete():
                self._on_ownership_granted()
            case handover.StillDraining(indexes):
                self._set_predecessor_indexes(indexes)
            case handover.Drained():
                self._set_predecessor_indexes([])
                self._on_predecessor_drained()
            case handover.Abort():
                if self._instance.phase is Phase.TAKING_OVER:
                    self._roll_back()
            case handover.Exit():
                self._instance.set_exit_status(0)
            case _:
                self._on_signal(message)

    def _on_signal(self, message: handover.Signal) -> None:
        if isinstance(message, handover.Stop) and self.is_duplicate_stop(forwarded=True):
            return
        if self._upgrader.is_done:  # The signal must reach the newest supervisor.
            self._upgrader.forward_signal(message)
            if isinstance(message, msg.Reload | handover.Stop):
                return  # Let our own workers finish draining.
        match message:
            case msg.Reload():
                self._control.reload()
            case msg.ReopenLogs():
                self._instance.reopen_logs()
            case handover.Stop() if self._instance.phase not in (Phase.TAKING_OVER, Phase.DRAINING):
                self._shutdown.stop(None)
            case handover.Stop() | msg.StopNow():  # A stop is immediate if we do not own the instance.
                self._shutdown.stop_now()

    # Receiving the state

    def _on_initial_state(self, message: handover.Begin, fds: list[int]) -> None:
        os.close(self._instance.invalidations)  # The workers of both versions must share them.
        os.close(self._instance.relay_rules)
        self._instance.invalidations, self._instance.relay_rules, *self._instance.snapshot_fds = fds
        self._instance.stay_alive = message.stay_alive
        self._instance.predecessor = self._channel
        self._instance.sockets.slots = message.settings.workers
        self._instance.apply_settings(message.settings)
        log.info("upgrade: taking over from process %d, build %s", os.getppid(), message.build)

    def _on_cache(self, message: handover.Cache, fd: int) -> None:
        if message.format == CACHE_FORMAT:
            self._instance.cache, fd = fd, self._instance.cache
            if os.fstat(self._instance.cache).st_size:  # It is empty unless a route has used the cache.
                log.info("upgrade: taking over the cache")
        else:
            log.info("upgrade: this version has another cache format, so the cache starts empty")
        os.close(fd)

    def _on_sockets(self, message: handover.Sockets, fds: list[int]) -> None:
        try:
            new = self._receiver.receive(message, fds)
        except StartError as error:
            self.fail(error.message)
            return
        if self._stage is not TakeoverStage.RECEIVING:
            self._workers.distribute_sockets(new)

    def _on_start_children(self) -> None:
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

    # Takeover steps

    def report_if_prepared(self) -> None:
        """Send `Serving` once all our workers are running and our controller has accepted the config."""
        instance = self._instance
        if (
            self._stage is TakeoverStage.STARTING
            and instance.phase is Phase.TAKING_OVER
            and all(slot.worker and slot.worker.stage is ChildStage.CONNECTED for slot in instance.slots)
            and self._control.has_accepted_config
        ):
            self._stage = TakeoverStage.WAITING
            self._channel.send(msg.Serving())

    def on_controller_ready(self) -> None:
        """Tell the old supervisor that our controller is ready."""
        if self._instance.phase is Phase.TAKING_OVER:
            self._channel.send(msg.ControllerReady())

    def _on_ownership_granted(self) -> None:
        if self._instance.phase is Phase.TAKING_OVER:
            self.has_succeeded = True
            self._instance.phase = Phase.SERVING
            self._instance.sockets.foreign_owned = False
            self._workers.update_quic_routing()
            self._instance.predecessor_until = self._instance.loop.time() + self._instance.drain
            log.info("upgrade: this process has taken over the instance")
            self._workers.announce_if_all_serving()
            self._control.notify_takeover_complete()
            if self._deferred_stop is not None:
                self._deferred_stop()

    def _set_predecessor_indexes(self, indexes: list[int]) -> None:
        self._instance.sockets.predecessor_indexes = set(indexes)
        self._workers.update_quic_routing()

    def _on_predecessor_drained(self) -> None:
        if self._instance.predecessor_until is not None:
            log.info("upgrade: the old workers have exited")
            self._instance.predecessor_until = None
            for memory in self._instance.retired_metrics:
                MetricsWriter(memory)  # This zeroes the gauges, which no worker updates any more.
            self._control.send_worker_states()
            self._upgrader.on_old_workers_exit()

    def _on_channel_closed(self) -> None:
        """Handle the old supervisor's exit: take over if we have all its state, or else exit."""
        if self._instance.phase is Phase.TAKING_OVER or self._instance.predecessor_until is not None:
            self._shutdown.expect_orphans()
        if self._instance.sockets.predecessor_indexes:
            self._instance.loop.call_later(ORPHANS_WAIT_S, self._set_predecessor_indexes, [])
        if self._instance.phase is not Phase.TAKING_OVER:
            self._on_predecessor_drained()
        elif self._stage is not TakeoverStage.RECEIVING:
            log.warning(
                "upgrade: the previous supervisor exited, so this process has taken over the instance"
            )
            self._on_ownership_granted()
            self._on_predecessor_drained()
            self._control.activate()
        else:
            self._instance.set_exit_status(1)

    # Failure and shutdown

    def fail(self, reason: str) -> None:
        """Report the failure, and leave the instance to the old supervisor."""
        if self._instance.phase is Phase.TAKING_OVER:
            self._channel.send(handover.Failed(reason))
            self._roll_back()

    def defer_stop(self, drain: float | None) -> None:
        """
        Shut down as soon as this process owns the instance. `drain` overrides the timeout, in seconds.

        The new controller serves the admin API shortly before the old supervisor hands over the instance.
        The old supervisor is told at once, so that the request survives a rollback or our crash.
        """
        self._deferred_stop = lambda: self._shutdown.stop(drain)
        self._channel.send(msg.StopRequest(drain))

    def _roll_back(self) -> None:
        log.warning("upgrade aborted: the new version finishes its in-flight requests and then exits")
        self._shutdown.drain_for_handover(len(self._current))  # Only we hold the sockets of any extra slots.
        self._control.hand_over(self._on_controller_standby, ROLLBACK_TIMEOUT_S)

    def _on_controller_standby(self) -> None:
        # A controller that enters standby empties the cache if it has purged. One that has died could not.
        self._channel.send(handover.Released(keeps_cache=self._instance.controller is not None))
        self._shutdown.advance()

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
