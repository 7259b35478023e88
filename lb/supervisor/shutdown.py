"""Graceful shutdown: fail readiness, stop accepting, drain in-flight requests, then exit."""

import logging
from typing import Protocol

from lb.ipc import supervisor_messages as msg
from lb.supervisor import handover
from lb.supervisor.children import PAUSE_THRESHOLD_S
from lb.supervisor.state import InstanceState, Phase
from lb.supervisor.workers import WorkerManager

log = logging.getLogger(__name__)

RECENT_PROBE_S = 30.0  # seconds; with no readiness probe this recent, skip the grace period
PROBE_REPORT_WAIT_S = 0.1  # seconds for the children to report a very recent readiness probe
DRAIN_MARGIN = 2.0  # seconds for workers to exit after aborting requests at the `drain` timeout
POLL_INTERVAL_S = 0.1  # seconds between checks for the old supervisor's exit
TRANSFERS_POLL_S = 1.0  # seconds between checks of the workers that are finishing transfers
KILL_TIMEOUT_S = 2.0  # seconds between the `StopNow` message and SIGKILL
SAVE_CACHE_S = 3.0  # seconds that a graceful stop adds to that, for the controller to save the cache
SHUTDOWN_MARGIN_S = 10.0  # allowance for shutdown in addition to `grace` and `drain`


class ShutdownEvents(Protocol):
    """The calls that `Shutdown` makes to the supervisor."""

    def on_shutdown_start(self, seconds: float) -> None:
        """Tell the service manager how long shutdown may take, and cancel any upgrade."""

    def on_last_child_exit(self) -> None:
        """Exit after the last child, or leave that decision to a completed upgrade."""


