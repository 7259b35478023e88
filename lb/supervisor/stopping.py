"""Stopping: first not ready, then no more clients, then what runs is finished, then the end."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from lb.supervisor.instance import Instance, Phase
from lb.supervisor.workers import Workers

if TYPE_CHECKING:
    from lb.supervisor import Supervisor

log = logging.getLogger(__name__)

ASKED_RECENTLY = 30.0  # Nobody asked for readiness since: nobody will see that it fails.
ASKED_PATIENCE = 0.1  # For the others to pass on whether somebody has asked just now.
DRAIN_MARGIN = 2.0  # Workers cut what still runs at the end of `drain`; this is for the rest.
LOOK_AGAIN = 0.1  # Seconds between two looks whether the program before us has ended.
STOP_PATIENCE = 2.0  # Seconds from `stop` to SIGKILL.
END_SECONDS_MAX = 10.0  # For all that a stop takes beside `grace` and `drain`.


class Stopping:
    """The last phases of an instance, and who takes it into them."""

    def __init__(self, instance: Instance, workers: Workers, supervisor: Supervisor) -> None:
        self._instance = instance
        self._workers = workers
        self._supervisor = supervisor

    def asked(self) -> None:
        """Stop, as a signal asks for it: a second one stops now."""
        if self._instance.phase in (Phase.SERVING, Phase.STARTING):
            self.stop(None)
        else:
            self.stop_now()

    def stop(self, drain: float | None) -> None:
        """Stop gracefully; `drain` in place of what is configured."""
        instance = self._instance
        if instance.phase is Phase.STARTING:
            self.stop_now()
            return
        if instance.phase is not Phase.SERVING:
            return
        if drain is not None:
            instance.drain = drain
            if instance.predecessor_until is not None:  # What it still has to finish runs, too.
                until = instance.loop.time() + drain
                instance.predecessor_until = min(instance.predecessor_until, until)
        if left := self._predecessor_has():
            log.info(
                "shutting down: waiting up to %.0f s for clients of the version before the last "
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
        """End, whatever runs; the second time without asking anybody."""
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
        """Go on with the stop when nobody is left whom it waits for."""
        instance = self._instance
        if instance.program is not None:
            return  # The program that follows us has requests to finish, too.
        if instance.phase is Phase.DRAINING and not instance.workers():
            self.stop_now()
        elif instance.phase is Phase.ENDING and not instance.children():
            self._supervisor.last_gone()

    def leave(self, slots: int) -> None:
        """Let what runs end, and then end: another program serves on, in so many slots."""
        instance = self._instance
        instance.phase = Phase.DRAINING
        instance.sockets.theirs = True
        self._workers.close_queues(range(slots, len(instance.slots)))
        self._drain()

    def _wait_grace(self) -> None:
        """Give those who look at readiness time to see it fail, if there are any."""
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
        """Return for how long the program before us may still serve, if it would end with us."""
        instance = self._instance
        if instance.predecessor_until is None or not (instance.stays or instance.managed):
            return 0.0
        return max(0.0, instance.predecessor_until + DRAIN_MARGIN - instance.loop.time())

    def _start_drain(self) -> None:
        instance = self._instance
        if instance.phase is not Phase.GRACE:
            return
        if self._predecessor_has():  # Meanwhile nobody is refused: we go on accepting.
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
