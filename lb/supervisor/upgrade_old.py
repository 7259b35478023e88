"""
The old supervisor's side of an in-place upgrade. See `handover` for the protocol.

The installed version is started alongside us and receives the sockets and the config snapshot. Once
it has accepted the config, our controller hands over to its controller. Once its workers serve, our
workers drain and we exit. Any earlier failure stops the new supervisor, and we continue unchanged.
"""

import asyncio
import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from enum import Enum
from math import ceil

from lb.ipc import supervisor_messages as msg
from lb.ipc.build_id import BUILD_ID
from lb.ipc.cache_format import CACHE_FORMAT
from lb.ipc.channel import MESSAGE_FDS_MAX
from lb.ipc.forked_process import ForkedProcess
from lb.supervisor import handover
from lb.supervisor.children import Child, ChildStage, block_signals, child_environment
from lb.supervisor.controller import ControllerManager
from lb.supervisor.reaper import REAPING_PAUSED
from lb.supervisor.shutdown import Shutdown
from lb.supervisor.state import InstanceState, Phase
from lb.supervisor.systemd import SystemdNotifier
from lb.supervisor.workers import WorkerManager
from lb.support.linux import set_subreaper
from lb.support.typed_json import from_json

log = logging.getLogger(__name__)

PREFLIGHT_TIMEOUT_S = 60.0  # Seconds allowed for the preflight check, even on a busy machine.
DRAIN_WAIT_MAX_S = 30.0  # The longest remaining drain of the last upgrade that the next one waits for.
OLD_WORKERS_EXIT_S = 10.0  # Seconds for the last upgrade's workers to exit after their drain.
OVERLOAD_PER_CORE = 2.0  # The load average per core from which it may explain a timeout.
START_TIMEOUT_S = 90.0  # Seconds for the new version to start and load the config, on a busy machine.
READY_TIMEOUT_S = 30.0  # Seconds for the new controller and workers to serve, while ours is on standby.
ABORT_TIMEOUT_S = 5.0  # Seconds for a failed new supervisor to release the data_dir.
# Extra seconds after `drain` for a new supervisor that failed before that handover.
ABORT_DRAIN_MARGIN_S = 10.0
REASON_MAX = 500


class UpgradeStep(Enum):
    """The progress of an upgrade."""

    NONE = "none"
    PREFLIGHT = "preflight"  # The preflight check is running.
    STARTING = "starting"  # The new version is starting, and loads the config.
    HANDOVER = "handing over"  # Our controller is releasing the data_dir.
    WAITING = "waiting"  # The new controller and workers are beginning to serve.
    ROLLBACK = "rolling back"  # Rolling back: ours resumes once the new controller has stopped.
    DONE = "done"  # The new supervisor owns the instance; our workers are draining.


