"""
The supervisor: the main process of `lb run`, comparable to nginx's master process.

It owns everything that must survive a crash: the listening sockets, the latest worker config
snapshot ("edition") and the metrics memory. It starts the controller and the workers, restarts them
when they exit, and handles signals. It knows nothing about configuration, backends or HTTP, so
faults in those areas cannot crash it.

This module connects the components; `instance` holds their shared state.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence

import uvloop

from lb.errors import OperatorError, StartError, reason_of
from lb.ipc.build_id import BUILD
from lb.ipc.channel import Message
from lb.ipc.child import (
    FOR_THE_SUPERVISOR,
    open_standard_ones,
    refuse_optimised,
    take_descriptors,
    tell,
)
from lb.supervisor.children import RUNNING, Child, silent_after_beat
from lb.supervisor.controller import Control
from lb.supervisor.fork_server import ForkServer
from lb.supervisor.reaper import take_orphans
from lb.supervisor.shutdown import Stopping
from lb.supervisor.state import Instance, Phase
from lb.supervisor.systemd import ServiceManager, given_sockets, is_watched
from lb.supervisor.upgrade_new import TakingOver
from lb.supervisor.upgrade_old import Upgrading
from lb.supervisor.workers import Workers
from lb.support.linux import REFUSED
from lb.telemetry import daemon_log

log = logging.getLogger(__name__)


class Supervisor:
    """Connects the supervisor's components. `main` runs for the lifetime of the instance."""

    def __init__(
        self, config_path: str, fd: int | None, fork_server: ForkServer, *, stays: bool
    ) -> None:
        loop = asyncio.get_running_loop()
        instance = Instance(
            config_path, loop.time(), loop, loop.create_future(), fork_server, stays=stays
        )
        instance.managed = bool(os.environ.get("NOTIFY_SOCKET"))
        self._instance = instance
        self._workers = Workers(instance, self)
        self._control = Control(instance, self._workers, self)
        self._stopping = Stopping(instance, self._workers, self)
        self._service = ServiceManager(os.environ, loop)
        self._upgrading = Upgrading(instance, self._control, self._stopping, self._service)
        self._before_ready = {"the controller", "all workers"}
        self._taking: TakingOver | None = None
        if fd is not None:
            parts = (self._workers, self._control, self._stopping, self._upgrading)
            self._taking = TakingOver(fd, instance, *parts)

    async def main(self, given: list[tuple[str, socket.socket]]) -> int:
        """
        Run until stopped or until startup fails, and return the exit status.

        `given` holds the named sockets from socket activation.
        """
        self._take_signals()
        for name, sock in given:
            log.info("received a socket from the service manager: %s, %s", name, sock.getsockname())
            self._instance.sockets.given.append(sock)
        if self._taking is None:
            self._control.start()
        take_orphans(self._instance.loop, RUNNING)
        try:
            return await self._instance.exit
        finally:
            # From here on, a signal could only corrupt our exit status.
            signal.pthread_sigmask(signal.SIG_BLOCK, FOR_THE_SUPERVISOR)
            self._instance.sockets.close()
            self._instance.fork_server.close()

    # Signals

    def _take_signals(self) -> None:
        for number, action in {
            signal.SIGHUP: self._reload,
            signal.SIGTERM: self._stop,
            signal.SIGINT: self._stop,
            signal.SIGQUIT: self._stop_now,
            signal.SIGUSR1: self._reopen,
            signal.SIGUSR2: self._upgrade,
        }.items():
            self._instance.loop.add_signal_handler(number, self._signalled, action)
        # In an upgrade, the old supervisor starts us with these signals blocked, because they would
        # have killed us before the handlers were installed.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FOR_THE_SUPERVISOR)

    def _signalled(self, action: Callable[[], None]) -> None:
        """Run a signal's action, unless the instance still belongs to the old supervisor."""
        if not self._instance.sockets.theirs or self._upgrading.done:
            action()

    def _reload(self) -> None:
        if self._upgrading.done:
            self._upgrading.pass_on("reload")
        else:
            self._control.reload()

    def _stop(self) -> None:
        if self._taking is not None and self._taking.is_same_stop(passed_on=False):
            return
        if self._upgrading.done:
            self._upgrading.pass_on("stop")
        else:
            self._stopping.asked()

    def _stop_now(self) -> None:
        if self._upgrading.done:
            self._upgrading.pass_on("quit")
        self._stopping.stop_now()

    def _reopen(self) -> None:
        self._instance.reopen_logs()
        if self._upgrading.done:
            self._upgrading.pass_on("reopen")

    def _upgrade(self) -> None:
        if self._upgrading.done:
            self._upgrading.pass_on_upgrade()
        else:
            self._upgrading.start("requested by SIGUSR2")

    # Callbacks from the components

    def tell_workers(self) -> None:
        """Send the worker list to the controller, and report progress to the old supervisor."""
        self._control.tell_workers()
        if self._taking is not None:
            self._taking.look()

    def worker_gone(self) -> None:
        """Continue a shutdown after a worker has exited."""
        self._stopping.go_on()

    def controller_gone(self) -> None:
        """Continue a shutdown after the controller has exited."""
        self._stopping.go_on()

    def stop_begins(self, seconds: float) -> None:
        """Tell the service manager how long shutdown may take, and cancel any upgrade."""
        self._service.stopping(seconds)
        self._upgrading.cancel()

    def last_gone(self) -> None:
        """Exit after the last child, or leave that decision to a completed upgrade."""
        if self._upgrading.done:
            self._upgrading.ended()
        else:
            self._instance.finish(0)

    def upgrade_asked(self, number: int) -> None:
        """Start an upgrade for admin API request `number`."""
        self._upgrading.asked(number)

    def controller_up(self) -> None:
        """Record that the controller is ready, and notify the old supervisor if there is one."""
        if self._taking is not None:
            self._taking.controller_up()
        self._part_ready("the controller")

    def all_serve(self) -> None:
        """Record that all workers are serving."""
        self._part_ready("all workers")

    def _part_ready(self, who: str) -> None:
        if who in self._before_ready:
            self._before_ready.remove(who)
            if not self._before_ready:
                self._instance.fork_server.close()
                self._service.ready(self._workers.in_words())
                for where in self._instance.sockets.unused():
                    log.warning(
                        "socket %s from the service manager matches no address in the config", where
                    )

    def reloading(self) -> None:
        """Notify the service manager that a reload has started."""
        self._service.reloading()

    def reloaded(self, error: str) -> None:
        """Notify the service manager that a reload ended. We are ready even if it failed."""
        words = self._workers.in_words()
        self._service.ready(f"{words}; the last reload failed: {error}" if error else words)

    def failed_to_take_over(self, why: str) -> None:
        """Abandon an upgrade in progress, leaving the instance to the old supervisor."""
        if self._taking is not None:
            self._taking.fail(why)

    def changed(self, kind: str, fds: Sequence[int] = (), **fields: object) -> None:
        """Forward a state change to the new supervisor during an upgrade."""
        self._upgrading.changed(kind, fds, **fields)

    def stop_asked(self, drain: float | None) -> None:
        """Shut down gracefully for the admin API. `drain` overrides the timeout, in seconds."""
        self._stopping.stop(drain)

    def on_beat(self, child: Child, message: Message) -> None:
        """Record a child's heartbeat, and kill any children whose heartbeats have stopped."""
        instance = self._instance
        now = instance.loop.time()
        hanging = silent_after_beat(instance.children(), child, now)
        # This also applies during shutdown: a hung child would use up the whole drain timeout.
        if instance.phase in (Phase.SERVING, Phase.GRACE, Phase.DRAINING):
            for other in hanging:
                log.error("%s (pid %d) is unresponsive: replacing it", other.name, other.pid)
                other.beat_at = now  # The kernel may take a while to kill it.
                other.kill()
        if message["asked"]:
            instance.asked_at = now

    def refused(self, child: Child, message: Message) -> bool:
        """
        Kill a child from a different build, which may be incompatible, and return True if so.

        If that leaves no serving worker, upgrade the whole instance to the installed build.
        """
        if message["build"] == BUILD:
            return False
        log.error(
            "%s is build %s, but the supervisor is build %s: the process was rejected because the "
            "package was replaced on disk; switch to the new build with `lb upgrade` or kill "
            "-USR2 %d",
            child.name,
            message["build"],
            BUILD,
            os.getpid(),
        )
        child.kill()
        if not any(worker.serving for worker in self._instance.workers()):
            self._upgrading.start(
                "no worker is serving, and the running build is no longer installed"
            )
        return True


def run(config_path: str, fd: int | None = None, *, stays: bool = False) -> int:
    """
    Supervise one instance until it stops, and return the exit status of `lb run`.

    Args:
        fd: In an upgrade, the channel to the old supervisor.
        stays: After an upgrade, keep this process alive until its successor exits, because the
            parent would take our exit for the end of the instance.
    """
    stays = stays or os.getpid() == 1 or (sys.stdin is not None and sys.stdin.isatty())
    stays = stays or is_watched(os.environ)

    async def main() -> int:
        supervisor = Supervisor(config_path, fd, fork_server, stays=stays)
        return await supervisor.main(given_sockets(os.environ))

    try:
        refuse_optimised()
        open_standard_ones()
        take_descriptors()
        fork_server = ForkServer()
        daemon_log.start("supervisor")
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(main())
    except OperatorError as error:
        return tell(error)
    except OSError as error:
        if error.errno not in REFUSED:
            raise
        return tell(
            StartError(
                f"the system denied a required system call: {reason_of(error)}",
                "check SystemCallFilter in the systemd unit, or the container's seccomp profile",
            )
        )
