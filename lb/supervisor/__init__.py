"""
The supervisor: the main process of `lb run`, comparable to nginx's master process.

It owns everything that must survive a crash: the listening sockets, the latest worker config
snapshot and the metrics memory. It starts the controller and the workers, restarts them
when they exit, and handles signals. It knows nothing about configuration, backends or HTTP, so
faults in those areas cannot crash it.

This module connects the components; `state` holds their shared state.
"""

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Sequence

import uvloop

from lb.errors import OperatorError, StartError, error_reason
from lb.ipc import supervisor_messages as msg
from lb.ipc.build_id import BUILD_ID
from lb.ipc.child_runtime import (
    SUPERVISOR_SIGNALS,
    ensure_std_streams,
    print_error_and_get_status,
    raise_fd_limit,
    refuse_if_asserts_disabled,
)
from lb.supervisor import handover
from lb.supervisor.children import RUNNING_PIDS, Child, find_hung_children
from lb.supervisor.controller import ControllerManager
from lb.supervisor.fork_server import ForkServer
from lb.supervisor.reaper import reap_orphans
from lb.supervisor.shutdown import Shutdown
from lb.supervisor.state import InstanceState, Phase
from lb.supervisor.systemd import SystemdNotifier, is_under_process_manager, take_systemd_sockets
from lb.supervisor.upgrade_new import Takeover
from lb.supervisor.upgrade_old import Upgrader
from lb.supervisor.workers import WorkerManager
from lb.support.linux import SYSCALL_DENIED_ERRNOS
from lb.telemetry import daemon_log

log = logging.getLogger(__name__)


