"""
The old supervisor's side of an in-place upgrade. See `handover` for the protocol.

The installed version is started alongside us and receives the sockets and the config snapshot. Once
its workers are serving, our controller hands over to its controller. Once that is ready, our
workers drain and we exit. Any earlier failure stops the new supervisor, and we continue unchanged.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from enum import Enum
from math import ceil

from lb.ipc.build_id import BUILD
from lb.ipc.channel import MESSAGE_FDS_MAX, Channel, Message
from lb.ipc.forked import Forked
from lb.supervisor.children import Child, environment, signals_held_back
from lb.supervisor.controller import Control
from lb.supervisor.handover import PROTOCOL, pieces
from lb.supervisor.shutdown import Stopping
from lb.supervisor.state import Instance, Phase
from lb.supervisor.systemd import ServiceManager
from lb.support.linux import adopt_orphans

log = logging.getLogger(__name__)

TRY_SECONDS = 60.0  # for the preflight check, even on a busy machine
WORKERS_SECONDS = 30.0  # for the new workers to serve, while ours also load the machine
READY_SECONDS = 10.0  # for the new controller to be ready, while ours is on standby
ABORT_SECONDS = 5.0  # for a failed new supervisor to release the data_dir
ABANDONED_SECONDS = 10.0  # extra time after `drain` for one that failed before that handover
REASON_MAX = 500


class Step(Enum):
    """The progress of an upgrade."""

    NONE = "none"
    TRYING = "trying"  # The preflight check is running.
    STARTING = "starting"  # The new workers are starting alongside ours.
    HANDING = "handing over"  # Our controller is releasing the data_dir.
    WAITING = "waiting"  # The new controller is starting.
    UNDOING = "undoing"  # Rolling back: ours resumes once the new controller has stopped.
    DONE = "done"  # The new supervisor owns the instance; our workers are draining.


class Upgrading:
    """Runs one upgrade at a time, and reports the result to the requester."""

    def __init__(
        self, instance: Instance, control: Control, stopping: Stopping, service: ServiceManager
    ) -> None:
        self._instance = instance
        self._control = control
        self._stopping = stopping
        self._service = service
        self._step = Step.NONE
        self._asked: list[int] = []  # IDs of the controller's requests that still need a reply
        self._timer: asyncio.TimerHandle | None = None
        self._trial: asyncio.Task[None] | None = None
        self._successor: Child | None = None  # the new supervisor, once `yours` is sent
        self._leaving: Child | None = None  # the previous successor, until it exits
        # If the successor exits before `_leaving`, it is kept here: its status is known only once
        # both have exited.
        self._last: Child | None = None
        self._workers_wanted = 0
        # to the old supervisor, which may adopt our successor
        self.predecessor: Channel | None = None

    @property
    def done(self) -> bool:
        """Whether a new supervisor now owns the instance."""
        return self._step is Step.DONE

    # Starting an upgrade

    def asked(self, number: int) -> None:
        """Start an upgrade for admin API request `number`. The reply goes to the controller."""
        if why := self._unable():
            self._answer(number, why)
            return
        self._asked.append(number)
        self.start("requested through the admin API")

    def start(self, why: str) -> None:
        """Start an upgrade, unless one is in progress or the instance cannot upgrade now."""
        if unable := self._unable():
            log.warning("cannot upgrade (%s): %s", why, unable)
            return
        log.info("upgrade: checking the installed version (%s)", why)
        self._step = Step.TRYING
        self._trial = self._instance.loop.create_task(self._try())

    def _unable(self) -> str:
        if self._instance.phase is not Phase.SERVING:
            return f"this instance is {self._instance.phase.value}"
        if self._step is not Step.NONE:
            return "an upgrade is already in progress"
        if self._instance.predecessor_until is not None:
            left = max(1, ceil(self._instance.predecessor_until - self._instance.loop.time()))
            return (
                f"the previous version is still draining its clients for up to {left} s; try "
                "again after that"
            )
        if self._instance.program is not None:
            return (
                "the last upgrade attempt is still draining its connections; try again in a moment"
            )
        return ""

    async def _try(self) -> None:
        """Run the installed version's preflight check, and start that version if it passes."""
        words = [sys.executable, "-m", "lb.cli", "upgrade-preflight", self._instance.config_path]
        try:
            done = await asyncio.to_thread(_run, words)
        except subprocess.TimeoutExpired:
            self._fail(
                f"the installed version did not start within {TRY_SECONDS:g} s; the machine may "
                "be overloaded"
            )
            return
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread could be started.
            self._fail(f"cannot start the installed version: {error}")
            return
        if self._step is not Step.TRYING:
            return
        # The orphan reaper may have taken the exit status first, so check the output too.
        if done.returncode or not done.stdout.strip():
            last = done.stderr.strip().splitlines()[-1:] or [f"exit status {done.returncode}"]
            self._fail(f"cannot start the installed version: {last[0][:REASON_MAX]}")
            return
        try:
            # Plugins run while the config is parsed, and may print lines before the report.
            report = json.loads(done.stdout.splitlines()[-1])
            build, workers = str(report["build"]), int(report["workers"])
        except (ValueError, KeyError, TypeError):
            self._fail(
                "the installed version printed an invalid preflight report (its "
                "self-check before an upgrade); reinstall it"
            )
            return
        self._workers_wanted = workers or len(self._instance.slots)
        self._start_program(build)

    # The new supervisor

    def _start_program(self, build: str) -> None:
        same = ", the same as the running build" if build == BUILD else f", replacing build {BUILD}"
        log.info("upgrade: starting build %s%s", build, same)
        self._step = Step.STARTING
        try:
            self._instance.program = Child(
                "the new supervisor",
                ["lb.cli", "run", "--config", self._instance.config_path],
                self._on_message,
                self._ended,
            )
        except OSError as error:
            self._fail(f"cannot start a process: {error.strerror}")
            return
        self._wait(
            WORKERS_SECONDS, f"the new workers did not start serving within {WORKERS_SECONDS:g} s"
        )

    def _wait(self, seconds: float, otherwise: str) -> None:
        self._stop_waiting()
        self._timer = self._instance.loop.call_later(seconds, self._fail, otherwise)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_message(self, child: Child, message: Message, fds: list[int]) -> None:
        assert not fds or message["kind"] == "heir", (
            "internal error: unexpected file descriptors during an upgrade"
        )
        match message["kind"], self._step:
            case "hello", Step.STARTING:
                self._hand_state(child, message)
            case "serving", Step.STARTING:
                self._hand_control()
            case "up", Step.WAITING:
                self._leave(child)
            case "failed", _ if self._step is not Step.DONE:
                self._fail(message["reason"])
            case "released", _:  # This does nothing if it never had control.
                self._resume()
            case "leaving", Step.DONE:
                adopt_orphans(True)  # Become a subreaper, to get its successor's exit status.
            case "heir", Step.DONE:
                self._adopt(child, message["pid"], fds[0])
            case kind, step:
                log.warning(
                    "upgrade: unexpected message %r from the new supervisor in state %s",
                    kind,
                    step.value,
                )

    def _hand_state(self, child: Child, hello: Message) -> None:
        """Send the sockets, metrics memory and config snapshot to the new supervisor."""
        if hello["protocol"] != PROTOCOL:
            self._fail(
                f"the new version uses upgrade protocol {hello['protocol']}, but the running "
                f"version uses {PROTOCOL}: restart the instance instead"
            )
            return
        instance = self._instance
        assert instance.edition is not None, "internal error: no config is loaded"
        child.channel.send(
            "begin",
            [instance.edition],
            build=BUILD,
            grace=instance.grace,
            drain=instance.drain,
            log=instance.log,
            workers=self._workers_wanted,
            stays=instance.stays,
        )
        for entries, fds in pieces(instance.sockets, instance.sockets.held, with_given=True):
            child.channel.send("sockets", fds, entries=entries)
        self._hand_metrics(child, "current", [slot.metrics for slot in instance.slots])
        self._hand_metrics(child, "retired", instance.retired)
        child.channel.send("go")

    def _hand_metrics(self, child: Child, state: str, memories: Sequence[int]) -> None:
        for start in range(0, len(memories), MESSAGE_FDS_MAX):
            some = memories[start : start + MESSAGE_FDS_MAX]
            child.channel.send("metrics", some, state=state)

    def changed(self, kind: str, fds: Sequence[int], **fields: object) -> None:
        """Forward a state change that happens after the state was sent."""
        program = self._instance.program
        if program is not None and self._step in (Step.STARTING, Step.HANDING, Step.WAITING):
            program.channel.send(kind, fds, **fields)

    def _hand_control(self) -> None:
        """Reply to the requester and hand over control, now that the new workers are serving."""
        log.info("upgrade: the new workers are serving; handing over to the new controller")
        self._step = Step.HANDING
        self._stop_waiting()
        self._answer_all("")
        self._control.hand_over(self._controller_gone)

    def _controller_gone(self) -> None:
        program = self._instance.program
        if self._step is Step.UNDOING:
            return  # Our controller resumes once the new one has released the data_dir.
        if self._step is not Step.HANDING or program is None:
            self._control.begin()
            return
        self._step = Step.WAITING
        program.channel.send("control", disk_failed=self._control.disk_failed)
        self._wait(READY_SECONDS, f"the new controller was not ready within {READY_SECONDS:g} s")

    def _leave(self, child: Child) -> None:
        self._stop_waiting()
        self._step = Step.DONE
        instance = self._instance
        instance.program, self._successor = None, child
        self._service.main_process(child.pid)
        child.channel.send("yours")
        if self._control.reload_waits:
            child.channel.send("reload")
        log.info(
            "upgrade: done, the new supervisor is process %d; old workers have %g s to finish "
            "in-flight requests",
            child.pid,
            instance.drain,
        )
        if self.predecessor is not None:
            self.predecessor.send("leaving")
        self._control.dismiss()
        self._stopping.leave(self._workers_wanted)

    # Failure

    def _fail(self, reason: str) -> None:
        """Roll back the upgrade, and report the reason."""
        if self._step in (Step.NONE, Step.DONE, Step.UNDOING):
            return
        self._stop_waiting()
        log.error("upgrade: failed, nothing has changed: %s", reason)
        self._service.status(f"the last upgrade failed: {reason}")
        self._instance.upgrade = {"error": reason, "at": datetime.now(UTC).timestamp()}
        self._answer_all(reason)
        controls = self._step in (Step.HANDING, Step.WAITING)
        program = self._instance.program
        self._step = Step.UNDOING if controls else Step.NONE
        if program is None:
            self._resume()
            return
        program.channel.send("abort")
        # Let it drain its requests, unless we are waiting for the data_dir.
        patience = ABORT_SECONDS if controls else self._instance.drain + ABANDONED_SECONDS
        self._timer = self._instance.loop.call_later(patience, self._insist, program)

    def _insist(self, program: Child) -> None:
        """Kill a new supervisor that has not aborted in time. Its workers drain on their own."""
        if self._instance.program is program:
            log.error("upgrade: the new supervisor did not exit in time: killed")
            program.kill()

    def _resume(self) -> None:
        if self._step is Step.UNDOING:
            self._step = Step.NONE
            self._stop_waiting()
            if self._instance.phase is not Phase.ENDING:
                self._control.begin()

    def _ended(self, child: Child) -> None:
        instance = self._instance
        if child is self._successor:
            self._successor = None
            if self._leaving is not None:
                self._last = child
            elif instance.stays:
                self._finish_as(child)
            return
        if self._step is Step.DONE:
            if child is self._leaving:  # Its successor has now been reparented to us.
                self._leaving = None
                adopt_orphans(False)
                if self._last is not None:  # If its parent reaped it, use the parent's status.
                    self._finish_as(child if self._last.status is None else self._last)
            return
        instance.program = None
        self._fail(f"the new supervisor {child.end_in_words()}; see its log for details")
        self._resume()
        self._stopping.go_on()

    def _finish_as(self, child: Child) -> None:
        status = child.status or 0
        self._instance.finish(128 - status if status < 0 else status)

    def cancel(self) -> None:
        """Abort any upgrade in progress, because the instance is stopping."""
        self._fail("the instance is shutting down")

    # After the upgrade

    def ended(self) -> None:
        """Exit now that our workers have drained, unless our parent needs this process to stay."""
        successor, predecessor = self._successor, self.predecessor
        if successor is not None:
            successor.channel.send("drained")
        if successor is None or not self._instance.stays:
            self._instance.finish(0)
        elif predecessor is not None:
            self.predecessor = None
            predecessor.send("heir", [successor.channel.fileno()], pid=successor.pid)

    def _adopt(self, child: Child, pid: int, way: int) -> None:
        """Adopt our successor's successor, so that at most two supervisors stay alive."""
        sock = socket.socket(fileno=way)
        try:
            adopt_orphans(True)
            self._successor = Child(
                "the new supervisor", [], self._on_message, self._ended, adopted=(Forked(pid), sock)
            )
        except OSError:  # It has exited. Our successor will exit too, with the same status.
            sock.close()
            return
        self._leaving = child
        child.channel.send("end")

    def pass_on(self, kind: str) -> None:
        """Forward a signal to our successor, as a message of type `kind`."""
        if self._successor is not None:
            self._successor.channel.send(kind)

    def pass_on_upgrade(self) -> None:
        """Forward SIGUSR2 as a signal, because another build may have no message for it."""
        if self._successor is not None:
            os.kill(self._successor.pid, signal.SIGUSR2)

    # Replies

    def _answer_all(self, error: str) -> None:
        asked, self._asked = self._asked, []
        for number in asked or ([0] if error else []):
            self._answer(number, error)

    def _answer(self, number: int, error: str) -> None:
        controller, program = self._instance.controller, self._instance.program
        if controller is not None and controller.welcomed:
            pid = 0 if program is None else program.pid
            at = datetime.now(UTC).timestamp()
            controller.channel.send("upgraded", id=number, error=error, at=at, pid=pid)


def _run(words: list[str]) -> subprocess.CompletedProcess[str]:
    with signals_held_back():
        return subprocess.run(
            words,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TRY_SECONDS,
            env=environment(),
            check=False,
        )
