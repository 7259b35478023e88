"""Supervision of the controller process: restarts, initial state, and the requests it sends."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from lb.errors import StartError
from lb.ipc import channel as link
from lb.ipc.channel import Message
from lb.ipc.child import EXIT_DISK_FAILED
from lb.supervisor.children import (
    Backoff,
    Child,
    ChildStage,
    no_first_process,
    say_end,
    say_no_process,
)
from lb.supervisor.handover import pieces
from lb.supervisor.state import Instance, Phase, Slot
from lb.supervisor.workers import Workers
from lb.telemetry import daemon_log

if TYPE_CHECKING:
    from lb.supervisor import Supervisor

log = logging.getLogger(__name__)

HAND_OVER_SECONDS = 10.0  # for the controller to release everything and transfer leadership
TASKS_MAX = 256  # concurrent bind requests; the controller sends one at a time


class Control:
    """Manages the controller process and handles its messages."""

    def __init__(self, instance: Instance, workers: Workers, supervisor: Supervisor) -> None:
        self._instance = instance
        self._workers = workers
        self._supervisor = supervisor
        self._backoff = Backoff()
        # how the last one exited; any disk failure on this log
        self._end, self._disk_failed = "", False
        self._reload_waits = False  # A reload was requested while there was no controller.
        self._reload_runs = False  # The service manager is waiting for a reload to finish.
        self._on_gone: Callable[[], None] | None = None  # callback for a pending `hand_over`
        self._tasks: set[asyncio.Task[None]] = set()
        self._binding = asyncio.Lock()

    # Starting and exiting

    def start(self) -> None:
        instance = self._instance
        if instance.phase is Phase.ENDING or instance.controller is not None:
            return
        if instance.control_elsewhere and instance.phase is not Phase.TAKING:
            return
        try:
            instance.controller = Child(
                "the controller",
                ["lb.control", "--config", instance.config_path],
                self._on_message,
                self._ended,
                instance.fork_server.start,
            )
        except OSError as error:
            if instance.phase is Phase.STARTING:
                raise no_first_process(error) from error
            say_no_process(instance.loop, self.start, error)

    def _ended(self, child: Child) -> None:
        instance = self._instance
        instance.controller = None
        self._end = child.end_in_words()
        self._disk_failed |= child.status == EXIT_DISK_FAILED
        awaited = self._on_gone is not None
        if self._reload_runs:
            self._end_reload(f"the controller {self._end}")
        self._let_go()
        if instance.phase is Phase.ENDING:
            self._supervisor.controller_gone()
        elif awaited:
            return
        elif instance.phase is Phase.TAKING:
            self._supervisor.failed_to_take_over(f"its controller {self._end}")
        elif instance.phase is Phase.STARTING:
            self._fail_start(child)
        elif not instance.control_elsewhere:
            wait = self._backoff.wait_after(instance.loop.time() - child.started)
            say_end(child, wait, self._backoff)
            instance.loop.call_later(wait, self.start)

    def _fail_start(self, child: Child) -> None:
        """Exit with the controller's status. It has reported the reason unless it was killed."""
        self._instance.phase = Phase.ENDING
        status = child.status or 1
        if status < 0:
            log.error("cannot start: the controller %s", child.end_in_words())
            status = 1
        for worker in self._instance.workers():
            worker.kill()
        self._instance.finish(status)

    # Handover during an upgrade

    @property
    def disk_failed(self) -> bool:
        """Whether any of our controllers failed to make the replicated log durable."""
        return self._disk_failed

    @property
    def reload_waits(self) -> bool:
        """Whether a reload is pending because no controller was available."""
        return self._reload_waits

    def hand_over(self, gone: Callable[[], None], seconds: float = HAND_OVER_SECONDS) -> None:
        """
        Make the controller release everything, suspend restarts, and then call `gone`.

        The controller stays alive on standby, because its code may no longer be on disk if it is
        needed again. It is killed if it has not released everything within `seconds`.
        """
        instance = self._instance
        instance.control_elsewhere = True
        controller = instance.controller
        if controller is None:
            gone()
            return
        self._on_gone = gone
        if controller.welcomed:
            controller.channel.send("rest")
            controller.standing = (
                ChildStage.STARTED
            )  # So that messages wait for the next controller.
            instance.loop.call_later(seconds, self._insist, controller)
        else:
            controller.kill()

    def _insist(self, controller: Child) -> None:
        if self._on_gone is not None and self._instance.controller is controller:
            log.error("%s did not exit in time: killed", controller.name)
            controller.kill()

    def dismiss(self) -> None:
        """Stop a standby controller that is no longer needed."""
        if self._instance.controller is not None:
            self._instance.controller.channel.send("stop")

    def _let_go(self) -> None:
        if self._on_gone is not None:
            gone, self._on_gone = self._on_gone, None
            gone()

    def begin(self, *, disk_failed: bool = False) -> None:
        """Activate our controller, now that no other supervisor's controller is active."""
        instance = self._instance
        instance.control_elsewhere = False
        self._disk_failed |= disk_failed
        controller = instance.controller
        if controller is None:
            self.start()
        elif controller.standing is ChildStage.GREETED:
            self._welcome(controller)

    def own(self) -> None:
        """Tell the controller that this supervisor now owns the instance."""
        if self._instance.controller is not None:
            self._instance.controller.channel.send("yours")

    # Messages to the controller

    def reload(self) -> None:
        """Reload the config file, now or as soon as a controller is available."""
        controller = self._instance.controller
        if controller is not None and controller.welcomed:
            controller.channel.send("reload")
        else:
            self._reload_waits = True
            log.warning(
                "reload postponed until the controller has restarted (the controller is "
                "the process that loads the config)"
            )

    def tell_workers(self) -> None:
        """Send the state of each worker slot to the controller."""
        controller = self._instance.controller
        if controller is None or not controller.welcomed:
            return
        controller.channel.send(
            "workers",
            workers=[
                {
                    "slot": slot.number,
                    "pid": 0 if slot.worker is None else slot.worker.pid,
                    "up": slot.serving is not None,
                    "restarts": slot.restarts,
                }
                for slot in self._instance.slots
            ],
        )

    def _welcome(self, child: Child) -> None:
        instance = self._instance
        child.standing = ChildStage.WELCOMED
        child.channel.send(
            "welcome",
            [] if instance.edition is None else [instance.edition],
            stopping=instance.phase in (Phase.GRACE, Phase.DRAINING),
            held={address: held.own for address, held in instance.sockets.held.items()},
            ended=self._end,
            upgrade=instance.upgrade,
            taking=instance.phase is Phase.TAKING,
            slots=len(instance.slots),
            disk_failed=self._disk_failed,
            pid=os.getpid(),
            age=instance.loop.time() - instance.started,
        )
        self._tell_metrics()
        self.tell_workers()
        for slot in instance.slots:
            self._workers.connect(slot)
        if self._reload_waits:
            self._reload_waits = False
            child.channel.send("reload")

    def _tell_metrics(self) -> None:
        controller, slots = self._instance.controller, self._instance.slots
        if controller is None or not controller.welcomed:
            return
        memories = [(slot.number, slot.metrics) for slot in slots]
        # Counters from before an upgrade have no slot, but still count towards the totals.
        memories += [(-1 - number, fd) for number, fd in enumerate(self._instance.retired)]
        for start in range(0, len(memories), link.MESSAGE_FDS_MAX):
            some = memories[start : start + link.MESSAGE_FDS_MAX]
            controller.channel.send(
                "metrics", [fd for _, fd in some], slots=[number for number, _ in some]
            )

    # Messages from the controller

    def _on_message(self, child: Child, message: Message, fds: list[int]) -> None:
        {
            "hello": self._hear_hello,
            "beat": self._hear_beat,
            "settings": self._settings,
            "bind": self._bind_soon,
            "forget": self._forget,
            "edition": self._keep_edition,
            "restart": self._restart,
            "stop": self._stop,
            "upgrade": self._upgrade,
            "up": self._up,
            "reloading": self._reloading,
            "reloaded": self._reloaded,
        }[message["kind"]](child, message, fds)

    def _hear_hello(self, child: Child, message: Message, _: list[int]) -> None:
        if self._supervisor.refused(child, message):
            return
        child.standing = ChildStage.GREETED
        self._let_go()  # A controller sends "hello" again when it enters standby.
        if not self._instance.control_elsewhere and child.standing is ChildStage.GREETED:
            self._welcome(child)
        self._supervisor.tell_workers()

    def _hear_beat(self, child: Child, message: Message, _: list[int]) -> None:
        self._supervisor.on_beat(child, message)

    def _stop(self, _: Child, message: Message, __: list[int]) -> None:
        self._supervisor.stop_asked(message["drain"])

    def _upgrade(self, _: Child, message: Message, __: list[int]) -> None:
        self._supervisor.upgrade_asked(message["id"])

    def _up(self, _: Child, message: Message, __: list[int]) -> None:
        self._disk_failed &= message["in_doubt"]  # Otherwise the failed log was duly removed.
        self._supervisor.controller_up()

    def _settings(self, _: Child, message: Message, __: list[int]) -> None:
        instance = self._instance
        instance.grace, instance.drain = message["grace"], message["drain"]
        instance.log = message["log"]
        daemon_log.adopt(message["log"])
        self._supervisor.changed(
            "settings",
            grace=instance.grace,
            drain=instance.drain,
            log=instance.log,
        )
        if not instance.slots:
            # The worker count changes only in an upgrade, because each slot has its own sockets.
            instance.sockets.slots = message["workers"]
            instance.slots = [Slot(number) for number in range(message["workers"])]
            self._tell_metrics()
        self._workers.settle()

    def _bind_soon(self, child: Child, message: Message, _: list[int]) -> None:
        assert len(self._tasks) < TASKS_MAX, (
            "internal error: too many controller requests are pending"
        )
        task = self._instance.loop.create_task(self._bind(child, message))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _bind(self, child: Child, message: Message) -> None:
        """Bind the requested addresses, pass the listeners to the workers, and reply."""
        own, sockets = message["own"], self._instance.sockets
        async with self._binding:
            new: list[str] = []
            try:
                new = await sockets.ensure(message["addresses"])
                await sockets.ensure(own, own=True)
            except StartError as error:
                sockets.forget(new)
                child.channel.send("bound", id=message["id"], error=error.message, hint=error.hint)
                return
        self._workers.deal(new)
        for entries, fds in pieces(sockets, new):
            self._supervisor.changed("sockets", fds, entries=entries)
        child.channel.send(
            "bound",
            [sockets.held[address].of(0).fileno() for address in own],
            id=message["id"],
            error="",
            hint="",
        )
        if self._instance.phase is Phase.STARTING:
            self._workers.start_missing()

    def _forget(self, _: Child, message: Message, __: list[int]) -> None:
        forget(self._instance, self._workers, message["addresses"])
        self._supervisor.changed("forget", addresses=message["addresses"])

    def _reloading(self, _: Child, __: Message, ___: list[int]) -> None:
        self._reload_runs = True
        self._supervisor.reloading()

    def _reloaded(self, _: Child, message: Message, __: list[int]) -> None:
        self._end_reload(message["error"])

    def _end_reload(self, error: str) -> None:
        self._reload_runs = False
        if self._instance.phase is Phase.SERVING:  # Do not report readiness during shutdown.
            self._supervisor.reloaded(error)

    def _keep_edition(self, _: Child, __: Message, fds: list[int]) -> None:
        instance = self._instance
        if instance.edition is not None:
            os.close(instance.edition)
        instance.edition = fds[0]
        self._supervisor.changed("edition", fds)
        if instance.phase is Phase.STARTING:
            instance.phase = Phase.SERVING
            self._workers.welcome_all()

    def _restart(self, _: Child, message: Message, __: list[int]) -> None:
        self._workers.replace(self._instance.slots[message["slot"]])


def forget(instance: Instance, workers: Workers, addresses: list[str]) -> None:
    """Close the listening sockets for `addresses`, in the supervisor and in the workers."""
    held = instance.sockets.held
    given = [address for address in addresses if address in held and held[address].given]
    instance.sockets.forget(addresses)
    workers.forget(addresses, given)
