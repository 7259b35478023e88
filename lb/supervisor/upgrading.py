"""
Upgrading in place, seen from the program that goes.

What is installed now is started beside us with all sockets and the edition. Once its workers
serve, our controller ends and its own begins; once that is ready, our workers drain and we
end. Whatever fails before that ends the new program, and we go on as if nothing had been.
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

from lb.ipc.build import BUILD
from lb.ipc.forked import Forked
from lb.ipc.link import MESSAGE_FDS_MAX, Channel, Message
from lb.linux import adopt_orphans
from lb.supervisor.children import Child, environment, signals_held_back
from lb.supervisor.control import Control
from lb.supervisor.handover import PROTOCOL, pieces
from lb.supervisor.instance import Instance, Phase
from lb.supervisor.service import ServiceManager
from lb.supervisor.stopping import Stopping

log = logging.getLogger(__name__)

TRY_SECONDS = 60.0  # For the new program to be imported, however busy the machine is,
WORKERS_SECONDS = 30.0  # for its workers to serve: the machine is busy with ours,
READY_SECONDS = 10.0  # and for its controller to be ready, while ours is gone.
ABORT_SECONDS = 5.0  # For a program that failed to let go of the data_dir.
ABANDONED_SECONDS = 10.0  # For one that failed before, past the drain of its workers.
REASON_MAX = 500


class Step(Enum):
    """How far an upgrade has come."""

    NONE = "none"
    TRYING = "trying"  # Whether what is installed can be started at all.
    STARTING = "starting"  # Its workers come up beside ours.
    HANDING = "handing over"  # Our controller ends.
    WAITING = "waiting"  # Its controller begins.
    UNDOING = "undoing"  # It lets go; then our controller comes back.
    DONE = "done"  # The instance is its own, our workers drain.


class Upgrading:
    """One upgrade at a time, and who asked for it."""

    def __init__(
        self, instance: Instance, control: Control, stopping: Stopping, service: ServiceManager
    ) -> None:
        self._instance = instance
        self._control = control
        self._stopping = stopping
        self._service = service
        self._step = Step.NONE
        self._asked: list[int] = []  # Questions of the controller, each to be answered once.
        self._timer: asyncio.TimerHandle | None = None
        self._trial: asyncio.Task[None] | None = None
        self._successor: Child | None = None  # Who follows us, from `yours` on.
        self._leaving: Child | None = None  # Who was that before, until it has ended.
        self._last: Child | None = None  # Who ended first of these two: only then we know how.
        self._workers_wanted = 0
        self.predecessor: Channel | None = None  # It would take who follows us, if it stays.

    @property
    def done(self) -> bool:
        """Return whether the instance is another program's by now."""
        return self._step is Step.DONE

    # Asking

    def asked(self, number: int) -> None:
        """Upgrade, as the admin wants it; the answer goes to the controller."""
        if why := self._unable():
            self._answer(number, why)
            return
        self._asked.append(number)
        self.start("requested through the admin API")

    def start(self, why: str) -> None:
        """Upgrade, unless one is under way or impossible now."""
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
        except (OSError, RuntimeError) as error:  # A thread that can't be had is the latter.
            self._fail(f"cannot start the installed version: {error}")
            return
        if self._step is not Step.TRYING:
            return
        # Whoever takes ends that nobody waits for may have taken its status before us.
        if done.returncode or not done.stdout.strip():
            last = done.stderr.strip().splitlines()[-1:] or [f"exit status {done.returncode}"]
            self._fail(f"cannot start the installed version: {last[0][:REASON_MAX]}")
            return
        try:
            # Plugins run while the config is parsed, and may print lines before the report.
            report = json.loads(done.stdout.splitlines()[-1])
            build, workers = str(report["build"]), int(report["workers"])
        except (ValueError, KeyError, TypeError):
            self._fail("the installed version printed an invalid preflight report; reinstall it")
            return
        self._workers_wanted = workers or len(self._instance.slots)
        self._start_program(build)

    # The new program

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
        assert not fds or message["kind"] == "heir", "a new program hands over nothing else"
        match message["kind"], self._step:
            case "hello", Step.STARTING:
                self._hand_state(child, message)
            case "serving", Step.STARTING:
                self._hand_control()
            case "up", Step.WAITING:
                self._leave(child)
            case "failed", _ if self._step is not Step.DONE:
                self._fail(message["reason"])
            case "released", _:  # Or it had nothing yet, and nobody waits.
                self._resume()
            case "leaving", Step.DONE:
                adopt_orphans(True)  # Or nobody could say how who follows it has ended.
            case "heir", Step.DONE:
                self._adopt(child, message["pid"], fds[0])
            case kind, step:
                log.warning(
                    "upgrade: unexpected message %r from the new supervisor in state %s",
                    kind,
                    step.value,
                )

    def _hand_state(self, child: Child, hello: Message) -> None:
        """Give it all that we hold: sockets, counters, the edition."""
        if hello["protocol"] != PROTOCOL:
            self._fail(
                f"the new version uses upgrade protocol {hello['protocol']}, but the running "
                f"version uses {PROTOCOL}: restart the instance instead"
            )
            return
        instance = self._instance
        assert instance.edition is not None, "we serve by one"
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
        """Pass on what changes here after the state was handed over."""
        program = self._instance.program
        if program is not None and self._step in (Step.STARTING, Step.HANDING, Step.WAITING):
            program.channel.send(kind, fds, **fields)

    def _hand_control(self) -> None:
        """Its workers serve: answer who asked, and let our controller end."""
        log.info("upgrade: the new workers are serving; handing over to the new controller")
        self._step = Step.HANDING
        self._stop_waiting()
        self._answer_all("")
        self._control.hand_over(self._controller_gone)

    def _controller_gone(self) -> None:
        program = self._instance.program
        if self._step is Step.UNDOING:
            return  # It comes back when the new program has let go.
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

    # Failing

    def _fail(self, reason: str) -> None:
        """Go on as before, and say why."""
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
        # What it began to serve has its time, unless we wait for the data_dir.
        patience = ABORT_SECONDS if controls else self._instance.drain + ABANDONED_SECONDS
        self._timer = self._instance.loop.call_later(patience, self._insist, program)

    def _insist(self, program: Child) -> None:
        """End a new program that does not let go; its workers drain by themselves then."""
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
            if child is self._leaving:  # It gave us who follows it, which is our child by now.
                self._leaving = None
                adopt_orphans(False)
                if self._last is not None:  # Unless its parent has asked already, and ended so.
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
        """Give it up: the instance is to stop."""
        self._fail("the instance is shutting down")

    # After it

    def ended(self) -> None:
        """End ourselves, now that our last worker has; or stay for whoever watches us."""
        successor, predecessor = self._successor, self.predecessor
        if successor is not None:
            successor.channel.send("drained")
        if successor is None or not self._instance.stays:
            self._instance.finish(0)
        elif predecessor is not None:
            self.predecessor = None
            predecessor.send("heir", [successor.channel.fileno()], pid=successor.pid)

    def _adopt(self, child: Child, pid: int, way: int) -> None:
        """Have the one that follows our follower follow us, so that no more than two stay."""
        sock = socket.socket(fileno=way)
        try:
            adopt_orphans(True)
            self._successor = Child(
                "the new supervisor", [], self._on_message, self._ended, adopted=(Forked(pid), sock)
            )
        except OSError:  # It has ended: our follower does, too, and says how.
            sock.close()
            return
        self._leaving = child
        child.channel.send("end")

    def pass_on(self, kind: str) -> None:
        """Pass a signal on to who follows us: it was meant for the instance."""
        if self._successor is not None:
            self._successor.channel.send(kind)

    def pass_on_upgrade(self) -> None:
        """Pass USR2 on as it is: a program of another build may know no message for it."""
        if self._successor is not None:
            os.kill(self._successor.pid, signal.SIGUSR2)

    # Answers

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
