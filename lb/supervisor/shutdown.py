"""Graceful shutdown: fail readiness, stop accepting, drain in-flight requests, then exit."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from lb.supervisor.state import Instance, Phase
from lb.supervisor.workers import Workers

if TYPE_CHECKING:
    from lb.supervisor import Supervisor

log = logging.getLogger(__name__)

ASKED_RECENTLY = 30.0  # seconds; with no readiness probe this recent, skip the grace period
ASKED_PATIENCE = 0.1  # seconds for the children to report a very recent readiness probe
DRAIN_MARGIN = 2.0  # seconds for workers to exit after aborting requests at the `drain` timeout
LOOK_AGAIN = 0.1  # seconds between checks for the old supervisor's exit
STOP_PATIENCE = 2.0  # seconds between the `stop` message and SIGKILL
END_SECONDS_MAX = 10.0  # allowance for shutdown in addition to `grace` and `drain`


class Stopping:
    """Moves the instance through the shutdown phases."""

    def __init__(self, instance: Instance, workers: Workers, supervisor: Supervisor) -> None:
        self._instance = instance
        self._workers = workers
        self._supervisor = supervisor

    def asked(self) -> None:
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
            if instance.predecessor_until is not None:  # It applies to the old workers too.
                until = instance.loop.time() + drain
                instance.predecessor_until = min(instance.predecessor_until, until)
        if left := self._predecessor_has():
            log.info(
                "shutting down: waiting up to %.0f s for the old worker processes of the last "
                "upgrade",
                left,
            )
        seconds = instance.grace + instance.drain + left
        self._supervisor.stop_begins(seconds + END_SECONDS_MAX)
        instance.phase = Phase.GRACE
        for child in instance.children():
            child.channel.send("unready", grace=instance.grace)
        instance.loop.call_later(ASKED_PATIENCE, self._wait_grace)

    def stop_now(self) -> None:
        """Stop without draining. A second call kills the children with SIGKILL."""
        instance = self._instance
        if instance.phase is Phase.ENDING:
            for child in instance.children():
                child.kill()
            return
        if instance.phase is Phase.SERVING:
            self._supervisor.stop_begins(END_SECONDS_MAX)
        instance.phase = Phase.ENDING
        instance.sockets.forget(instance.sockets.listeners())
        for child in instance.children():
            child.channel.send("stop")
        if instance.program is not None:
            instance.program.channel.send("stop")
        instance.loop.call_later(STOP_PATIENCE, self._kill_all)
        self.go_on()

    def go_on(self) -> None:
        """Advance the shutdown if every process that it waits for has exited."""
        instance = self._instance
        if instance.program is not None:
            return  # The new supervisor also has requests to finish.
        if instance.phase is Phase.DRAINING and not instance.workers():
            self.stop_now()
        elif instance.phase is Phase.ENDING and not instance.children():
            self._supervisor.last_gone()

    def leave(self, slots: int) -> None:
        """Drain and exit, leaving the instance to another supervisor that has `slots` workers."""
        instance = self._instance
        instance.phase = Phase.DRAINING
        instance.sockets.theirs = True
        self._workers.close_queues(range(slots, len(instance.slots)))
        self._drain()

    def _wait_grace(self) -> None:
        """If readiness is being probed, keep accepting until the probers have seen it fail."""
        instance = self._instance
        if instance.loop.time() - instance.asked_at < ASKED_RECENTLY and instance.grace > 0:
            log.info(
                "shutting down: failing readiness checks, but still accepting connections for %g s",
                instance.grace,
            )
            instance.loop.call_later(instance.grace, self._start_drain)
        else:
            self._start_drain()

    def _predecessor_has(self) -> float:
        """Return the old supervisor's remaining drain seconds, or 0 if it can outlive us."""
        instance = self._instance
        if instance.predecessor_until is None or not (instance.stays or instance.managed):
            return 0.0
        return max(0.0, instance.predecessor_until + DRAIN_MARGIN - instance.loop.time())

    def _start_drain(self) -> None:
        instance = self._instance
        if instance.phase is not Phase.GRACE:
            return
        if self._predecessor_has():  # Keep accepting meanwhile, so no client is refused.
            instance.loop.call_later(LOOK_AGAIN, self._start_drain)
            return
        instance.phase = Phase.DRAINING
        log.info("shutting down: waiting up to %g s for in-flight requests", instance.drain)
        self._drain()

    def _drain(self) -> None:
        instance = self._instance
        self._workers.drain()
        instance.sockets.forget(instance.sockets.listeners())
        instance.loop.call_later(instance.drain + DRAIN_MARGIN, self._end_drain)
        self.go_on()

    def _end_drain(self) -> None:
        if self._instance.phase is Phase.DRAINING:
            self.stop_now()

    def _kill_all(self) -> None:
        for child in self._instance.children():
            log.warning("%s did not stop in time: killed", child.name)
            child.kill()
        if self._instance.program is not None:
            self._instance.program.kill()