class Shutdown:
    """Moves the instance through the shutdown phases."""

    def __init__(self, instance: InstanceState, workers: WorkerManager, supervisor: ShutdownEvents) -> None:
        self._instance = instance
        self._workers = workers
        self._supervisor = supervisor
        self._transfers_end = 0.0  # The event loop time until which our workers may finish transfers.

    def on_stop_signal(self) -> None:
        """Handle a stop signal: gracefully the first time, immediately the second time."""
        if self._instance.phase in (Phase.SERVING, Phase.STARTING):
            self.stop(None)
        else:
            self.stop_now()

    def stop(self, drain: float | None) -> None:
        """Shut down gracefully. `drain` overrides the configured timeout, in seconds."""
        instance = self._instance
        if instance.phase is Phase.STARTING:
            self.stop_now()
            return
        if instance.phase is not Phase.SERVING:
            return
        if drain is not None:
            instance.drain = drain
        if instance.predecessor_until is not None:  # The timeout applies to the old workers too.
            instance.send_to_predecessor(msg.EndTransfers(instance.drain))
            until = instance.loop.time() + instance.drain
            instance.predecessor_until = max(instance.predecessor_until, until) if drain is None else until
        if remaining := self._predecessor_drain_seconds_left():
            log.info(
                "shutting down: waiting up to %.0f s for the old worker processes of the last upgrade",
                remaining,
            )
        seconds = instance.grace + instance.drain + remaining
        self._supervisor.on_shutdown_start(seconds + SHUTDOWN_MARGIN_S)
        instance.phase = Phase.GRACE
        for child in instance.children():
            child.channel.send(msg.FailReadiness(instance.grace))
        instance.loop.call_later(PROBE_REPORT_WAIT_S, self._start_grace_period)

    def stop_now(self, save_cache_s: float = 0.0) -> None:
        """Stop without draining. A second call kills the children with SIGKILL."""
        instance = self._instance
        if instance.phase is Phase.EXITING:
            for child in instance.children():
                child.kill()
            return
        if instance.phase is Phase.SERVING:
            self._supervisor.on_shutdown_start(SHUTDOWN_MARGIN_S)
        if instance.phase is not Phase.DRAINING:  # Otherwise `stop` has given them a timeout.
            instance.send_to_predecessor(msg.EndTransfers(0.0))
        instance.phase = Phase.EXITING
        instance.sockets.close_listeners()
        for child in instance.children():
            child.channel.send(msg.StopNow(save_cache_s))
        if instance.new_supervisor is not None:
            instance.new_supervisor.channel.send(handover.Stop())
        instance.loop.call_later(KILL_TIMEOUT_S + save_cache_s, self._kill_all)
        self.advance()

    def advance(self) -> None:
        """Advance the shutdown if every process that it waits for has exited."""
        instance = self._instance
        if instance.new_supervisor is not None:
            return  # The new supervisor also has requests to finish.
        if instance.phase is Phase.DRAINING and not instance.workers():
            # The workers of another version could still forward writes, which a saved cache would miss.
            is_last = not instance.sockets.foreign_owned and instance.predecessor_until is None
            has_orphans = instance.loop.time() < instance.orphans_until
            self.stop_now(SAVE_CACHE_S if is_last and not has_orphans else 0.0)
        elif instance.phase is Phase.EXITING and not instance.children():
            self._supervisor.on_last_child_exit()

    def expect_orphans(self) -> None:
        """Record that the other supervisor of an upgrade has died, so its workers drain on their own."""
        instance = self._instance
        instance.orphans_until = instance.loop.time() + instance.drain + DRAIN_MARGIN

    def drain_for_handover(self, slots: int, transfers_s: float = 0.0) -> None:
        """
        Drain and exit, leaving the instance to another supervisor that has `slots` workers.

        Uploads and downloads that keep a minimum rate may outlast the drain, for `transfers_s` seconds.
        """
        instance = self._instance
        instance.phase = Phase.DRAINING
        instance.sockets.foreign_owned = True
        self._workers.close_accept_queues(range(slots, len(instance.slots)))
        self._drain(transfers_s)

    def end_transfers(self, seconds: float) -> None:
        """Give the transfers that outlast the drain at most `seconds` more."""
        self._transfers_end = min(self._transfers_end, self._instance.loop.time() + seconds + DRAIN_MARGIN)
        for worker in self._instance.workers():
            worker.channel.send(msg.EndTransfers(seconds))

    def _start_grace_period(self) -> None:
        """If readiness is being probed, keep accepting until the probers have seen it fail."""
        instance = self._instance
        if instance.loop.time() - instance.probed_at < RECENT_PROBE_S and instance.grace > 0:
            log.info(
                "shutting down: failing readiness checks, but still accepting connections for %g s",
                instance.grace,
            )
            instance.loop.call_later(instance.grace, self._start_drain)
        else:
            self._start_drain()

    def _predecessor_drain_seconds_left(self) -> float:
        """Return the old supervisor's remaining drain seconds, or 0 if it can outlive us."""
        instance = self._instance
        if instance.predecessor_until is None or not (instance.stay_alive or instance.managed):
            return 0.0
        return max(0.0, instance.predecessor_until + DRAIN_MARGIN - instance.loop.time())

    def _start_drain(self) -> None:
        instance = self._instance
        if instance.phase is not Phase.GRACE:
            return
        if self._predecessor_drain_seconds_left():  # Keep accepting meanwhile, so no client is refused.
            instance.loop.call_later(POLL_INTERVAL_S, self._start_drain)
            return
        instance.phase = Phase.DRAINING
        log.info("shutting down: waiting up to %g s for in-flight requests", instance.drain)
        self._drain()

    def _drain(self, transfers_s: float = 0.0) -> None:
        instance = self._instance
        self._transfers_end = instance.loop.time() + transfers_s
        self._workers.drain(transfers_s)
        instance.sockets.retire(instance.sockets.listeners(), max(instance.drain, transfers_s))
        instance.loop.call_later(instance.drain + DRAIN_MARGIN, self._on_drain_timeout)
        self.advance()

    def _on_drain_timeout(self) -> None:
        instance = self._instance
        if instance.phase is Phase.DRAINING and (left := self._transfers_end - instance.loop.time()) > 0:
            pids = ", ".join(str(worker.pid) for worker in instance.workers())
            log.info("upgrade: old workers (pid %s) are finishing transfers, for up to %.0f s", pids, left)
        self._wait_for_transfers(instance.loop.time())

    def _wait_for_transfers(self, checked_at: float) -> None:
        """Stop, unless responsive workers may still finish transfers. `checked_at` is the previous check."""
        instance, now = self._instance, self._instance.loop.time()
        if instance.phase is not Phase.DRAINING:
            return
        if now >= self._transfers_end:
            self.stop_now()
            return
        # A last worker has no sibling whose heartbeat would reveal that it hangs.
        for worker in instance.workers():
            if now - checked_at > PAUSE_THRESHOLD_S:  # The whole machine was paused.
                worker.heartbeat_at = now
            elif now - worker.heartbeat_at > worker.heartbeat_timeout_s:
                log.error("%s (pid %d) is unresponsive: killed", worker.name, worker.pid)
                worker.kill()
        instance.loop.call_later(TRANSFERS_POLL_S, self._wait_for_transfers, now)

    def _kill_all(self) -> None:
        for child in self._instance.children():
            log.warning("%s did not stop in time: killed", child.name)
            child.kill()
        if self._instance.new_supervisor is not None:
            self._instance.new_supervisor.kill()
