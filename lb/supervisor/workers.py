"""Supervision of the workers: starting, restarting, and lending out a missing worker's sockets."""

import functools
import logging
import os
from typing import Protocol

from lb.ipc import channel
from lb.ipc import supervisor_messages as msg
from lb.supervisor.children import (
    HEARTBEAT_TIMEOUT_S,
    START_HEARTBEAT_TIMEOUT_S,
    Child,
    ChildStage,
    log_child_exit,
    log_crash_without_restart,
    retry_spawn_later,
)
from lb.supervisor.state import ChildEvents, InstanceState, Phase, WorkerSlot

log = logging.getLogger(__name__)

LEND_DELAY_S = 1.0  # seconds before another worker accepts on a missing worker's sockets
STARTABLE = (Phase.SERVING, Phase.STARTING, Phase.GRACE, Phase.TAKING_OVER)


class WorkerEvents(ChildEvents, Protocol):
    """The calls that `WorkerManager` makes to the supervisor."""

    def on_workers_ready(self) -> None:
        """Record that all workers are serving."""

    def on_worker_exit(self) -> None:
        """Continue a shutdown after a worker has exited."""


class WorkerManager:
    """Manages the worker process of every slot."""

    def __init__(self, instance: InstanceState, supervisor: WorkerEvents) -> None:
        self._instance = instance
        self._supervisor = supervisor
        self._announced = False
        self._quic_indexes = msg.QuicIndexes(None)

    # Starting and exiting

    def start(self, slot: WorkerSlot) -> None:
        instance = self._instance
        if instance.phase not in STARTABLE or slot.worker is not None:
            return
        try:
            slot.worker = Child(
                f"worker {slot.number}",
                ["lb.proxy.worker", "--slot", str(slot.number)],
                msg.FromWorker,
                lambda child, message, fds: self._on_message(slot, child, message, fds),
                lambda child: self._on_exit(slot, child),
                instance.fork_server.start,
            )
        except OSError as error:
            retry_spawn_later(instance.loop, functools.partial(self.start, slot), error)
        self._schedule_socket_loan(slot, LEND_DELAY_S)

    def start_missing(self) -> None:
        """Start a worker in every empty slot."""
        for slot in self._instance.slots:
            self.start(slot)

    def _on_exit(self, slot: WorkerSlot, child: Child) -> None:
        instance = self._instance
        slot.worker = None
        if instance.phase in (Phase.DRAINING, Phase.EXITING):
            log_crash_without_restart(child)
            self._supervisor.on_worker_exit()
            return
        if instance.phase is Phase.TAKING_OVER:
            self._supervisor.on_takeover_failure(f"its {child.name} {child.describe_exit()}")
            return
        wait = slot.backoff.next_delay(instance.loop.time() - child.started)
        log_child_exit(child, wait, slot.backoff)
        slot.restarts += 1
        for other in instance.slots:
            if other.borrower == slot.number:
                other.borrower = None
                self._schedule_socket_loan(other, 0.0)
        self._schedule_socket_loan(slot, LEND_DELAY_S)
        instance.loop.call_later(wait, self.start, slot)
        self._supervisor.report_workers()

    # Messages from workers

    def _on_message(self, slot: WorkerSlot, child: Child, message: msg.FromWorker, fds: list[int]) -> None:
        assert not fds, "internal error: a worker sent file descriptors"
        match message:
            case msg.Hello():
                child.heartbeat_timeout_s = START_HEARTBEAT_TIMEOUT_S
                if not self._supervisor.kill_if_build_differs(child, message):
                    child.stage = ChildStage.CONNECTED
                    self._supervisor.report_workers()
                    if self._instance.snapshot_fds and not self._instance.is_snapshot_inherited:
                        self._send_initial_state(slot, child)
            case msg.Heartbeat():
                self._supervisor.on_heartbeat(child, message)
            case msg.CannotTakeOver(reason):
                self._supervisor.on_takeover_failure(reason)
            case msg.Serving():
                child.stage = ChildStage.SERVING
                child.heartbeat_at = self._instance.loop.time()
                child.heartbeat_timeout_s = HEARTBEAT_TIMEOUT_S
                self._reclaim_sockets(slot)
                self._supervisor.report_workers()
                self.announce_if_all_serving()

    def announce_if_all_serving(self) -> None:
        """Announce, only once, that all workers are serving."""
        if self._announced or self._instance.phase is Phase.TAKING_OVER:
            return
        if all(slot.serving_worker for slot in self._instance.slots):
            self._announced = True
            log.info("%s", self.format_status())
            self._supervisor.on_workers_ready()

    def format_status(self) -> str:
        """Return a status line with the listen addresses and the number of workers."""
        count = len(self._instance.slots)
        addresses = ", ".join(self._instance.sockets.listeners()) or "no address"
        return f"serving on {addresses} with {count} worker{'' if count == 1 else 's'}"

    # Messages to workers

    def send_pending_initial_states(self) -> None:
        """Initialise the workers that started before the first config snapshot existed."""
        for slot in self._instance.slots:
            if slot.worker is not None and slot.worker.stage is ChildStage.CONNECTED:
                self._send_initial_state(slot, slot.worker)

    def _send_initial_state(self, slot: WorkerSlot, child: Child) -> None:
        instance = self._instance
        assert instance.snapshot_fds, "internal error: no config is loaded"
        child.stage = ChildStage.INITIALIZED
        shared = [
            instance.counts,
            instance.loads,
            instance.tables,
            instance.cache,
            instance.invalidations,
            instance.relay_rules,
        ]
        child.channel.send(
            msg.InitWorker(
                os.getpid(),
                instance.settings(),
                stopping=instance.phase is Phase.GRACE,
                taking_over=instance.phase is Phase.TAKING_OVER,
            ),
            [slot.metrics, *shared, *instance.snapshot_fds],
        )
        child.channel.send(self._quic_indexes)
        self._send_sockets(slot, slot.number, instance.sockets.listeners())
        self.connect_to_controller(slot)

    def connect_to_controller(self, slot: WorkerSlot) -> None:
        """Create a new socket pair between the controller and a slot's worker."""
        controller, worker = self._instance.controller, slot.worker
        if controller is None or not controller.is_initialized:
            return
        if worker is None or not worker.is_initialized:
            return
        ours, theirs = channel.make_frame_stream_socketpair()
        with ours, theirs:
            controller.channel.send(msg.Link(slot.number), [ours.fileno()])
            worker.channel.send(msg.Link(slot.number), [theirs.fileno()])

    def send_settings(self) -> None:
        """Send the settings that are not part of the config snapshot."""
        for worker in self._instance.workers():
            worker.channel.send(self._instance.settings())

    def update_quic_routing(self) -> None:
        """
        Let our workers reset the QUIC connections at every index that no worker of any version uses.

        During an upgrade, the other supervisor may take further indexes, so each worker resets only its own.
        """
        instance = self._instance
        if instance.sockets.udp_indexes() is None:
            return
        is_upgrading = instance.sockets.foreign_owned or instance.new_supervisor is not None
        self._quic_indexes = msg.QuicIndexes(
            None if is_upgrading else instance.sockets.steer_to_own_workers()
        )
        for worker in instance.workers():
            if worker.is_initialized:
                worker.channel.send(self._quic_indexes)

    def close_listeners(self, addresses: list[str], activated: list[str]) -> None:
        """Make the workers close removed listeners. The service manager keeps `activated` open."""
        for worker in self._instance.workers():
            if worker.is_initialized:
                worker.channel.send(msg.CloseQueues(addresses, activated))

    def close_accept_queues(self, slots: range) -> None:
        """Permanently close the accept queues of slots that the other supervisor does not have."""
        if slots:
            addresses, numbers = self._per_slot_addresses(), list(slots)
            for number in numbers:
                # Otherwise no worker would empty its queue.
                self._lend_sockets(self._instance.slots[number])
            for worker in self._instance.workers():
                if worker.is_initialized:
                    worker.channel.send(msg.CloseQueues(addresses, activated=[], slots=numbers))

    def drain(self, transfers_s: float) -> None:
        """Drain the serving workers, and kill the others. Steady transfers may take `transfers_s` seconds."""
        for slot in self._instance.slots:
            if slot.serving_worker is None:
                self._lend_sockets(slot)  # Otherwise its queued connections would be reset.
        for worker in self._instance.workers():
            if worker.is_serving:
                has_successor = self._instance.sockets.foreign_owned
                worker.channel.send(msg.DrainClients(self._instance.drain, has_successor, transfers_s))
            else:
                worker.kill()

    def kill_hung_worker(self, slot: WorkerSlot) -> None:
        """Kill an unresponsive worker, so that it is restarted. A starting one keeps its own time limit."""
        if slot.worker is not None and not slot.worker.is_serving:
            log.info("%s is still starting, so it keeps running and loads the config later", slot.worker.name)
        elif slot.worker is not None:
            log.error("%s (pid %d) is unresponsive: replacing it", slot.worker.name, slot.worker.pid)
            slot.worker.kill()

    # Accept queues

    def distribute_sockets(self, addresses: list[str]) -> None:
        """Pass the sockets of new addresses to the workers."""
        if addresses:
            self.update_quic_routing()
        for slot in self._instance.slots:
            self._send_sockets(slot, slot.number, addresses)
            if slot.borrower is not None:
                self._send_sockets(slot, slot.borrower, addresses)

    def _send_sockets(self, slot: WorkerSlot, to: int, addresses: list[str]) -> None:
        """Pass a slot's sockets to the worker in slot `to`, which may be a different slot."""
        worker = self._instance.slots[to].worker
        if worker is None or not worker.is_initialized:
            return
        bound = self._instance.sockets.bound
        for address in addresses:
            group = bound[address]
            if group.indexes is not None and to == slot.number:  # A UDP socket is never lent.
                message = msg.OpenQuicSocket(address, group.indexes[to], group.secret)
                worker.channel.send(message, [group.for_slot(to).fileno()])
        addresses = [address for address in addresses if bound[address].indexes is None]
        for start in range(0, len(addresses), channel.MESSAGE_FDS_MAX):
            batch = addresses[start : start + channel.MESSAGE_FDS_MAX]
            fds = [bound[address].for_slot(slot.number).fileno() for address in batch]
            worker.channel.send(msg.OpenQueues(slot.number, batch), fds)

    def _schedule_socket_loan(self, slot: WorkerSlot, wait: float) -> None:
        if slot.lend_timer is None and slot.borrower is None:
            slot.lend_timer = self._instance.loop.call_later(wait, self._lend_sockets, slot)

    def _lend_sockets(self, slot: WorkerSlot) -> None:
        """Let another worker accept on a slot's sockets, unless its own worker is now serving."""
        if slot.lend_timer is not None:
            slot.lend_timer.cancel()
            slot.lend_timer = None
        if slot.serving_worker is not None or slot.borrower is not None or not self._per_slot_addresses():
            return
        slots = self._instance.slots
        serving = [each.number for each in slots if each.serving_worker is not None]
        if not serving:
            self._schedule_socket_loan(slot, LEND_DELAY_S)
            return
        borrowers = [each.borrower for each in slots]
        slot.borrower = min(serving, key=lambda number: (borrowers.count(number), number))
        log.warning(
            "worker %d is temporarily accepting connections for worker %d", slot.borrower, slot.number
        )
        self._send_sockets(slot, slot.borrower, self._per_slot_addresses())
        self._supervisor.report_workers()

    def _reclaim_sockets(self, slot: WorkerSlot) -> None:
        """Stop lending a slot's sockets, now that its own worker is serving."""
        if slot.lend_timer is not None:
            slot.lend_timer.cancel()
            slot.lend_timer = None
        if slot.borrower is not None:
            borrower = self._instance.slots[slot.borrower].worker
            if borrower is not None:
                borrower.channel.send(msg.ReturnQueues(slot.number))
            slot.borrower = None

    def _per_slot_addresses(self) -> list[str]:
        """Return the addresses that have one accept queue per slot. The others need no lending."""
        sockets = self._instance.sockets
        groups = ((address, sockets.bound[address]) for address in sockets.listeners())
        return [address for address, group in groups if not group.shared and group.indexes is None]
