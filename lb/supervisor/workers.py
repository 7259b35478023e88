"""Supervision of the workers: starting, restarting, and lending out a missing worker's sockets."""

from __future__ import annotations

import functools
import logging
from typing import TYPE_CHECKING

from lb.ipc import channel as link
from lb.ipc.channel import Message
from lb.supervisor.children import Child, ChildStage, say_end, say_no_process
from lb.supervisor.state import Instance, Phase, Slot

if TYPE_CHECKING:
    from lb.supervisor import Supervisor

log = logging.getLogger(__name__)

LEND_AFTER = 1.0  # seconds before another worker accepts on a missing worker's sockets
STARTABLE = (Phase.SERVING, Phase.STARTING, Phase.GRACE, Phase.TAKING)


class Workers:
    """Manages the worker process of every slot."""

    def __init__(self, instance: Instance, supervisor: Supervisor) -> None:
        self._instance = instance
        self._supervisor = supervisor
        self._announced = False

    # Starting and exiting

    def start(self, slot: Slot) -> None:
        instance = self._instance
        if instance.phase not in STARTABLE or slot.worker is not None:
            return
        try:
            slot.worker = Child(
                f"worker {slot.number}",
                ["lb.proxy.worker", "--slot", str(slot.number)],
                lambda child, message, fds: self._on_message(slot, child, message, fds),
                lambda child: self._ended(slot, child),
                instance.fork_server.start,
            )
        except OSError as error:
            say_no_process(instance.loop, functools.partial(self.start, slot), error)
        self._plan_lending(slot, LEND_AFTER)

    def start_missing(self) -> None:
        """Start a worker in every empty slot."""
        for slot in self._instance.slots:
            if slot.worker is None:
                self.start(slot)

    def _ended(self, slot: Slot, child: Child) -> None:
        instance = self._instance
        slot.worker = None
        if instance.phase in (Phase.DRAINING, Phase.ENDING):
            self._supervisor.worker_gone()
            return
        if instance.phase is Phase.TAKING:
            self._supervisor.failed_to_take_over(f"its {child.name} {child.end_in_words()}")
            return
        wait = slot.backoff.wait_after(instance.loop.time() - child.started)
        say_end(child, wait, slot.backoff)
        slot.restarts += 1
        for other in instance.slots:
            if other.borrower == slot.number:
                other.borrower = None
                self._plan_lending(other, 0.0)
        self._plan_lending(slot, LEND_AFTER)
        instance.loop.call_later(wait, self.start, slot)
        self._supervisor.tell_workers()

    # Messages from workers

    def _on_message(self, slot: Slot, child: Child, message: Message, fds: list[int]) -> None:
        assert not fds, "internal error: a worker sent file descriptors"
        match message["kind"]:
            case "hello":
                if not self._supervisor.refused(child, message):
                    child.standing = ChildStage.GREETED
                    self._supervisor.tell_workers()
                    if self._instance.edition is not None:
                        self._welcome(slot, child)
            case "beat":
                self._supervisor.on_beat(child, message)
            case "serving":
                child.standing = ChildStage.SERVING
                self._take_back(slot)
                self._supervisor.tell_workers()
                self.say_serving()
            case kind:
                log.error(
                    "%s sent an unknown message type %r to the supervisor process", child.name, kind
                )

    def say_serving(self) -> None:
        """Announce, only once, that all workers are serving."""
        if self._announced or self._instance.phase is Phase.TAKING:
            return
        if all(slot.serving for slot in self._instance.slots):
            self._announced = True
            log.info("%s", self.in_words())
            self._supervisor.all_serve()

    def in_words(self) -> str:
        """Return a status line with the listen addresses and the number of workers."""
        count = len(self._instance.slots)
        where = ", ".join(self._instance.sockets.listeners()) or "no address"
        return f"serving on {where} with {count} worker{'' if count == 1 else 's'}"

    # Messages to workers

    def welcome_all(self) -> None:
        """Initialise the workers that started before the first config snapshot existed."""
        for slot in self._instance.slots:
            if slot.worker is not None and slot.worker.standing is ChildStage.GREETED:
                self._welcome(slot, slot.worker)

    def _welcome(self, slot: Slot, child: Child) -> None:
        instance = self._instance
        assert instance.edition is not None, "internal error: no config is loaded"
        child.standing = ChildStage.WELCOMED
        child.channel.send(
            "welcome",
            [slot.metrics, instance.edition, instance.tables],
            slot=slot.number,
            workers=len(instance.slots),
            drain=instance.drain,
            log=instance.log,
            stopping=instance.phase is Phase.GRACE,
        )
        self._deal(slot, slot.number, instance.sockets.listeners())
        self.connect(slot)

    def connect(self, slot: Slot) -> None:
        """Create a new socket pair between the controller and a slot's worker."""
        controller, worker = self._instance.controller, slot.worker
        if controller is None or not controller.welcomed:
            return
        if worker is None or not worker.welcomed:
            return
        ours, theirs = link.make_stream()
        with ours, theirs:
            controller.channel.send("link", [ours.fileno()], slot=slot.number)
            worker.channel.send("link", [theirs.fileno()])

    def settle(self) -> None:
        """Send the settings that are not part of the config snapshot."""
        for worker in self._instance.workers():
            worker.channel.send("settings", drain=self._instance.drain, log=self._instance.log)

    def pass_edition(self) -> None:
        """Send the latest config snapshot, during an upgrade when no controller does so."""
        edition = self._instance.edition
        assert edition is not None, "internal error: no config is loaded"
        for worker in self._instance.workers():
            if worker.welcomed:
                worker.channel.send("edition", [edition])

    def forget(self, addresses: list[str], given: list[str]) -> None:
        """Make the workers close removed listeners. The service manager keeps `given` open."""
        for worker in self._instance.workers():
            if worker.welcomed:
                worker.channel.send("forget", addresses=addresses, given=given, slots=None)

    def close_queues(self, slots: range) -> None:
        """Permanently close the accept queues of slots that the other supervisor does not have."""
        if slots:
            addresses, numbers = self._own_queues(), list(slots)
            for number in numbers:
                # Otherwise no worker would empty its queue.
                self._lend(self._instance.slots[number])
            for worker in self._instance.workers():
                if worker.welcomed:
                    worker.channel.send("forget", addresses=addresses, given=[], slots=numbers)

    def drain(self) -> None:
        """Drain the serving workers, and kill those that are not serving yet."""
        for slot in self._instance.slots:
            if slot.serving is None:
                self._lend(slot)  # Otherwise its queued connections would be reset.
        for worker in self._instance.workers():
            if worker.serving:
                followed = self._instance.sockets.theirs
                worker.channel.send("drain", seconds=self._instance.drain, followed=followed)
            else:
                worker.kill()

    def replace(self, slot: Slot) -> None:
        """Kill an unresponsive worker, so that it is restarted."""
        if slot.worker is not None:
            log.error(
                "%s (pid %d) is unresponsive: replacing it", slot.worker.name, slot.worker.pid
            )
            slot.worker.kill()

    # Accept queues

    def deal(self, addresses: list[str]) -> None:
        """Pass the sockets of new addresses to the workers."""
        for slot in self._instance.slots:
            self._deal(slot, slot.number, addresses)
            if slot.borrower is not None:
                self._deal(slot, slot.borrower, addresses)

    def _deal(self, slot: Slot, to: int, addresses: list[str]) -> None:
        """Pass a slot's sockets to the worker in slot `to`, which may be a different slot."""
        worker = self._instance.slots[to].worker
        if worker is None or not worker.welcomed:
            return
        held = self._instance.sockets.held
        for start in range(0, len(addresses), link.MESSAGE_FDS_MAX):
            some = addresses[start : start + link.MESSAGE_FDS_MAX]
            worker.channel.send(
                "sockets",
                [held[address].of(slot.number).fileno() for address in some],
                open=[[address, slot.number] for address in some],
            )

    def _plan_lending(self, slot: Slot, wait: float) -> None:
        if slot.lend_timer is None and slot.borrower is None:
            slot.lend_timer = self._instance.loop.call_later(wait, self._lend, slot)

    def _lend(self, slot: Slot) -> None:
        """Let another worker accept on a slot's sockets, unless its own worker is now serving."""
        if slot.lend_timer is not None:
            slot.lend_timer.cancel()
            slot.lend_timer = None
        if slot.serving is not None or slot.borrower is not None or not self._own_queues():
            return
        slots = self._instance.slots
        able = [each.number for each in slots if each.serving is not None]
        if not able:
            self._plan_lending(slot, LEND_AFTER)
            return
        taken = [each.borrower for each in slots]
        slot.borrower = min(able, key=lambda number: (taken.count(number), number))
        log.warning(
            "worker %d is temporarily accepting connections for worker %d",
            slot.borrower,
            slot.number,
        )
        self._deal(slot, slot.borrower, self._own_queues())
        self._supervisor.tell_workers()

    def _take_back(self, slot: Slot) -> None:
        """Stop lending a slot's sockets, now that its own worker is serving."""
        if slot.lend_timer is not None:
            slot.lend_timer.cancel()
            slot.lend_timer = None
        if slot.borrower is not None:
            borrower = self._instance.slots[slot.borrower].worker
            if borrower is not None:
                borrower.channel.send("return", slot=slot.number)
            slot.borrower = None

    def _own_queues(self) -> list[str]:
        """Return the addresses that have one accept queue per slot. The others need no lending."""
        sockets = self._instance.sockets
        return [address for address in sockets.listeners() if not sockets.held[address].shared]