class Supervisor:
    """Connects the supervisor's components. `main` runs for the lifetime of the instance."""

    def __init__(
        self, config_path: str, fd: int | None, fork_server: ForkServer, *, stay_alive: bool
    ) -> None:
        loop = asyncio.get_running_loop()
        instance = InstanceState(
            config_path, loop.time(), loop, loop.create_future(), fork_server, stay_alive=stay_alive
        )
        instance.managed = bool(os.environ.get("NOTIFY_SOCKET"))
        self._instance = instance
        self._workers = WorkerManager(instance, self)
        self._control = ControllerManager(instance, self._workers, self)
        self._shutdown = Shutdown(instance, self._workers, self)
        self._service = SystemdNotifier(os.environ, loop)
        self._upgrader = Upgrader(instance, self._control, self._shutdown, self._service, self._workers)
        self._not_ready = {"the controller", "all workers"}
        self._takeover: Takeover | None = None
        if fd is not None:
            parts = (self._workers, self._control, self._shutdown, self._upgrader)
            self._takeover = Takeover(fd, instance, *parts)

    async def main(self, activated: list[tuple[str, socket.socket]]) -> int:
        """
        Run until stopped or until startup fails, and return the exit status.

        `activated` holds the named sockets from socket activation.
        """
        self._install_signal_handlers()
        for name, sock in activated:
            log.info("received a socket from the service manager: %s, %s", name, sock.getsockname())
            self._instance.sockets.activated.append(sock)
        if self._takeover is None:
            self._control.start()
        reap_orphans(self._instance.loop, RUNNING_PIDS)
        try:
            return await self._instance.exit
        finally:
            # From here on, a signal could only corrupt our exit status.
            signal.pthread_sigmask(signal.SIG_BLOCK, SUPERVISOR_SIGNALS)
            self._instance.sockets.close()
            self._instance.fork_server.close()

    # Signals

    def _install_signal_handlers(self) -> None:
        for signum, action in {
            signal.SIGHUP: self._reload,
            signal.SIGTERM: self._stop,
            signal.SIGINT: self._stop,
            signal.SIGQUIT: self._stop_now,
            signal.SIGUSR1: self._reopen_logs,
            signal.SIGUSR2: self._upgrade,
        }.items():
            self._instance.loop.add_signal_handler(signum, self._on_signal, action)
        # In an upgrade, the old supervisor starts us with these signals blocked, because they would
        # have killed us before the handlers were installed.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SUPERVISOR_SIGNALS)

    def _on_signal(self, action: Callable[[], None]) -> None:
        """Run a signal's action, unless the instance still belongs to the old supervisor."""
        if not self._instance.sockets.foreign_owned or self._upgrader.is_done:
            action()

    def _reload(self) -> None:
        if self._upgrader.is_done:
            self._upgrader.forward_signal(msg.Reload())
        else:
            self._control.reload()

    def _stop(self) -> None:
        if self._takeover is not None and self._takeover.is_duplicate_stop(forwarded=False):
            return
        if self._upgrader.is_done:
            self._upgrader.forward_signal(handover.Stop())
        else:
            self._shutdown.on_stop_signal()

    def _stop_now(self) -> None:
        if self._upgrader.is_done:
            self._upgrader.forward_signal(msg.StopNow())
        self._shutdown.stop_now()

    def _reopen_logs(self) -> None:
        self._instance.reopen_logs()
        self._instance.send_to_predecessor(msg.ReopenLogs())
        if self._upgrader.is_done:
            self._upgrader.forward_signal(msg.ReopenLogs())

    def _upgrade(self) -> None:
        if self._upgrader.is_done:
            self._upgrader.forward_upgrade_signal()
        else:
            self._upgrader.start("requested by SIGUSR2")

    # Callbacks from the components

    def report_workers(self) -> None:
        """Send the worker list to the controller, and report progress to the old supervisor."""
        self._control.send_worker_states()
        if self._takeover is not None:
            self._takeover.report_if_prepared()

    def on_worker_exit(self) -> None:
        """Continue a shutdown after a worker has exited."""
        self._upgrader.report_draining_workers()
        self._shutdown.advance()

    def on_controller_exit(self) -> None:
        """Continue a shutdown after the controller has exited."""
        self._shutdown.advance()

    def on_shutdown_start(self, seconds: float) -> None:
        """Tell the service manager how long shutdown may take, and cancel any upgrade."""
        self._service.notify_stopping(seconds)
        self._upgrader.cancel()

    def on_last_child_exit(self) -> None:
        """Exit after the last child, or leave that decision to a completed upgrade."""
        if self._upgrader.is_done:
            self._upgrader.exit_unless_staying_alive()
        else:
            self._instance.set_exit_status(0)

    def on_upgrade_request(self, request_id: int) -> None:
        """Start an upgrade for admin API request `request_id`."""
        self._upgrader.on_request(request_id)

    def on_controller_ready(self) -> None:
        """Record that the controller is ready, and notify the old supervisor if there is one."""
        if self._takeover is not None:
            self._takeover.on_controller_ready()
        self._on_component_ready("the controller")

    def on_workers_ready(self) -> None:
        """Record that all workers are serving."""
        self._on_component_ready("all workers")

    def _on_component_ready(self, component: str) -> None:
        if component in self._not_ready:
            self._not_ready.remove(component)
            if not self._not_ready:
                self._instance.fork_server.close()
                self._service.notify_ready(self._workers.format_status())
                for address in self._instance.sockets.unused_systemd_socket_addresses():
                    log.warning(
                        "socket %s from the service manager matches no address in the config", address
                    )

    def on_reload_start(self) -> None:
        """Notify the service manager that a reload has started."""
        self._service.notify_reloading()

    def on_reload_end(self, error: str) -> None:
        """Notify the service manager that a reload ended. We are ready even if it failed."""
        status = self._workers.format_status()
        self._service.notify_ready(f"{status}; the last reload failed: {error}" if error else status)

    def on_takeover_failure(self, reason: str) -> None:
        """Abandon an upgrade in progress, leaving the instance to the old supervisor."""
        if self._takeover is not None:
            self._takeover.fail(reason)

    def forward_to_new_supervisor(self, message: handover.StateChange, fds: Sequence[int] = ()) -> None:
        """Forward a state change to the new supervisor during an upgrade."""
        self._upgrader.forward_to_new_supervisor(message, fds)

    def on_stop_request(self, drain: float | None) -> None:
        """Shut down gracefully for the admin API. `drain` overrides the timeout, in seconds."""
        if self._takeover is not None and not self._takeover.has_succeeded:
            self._takeover.defer_stop(drain)
        else:
            self._shutdown.stop(drain)

    def on_heartbeat(self, child: Child, message: msg.Heartbeat) -> None:
        """Record a child's heartbeat, and kill any children whose heartbeats have stopped."""
        instance = self._instance
        now = instance.loop.time()
        hung = find_hung_children(instance.children(), child, now)
        # This also applies during shutdown: a hung child would use up the whole drain timeout.
        if instance.phase in (Phase.SERVING, Phase.GRACE, Phase.DRAINING):
            for other in hung:
                log.error("%s (pid %d) is unresponsive: replacing it", other.name, other.pid)
                other.heartbeat_at = now  # The kernel may take a while to kill it.
                other.kill()
        if message.probed:
            instance.probed_at = now

    def kill_if_build_differs(self, child: Child, message: msg.Hello) -> bool:
        """
        Kill a child from a different build, which may be incompatible, and return True if so.

        If that leaves no serving worker, upgrade the whole instance to the installed build.
        """
        if message.build == BUILD_ID:
            return False
        log.error(
            "%s is build %s, but the supervisor is build %s: the process was rejected because the "
            "package was replaced on disk; switch to the new build with `lb upgrade` or kill "
            "-USR2 %d",
            child.name,
            message.build,
            BUILD_ID,
            os.getpid(),
        )
        child.kill()
        if not any(worker.is_serving for worker in self._instance.workers()):
            self._upgrader.start("no worker is serving, and the running build is no longer installed")
        return True


def run(config_path: str, fd: int | None = None, *, stay_alive: bool = False) -> int:
    """
    Supervise one instance until it stops, and return the exit status of `lb run`.

    Args:
        fd: In an upgrade, the channel to the old supervisor.
        stay_alive: After an upgrade, keep this process alive until its successor exits, because the
            parent would take our exit for the end of the instance.
    """
    stay_alive = stay_alive or os.getpid() == 1 or (sys.stdin is not None and sys.stdin.isatty())
    stay_alive = stay_alive or is_under_process_manager(os.environ)

    async def main() -> int:
        supervisor = Supervisor(config_path, fd, fork_server, stay_alive=stay_alive)
        return await supervisor.main(take_systemd_sockets(os.environ))

    try:
        refuse_if_asserts_disabled()
        ensure_std_streams()
        raise_fd_limit()
        fork_server = ForkServer()
        daemon_log.start("supervisor")
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(main())
    except OperatorError as error:
        return print_error_and_get_status(error)
    except OSError as error:
        if error.errno not in SYSCALL_DENIED_ERRNOS:
            raise
        return print_error_and_get_status(
            StartError(
                f"the system denied a required system call: {error_reason(error)}",
                "check SystemCallFilter in the systemd unit, or the container's seccomp profile",
            )
        )