class Upgrader:
    """Runs one upgrade at a time, and reports the result to the requester."""

    def __init__(
        self,
        instance: InstanceState,
        control: ControllerManager,
        shutdown: Shutdown,
        service: SystemdNotifier,
        workers: WorkerManager,
    ) -> None:
        self._instance = instance
        self._control = control
        self._shutdown = shutdown
        self._service = service
        self._workers = workers
        self._step = UpgradeStep.NONE
        self._request_ids: list[int] = []  # IDs of the controller's requests that still need a reply
        self._timer: asyncio.TimerHandle | None = None
        self._preflight: asyncio.Task[None] | None = None
        self._successor: Child | None = None  # the new supervisor, once `HandoverComplete` is sent
        self._old_successor: Child | None = None  # the previous successor, until it exits
        # If the successor exits before `_old_successor`, it is kept here: its status is known only
        # once both have exited.
        self._exited_successor: Child | None = None
        self._worker_count = 0
        self._deferred_stop: Callable[[], None] | None = None  # Runs if the upgrade is rolled back.
        self._old_workers_exited = asyncio.Event()  # Those of the upgrade that started this process.

    @property
    def is_done(self) -> bool:
        """Whether a new supervisor now owns the instance."""
        return self._step is UpgradeStep.DONE

    # Starting an upgrade

    def on_request(self, request_id: int) -> None:
        """Start an upgrade for admin API request `request_id`. The reply goes to the controller."""
        if reason := self._refusal_reason():
            self._respond(request_id, reason)
            return
        self._request_ids.append(request_id)
        self.start("requested through the admin API")

    def start(self, reason: str) -> None:
        """Start an upgrade, unless one is in progress or the instance cannot upgrade now."""
        if refusal := self._refusal_reason():
            log.warning("cannot upgrade (%s): %s", reason, refusal)
            return
        log.info("upgrade: checking the installed version (%s)", reason)
        self._step = UpgradeStep.PREFLIGHT
        self._preflight = self._instance.loop.create_task(self._run_preflight())

    def _refusal_reason(self) -> str:
        if self._instance.phase is not Phase.SERVING:
            return f"this instance is {self._instance.phase.value}"
        if self._step is not UpgradeStep.NONE:
            return "an upgrade is already in progress"
        if self._instance.predecessor_until is not None:
            left = ceil(self._instance.predecessor_until - self._instance.loop.time())
            if left > DRAIN_WAIT_MAX_S:
                return (
                    f"the previous version is still draining its clients for up to {left} s; "
                    "try again after that"
                )
        if self._instance.new_supervisor is not None:
            return "the last upgrade attempt is still draining its connections; try again in a moment"
        return ""

    async def _run_preflight(self) -> None:
        """Run the installed version's preflight check, and start that version if it passes."""
        args = [sys.executable, "-m", "lb.cli", "upgrade-preflight", self._instance.config_path]
        try:
            result = await asyncio.to_thread(_run_subprocess, args)
        except subprocess.TimeoutExpired:
            self._fail(
                f"the installed version did not start within {PREFLIGHT_TIMEOUT_S:g} s; "
                "the machine may be overloaded"
            )
            return
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread could be started.
            self._fail(f"cannot start the installed version: {error}")
            return
        if self._step is not UpgradeStep.PREFLIGHT:
            return
        if result.returncode or not result.stdout.strip():
            last = result.stderr.strip().splitlines()[-1:] or [f"exit status {result.returncode}"]
            self._fail(f"cannot start the installed version: {last[0][:REASON_MAX]}")
            return
        try:
            # Plugins run while the config is parsed, and may print lines before the report.
            report = from_json(handover.PreflightReport, json.loads(result.stdout.splitlines()[-1]))
            build, workers = report.build, int(report.workers)
        except ValueError, TypeError, AttributeError:
            self._fail(
                "the installed version printed an invalid preflight report (its "
                "self-check before an upgrade); reinstall it"
            )
            return
        self._worker_count = workers or len(self._instance.slots)
        if await self._wait_for_old_workers():
            self._start_new_supervisor(build)

    async def _wait_for_old_workers(self) -> bool:
        """
        End the transfers on the last upgrade's workers, and return whether this upgrade can continue.

        Only two versions can run together, because they alternate between two sets of UDP sockets and
        metrics memory. Other requests on the old workers keep the rest of their drain timeout.
        """
        instance = self._instance
        if instance.predecessor_until is None:
            return True
        log.info("upgrade: stopping the old workers of the last upgrade first")
        instance.send_to_predecessor(msg.EndTransfers(0.0))
        seconds = max(0.0, instance.predecessor_until - instance.loop.time()) + OLD_WORKERS_EXIT_S
        try:
            await asyncio.wait_for(self._old_workers_exited.wait(), seconds)
        except TimeoutError:
            self._fail("the old workers of the last upgrade did not exit; kill them, and try again")
        return self._step is UpgradeStep.PREFLIGHT

    def on_old_workers_exit(self) -> None:
        """Continue an upgrade that waits for the workers of the last one."""
        self._old_workers_exited.set()

    # The new supervisor

    def _start_new_supervisor(self, build: str) -> None:
        same = ", the same as the running build" if build == BUILD_ID else f", replacing build {BUILD_ID}"
        log.info("upgrade: starting build %s%s", build, same)
        self._step = UpgradeStep.STARTING
        try:
            self._instance.new_supervisor = Child(
                "the new supervisor",
                ["lb.cli", "run", "--config", self._instance.config_path],
                handover.FromNew,
                self._on_message,
                self._on_child_exit,
            )
        except OSError as error:
            self._fail(f"cannot start a process: {error.strerror}")
            return
        self._workers.update_quic_routing()
        self._schedule_failure_timeout(
            START_TIMEOUT_S, f"the new version did not start within {START_TIMEOUT_S:g} s"
        )

    def _schedule_failure_timeout(self, seconds: float, error: str) -> None:
        self._cancel_timeout()
        self._timer = self._instance.loop.call_later(seconds, lambda: self._fail(error + _overload_hint()))

    def _cancel_timeout(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_message(self, child: Child, message: handover.FromNew, fds: list[int]) -> None:  # noqa: C901, PLR0912
        assert not fds or isinstance(message, handover.Successor), (
            "internal error: unexpected file descriptors during an upgrade"
        )
        step = self._step
        match message:
            case handover.Hello(protocol) if step is UpgradeStep.STARTING:
                self._send_state(child, protocol)
            case msg.Serving() if step is UpgradeStep.STARTING:
                self._hand_over_control()
            case msg.ControllerReady() if step is UpgradeStep.WAITING:
                self._complete_upgrade(child)
            case handover.Failed(reason) if step is not UpgradeStep.DONE:
                self._fail(reason)
            case msg.StopRequest(drain_timeout_s):
                self._stop_if_upgrade_fails(drain_timeout_s)
            case msg.EndTransfers(timeout_s):
                self._shutdown.end_transfers(timeout_s)
            case msg.BlockClients():
                for worker in self._instance.workers():
                    worker.channel.send(message)
            case msg.ReopenLogs():
                self._instance.reopen_logs()
            case handover.Released(keeps_cache):  # This does nothing if it never had control.
                self._resume_controller(keeps_cache=keeps_cache)
            case handover.Superseded() if step is UpgradeStep.DONE:
                set_subreaper(True)  # Become a subreaper, to get its successor's exit status.
            case handover.Successor(pid) if step is UpgradeStep.DONE:
                self._adopt_next_successor(child, pid, fds[0])
            case _:
                log.warning("upgrade: unexpected %r from the new supervisor in state %s", message, step.value)

    def _send_state(self, child: Child, protocol: int) -> None:
        """Send the sockets, cache, metrics memory and config snapshot to the new supervisor."""
        if protocol != handover.PROTOCOL:
            self._fail(
                f"the new version uses upgrade protocol {protocol}, but the running "
                f"version uses {handover.PROTOCOL}: restart the instance instead"
            )
            return
        instance = self._instance
        assert instance.snapshot_fds, "internal error: no config is loaded"
        child.stage = ChildStage.INITIALIZED
        settings = replace(instance.settings(), workers=self._worker_count)
        begin = handover.Begin(BUILD_ID, settings, instance.stay_alive)
        child.channel.send(begin, [instance.invalidations, instance.relay_rules, *instance.snapshot_fds])
        child.channel.send(handover.Cache(CACHE_FORMAT), [instance.cache])
        sockets = instance.sockets
        for batch, fds in handover.socket_batches(sockets, sockets.bound, with_activated=True):
            child.channel.send(batch, fds)
        self._send_metrics_fds(child, [slot.metrics for slot in instance.slots], retired=False)
        self._send_metrics_fds(child, instance.retired_metrics, retired=True)
        child.channel.send(handover.StartChildren())

    def _send_metrics_fds(self, child: Child, memories: Sequence[int], *, retired: bool) -> None:
        for start in range(0, len(memories), MESSAGE_FDS_MAX):
            child.channel.send(handover.Counters(retired), memories[start : start + MESSAGE_FDS_MAX])

    def forward_to_new_supervisor(self, message: handover.StateChange, fds: Sequence[int]) -> None:
        """Forward a state change that happens after the state was sent."""
        child = self._instance.new_supervisor
        in_progress = self._step in (UpgradeStep.STARTING, UpgradeStep.HANDOVER, UpgradeStep.WAITING)
        if child is not None and child.is_initialized and in_progress:
            send = child.channel.send_latest if isinstance(message, msg.Snapshot) else child.channel.send
            send(message, fds)

    def _hand_over_control(self) -> None:
        """Reply to the requester and hand over control, now that the new version has accepted the config."""
        log.info("upgrade: the new version has accepted the config; handing over to the new controller")
        self._step = UpgradeStep.HANDOVER
        self._cancel_timeout()
        self._respond_to_upgrade_requests("")
        self._control.hand_over(self._on_controller_standby)

    def _on_controller_standby(self) -> None:
        child = self._instance.new_supervisor
        if self._step is UpgradeStep.ROLLBACK:
            return  # Our controller resumes once the new one has released the data_dir.
        if self._step is not UpgradeStep.HANDOVER or child is None:
            self._control.activate()
            return
        self._step = UpgradeStep.WAITING
        child.channel.send(handover.TakeControl(self._control.disk_failed))
        self._schedule_failure_timeout(
            READY_TIMEOUT_S, f"the new version was not ready within {READY_TIMEOUT_S:g} s"
        )

    def _complete_upgrade(self, child: Child) -> None:
        self._cancel_timeout()
        self._step = UpgradeStep.DONE
        instance = self._instance
        instance.new_supervisor, self._successor = None, child
        self._service.notify_main_pid(child.pid)
        if instance.managed and not instance.stay_alive:
            child.on_failure = _leave_failure_to_systemd
        child.channel.send(msg.HandoverComplete())
        if self._control.reload_pending:
            child.channel.send(msg.Reload())
        log.info(
            "upgrade: done, the new supervisor is process %d; old workers have %g s to finish "
            "in-flight requests, and %g hours for uploads and downloads",
            child.pid,
            instance.drain,
            msg.TRANSFERS_MAX_S / 3600,
        )
        if instance.predecessor is not None:
            instance.predecessor.send(handover.Superseded())
        self._control.stop_standby()
        self.report_draining_workers()
        self._shutdown.drain_for_handover(self._worker_count, msg.TRANSFERS_MAX_S)

    # Failure

    def _fail(self, reason: str) -> None:
        """Roll back the upgrade, and report the reason."""
        if self._step in (UpgradeStep.NONE, UpgradeStep.DONE, UpgradeStep.ROLLBACK):
            return
        self._cancel_timeout()
        log.error("upgrade: failed, nothing has changed: %s", reason)
        self._service.notify_status(f"the last upgrade failed: {reason}")
        self._instance.failed_upgrade = msg.UpgradeResult(0, reason, datetime.now(UTC).timestamp())
        self._respond_to_upgrade_requests(reason)
        handed_over = self._step in (UpgradeStep.HANDOVER, UpgradeStep.WAITING)
        child = self._instance.new_supervisor
        self._step = UpgradeStep.ROLLBACK if handed_over else UpgradeStep.NONE
        if child is None:
            self._resume_controller()
            return
        child.channel.send(handover.Abort())
        # Let it drain its requests, unless we are waiting for the data_dir.
        timeout = ABORT_TIMEOUT_S if handed_over else self._instance.drain + ABORT_DRAIN_MARGIN_S
        self._timer = self._instance.loop.call_later(timeout, self._kill_after_timeout, child)

    def _stop_if_upgrade_fails(self, drain: float | None) -> None:
        """Handle a stop request to the new supervisor, which carries it out only if the upgrade succeeds."""
        self._deferred_stop = lambda: self._shutdown.stop(drain)
        if self._step is UpgradeStep.NONE:  # The rollback has already finished.
            self._deferred_stop()

    def _kill_after_timeout(self, child: Child) -> None:
        """Kill a new supervisor that has not aborted in time. Its workers drain on their own."""
        if self._instance.new_supervisor is child:
            log.error("upgrade: the new supervisor did not exit in time: killed")
            child.kill()

    def _resume_controller(self, *, keeps_cache: bool = False) -> None:
        if self._step is UpgradeStep.ROLLBACK:
            self._step = UpgradeStep.NONE
            self._cancel_timeout()
            if self._instance.phase is not Phase.EXITING:
                self._control.activate(keeps_cache=keeps_cache)
            if self._deferred_stop is not None:
                self._deferred_stop()

    def _on_child_exit(self, child: Child) -> None:
        instance = self._instance
        if child is self._successor:
            self._successor = None
            if self._old_successor is not None:
                self._exited_successor = child
            elif instance.stay_alive:
                self._exit_with_status_of(child)
            else:  # No process is left that could end our workers' transfers.
                self._shutdown.end_transfers(instance.drain)
            return
        if self._step is UpgradeStep.DONE:
            if child is self._old_successor:  # Its successor has now been reparented to us.
                self._old_successor = None
                set_subreaper(False)
                if self._exited_successor is not None:  # If its parent reaped it, use the parent's status.
                    self._exit_with_status_of(
                        child if self._exited_successor.status is None else self._exited_successor
                    )
            return
        instance.new_supervisor = None
        if (child.status or 0) < 0 or self._step in (UpgradeStep.WAITING, UpgradeStep.ROLLBACK):
            self._shutdown.expect_orphans()  # After an orderly rollback, its workers have exited first.
        self._workers.update_quic_routing()
        self._fail(f"the new supervisor {child.describe_exit()}; see its log for details")
        self._resume_controller()
        self._shutdown.advance()

    def _exit_with_status_of(self, child: Child) -> None:
        status = child.status or 0
        self._instance.set_exit_status(128 - status if status < 0 else status)

    def cancel(self) -> None:
        """Abort any upgrade in progress, because the instance is stopping."""
        self._fail("the instance is shutting down")

    # After the upgrade

    def report_draining_workers(self) -> None:
        """Tell any successor which workers remain, so that it can reset the others' QUIC connections."""
        if self._successor is not None and (indexes := self._instance.sockets.udp_indexes()) is not None:
            remaining = [indexes[slot.number] for slot in self._instance.slots if slot.worker is not None]
            self._successor.channel.send(handover.StillDraining(remaining))

    def exit_unless_staying_alive(self) -> None:
        """Exit now that our workers have drained, unless our parent needs this process to stay."""
        successor, predecessor = self._successor, self._instance.predecessor
        if successor is not None:
            successor.channel.send(handover.Drained())
        if successor is None or not self._instance.stay_alive:
            self._instance.set_exit_status(0)
        elif predecessor is not None:
            self._instance.predecessor = None
            predecessor.send(handover.Successor(successor.pid), [successor.channel.fileno()])

    def _adopt_next_successor(self, child: Child, pid: int, fd: int) -> None:
        """Adopt our successor's successor, so that at most two supervisors stay alive."""
        sock = socket.socket(fileno=fd)
        try:
            set_subreaper(True)
            self._successor = Child(
                "the new supervisor",
                [],
                handover.FromNew,
                self._on_message,
                self._on_child_exit,
                adopted=(ForkedProcess(pid), sock),
            )
        except OSError:  # It has exited. Our successor will exit too, with the same status.
            sock.close()
            return
        self._old_successor = child
        child.channel.send(handover.Exit())

    def forward_signal(self, message: handover.Signal) -> None:
        """Forward a signal to our successor, as a message."""
        if self._successor is not None:
            self._successor.channel.send(message)

    def forward_upgrade_signal(self) -> None:
        """Forward SIGUSR2 as a signal, because another build may have no message for it."""
        if self._successor is not None:
            os.kill(self._successor.pid, signal.SIGUSR2)

    # Replies

    def _respond_to_upgrade_requests(self, error: str) -> None:
        request_ids, self._request_ids = self._request_ids, []
        for request_id in request_ids or ([0] if error else []):
            self._respond(request_id, error)

    def _respond(self, request_id: int, error: str) -> None:
        controller, child = self._instance.controller, self._instance.new_supervisor
        if controller is not None and controller.is_initialized:
            pid = 0 if child is None else child.pid
            at = datetime.now(UTC).timestamp()
            controller.channel.send(msg.UpgradeResult(request_id, error, at, pid))


def _leave_failure_to_systemd() -> None:
    """
    Exit at once, so that systemd inherits the failed successor, sees its status and restarts the service.

    If we collected that status, as even Python's normal exit does, systemd would record a success.
    """
    log.error("upgrade: the new supervisor has failed, so this one exits to let systemd restart the service")
    os._exit(1)


def _overload_hint() -> str:
    """Return the end of a timeout's message if processes are queuing for the CPUs, and otherwise ""."""
    try:
        load = os.getloadavg()[0]
    except OSError:  # A sandbox may hide /proc/loadavg.
        return ""
    cores = os.cpu_count() or 1  # The load average covers the whole machine, even in a container.
    if load < OVERLOAD_PER_CORE * cores:
        return ""
    return f"; the machine is overloaded (its load average is {load:.0f}), so try again when it is less busy"


def _run_subprocess(args: list[str]) -> subprocess.CompletedProcess[str]:
    with REAPING_PAUSED, block_signals():
        return subprocess.run(
            args,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PREFLIGHT_TIMEOUT_S,
            env=child_environment(),
            check=False,
        )
