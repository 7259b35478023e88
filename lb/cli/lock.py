"""
`lb lock`: run a command under a distributed lock, and list or break locks.

The TTL is counted from before each request is sent, on a clock that includes system suspend. The
local estimate of a lock's expiry is therefore never later than the cluster's.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import click

from lb.cli.admin_client import (
    SECONDS_MAX,
    Admin,
    ProblemError,
    UnknownOutcomeError,
    find_admin,
    path_of,
    write,
)
from lb.cli.completion import lock_names
from lb.cli.options import admin_options, note_option, output_option, yes_option
from lb.cli.output import answer, confirm, print_table, say, span, utc_time
from lb.cli.param_types import DURATION, in_units
from lb.cli.root import CommandGroup
from lb.errors import AccordError, OperatorError

RENEW_SHARE = 1 / 3  # The renewal interval. All four shares are fractions of the TTL.
TERM_SHARE = 2 / 3  # Send SIGTERM to COMMAND after this long without a renewal.
KILL_SHARE = 0.9  # Send SIGKILL, before another owner can acquire the lock.
AGAIN_SHARE = 1 / 20  # Retry interval after a failed renewal.
LOOK_SECONDS = 0.2
TRIES_MAX = 5  # Maximum attempts while a request's outcome is unknown.
LEFT_MIN = 1.0  # Minimum remaining wait, in seconds, for rejoining the queue.
SIGNALLED = 128  # Shell convention: the exit status is 128 plus the signal number.
PASSED_ON = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


@click.group(cls=CommandGroup)
def lock() -> None:
    """Manage distributed locks.

    Use a lock to run a job on only one of several machines at a time.

    \b
    Examples:
      lb lock run nightly -- /usr/local/bin/backup
      lb lock list
    """


@lock.command()
@admin_options
@click.option(
    "--ttl",
    type=DURATION,
    default="30s",
    show_default=True,
    help="Time after which the lock expires if it is not renewed.",
)
@click.option(
    "--wait",
    type=DURATION,
    default="0s",
    show_default=True,
    help="Maximum time to wait for the lock if another owner holds it.",
)
@click.option(
    "--hold",
    type=DURATION,
    default="0s",
    show_default=True,
    help="Minimum time to hold the lock before exiting, even if COMMAND finishes earlier.",
)
@click.option(
    "--owner",
    metavar="TEXT",
    help="Owner name to show in lock listings. Defaults to the host name and COMMAND.",
)
@click.option("-q", "--quiet", is_flag=True, help="Print no error if another owner holds the lock.")
@click.argument("name", shell_complete=lock_names)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.pass_context
def run(ctx: click.Context, /, name: str, command: tuple[str, ...], **words: Any) -> None:
    """Run a command while holding a distributed lock.

    Acquires the lock NAME, runs COMMAND, and releases the lock. The exit status is that of COMMAND,
    or 8 if another owner holds the lock. COMMAND receives the lock's fencing token in
    $LB_LOCK_TOKEN.

    If the lock cannot be renewed, COMMAND is sent SIGTERM and then SIGKILL before another owner can
    acquire the lock.

    For a short scheduled job, use --hold so that a machine whose clock is behind does not run the
    job a second time.

    \b
    Examples:
      lb lock run nightly --quiet --hold 5m -- /usr/local/bin/backup
    """
    held = Held(find_admin(), name, words["ttl"])
    try:
        held.take(words["owner"] or f"{socket.gethostname()}: {command[0]}", words["wait"])
    except ProblemError as error:
        if words["quiet"] and error.code == "lock-held":
            ctx.exit(error.exit_status)
        raise
    began = now()
    status = _run(held, command)
    if not held.lost:
        time.sleep(max(0.0, began + words["hold"] - now()))
    held.give_up()
    ctx.exit(status)


class Held:
    """A held lock, which a background thread renews."""

    def __init__(self, instance: Admin, name: str, ttl: float) -> None:
        self.ttl = ttl
        self.token = 0
        self.lost = ""  # The reason, once the lock is known to be lost.
        self.sure_at = 0.0  # By `now()`. The lock is guaranteed for one TTL from this time.
        self._instance = instance
        self._name = name
        self._path = path_of("v1", "locks", name)
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._renew_often, daemon=True)

    def take(self, owner: str, wait: float) -> None:
        """
        Acquire the lock, waiting up to `wait` seconds, and start renewing it. Raise on failure.
        """
        until, left = now() + wait, wait
        while True:
            try:
                self._take_once(owner, left)
                break
            except ProblemError as error:
                # The lock may have expired while this machine was paused. If time remains, queue
                # again.
                left = until - now()
                if error.code != "lock-lost" or left < LEFT_MIN:
                    raise
        self._thread.start()

    def _take_once(self, owner: str, wait: float) -> None:
        body = {"owner": owner, "ttl": in_units(self.ttl)}
        key = {"Idempotency-Key": uuid.uuid4().hex}
        query = {"wait": in_units(wait) if wait else None}
        for left in reversed(range(TRIES_MAX)):
            self.sure_at = now()
            try:
                answer = self._instance.ask(
                    "PUT", self._path, body, query=query, headers=key, seconds=wait + SECONDS_MAX
                )
            except (UnknownOutcomeError, ProblemError) as error:
                if error.exit_status != UnknownOutcomeError.exit_status or not left:
                    raise
            else:
                self.token = answer.plain["token"]
                break
        if now() > self.sure_at + self.ttl * RENEW_SHARE:
            self._renew()  # After a long wait, the start of the TTL is unknown.

    def give_up(self) -> None:
        """Stop renewing and release the lock."""
        self._over.set()
        left = min(self.sure_at + self.ttl - now(), SECONDS_MAX)
        if self.lost or left <= 0:
            return
        query = {"token": str(self.token)}
        try:
            self._instance.ask("DELETE", self._path, query=query, seconds=left)
        except AccordError as error:
            say(
                f"cannot release lock {self._name}, so it is held until its TTL expires:"
                f" {error.message}"
            )

    def _renew(self) -> None:
        began = now()
        seconds = self.ttl * RENEW_SHARE
        self._instance.ask("PUT", self._path, {"token": self.token}, seconds=seconds)
        self.sure_at = began

    def _renew_often(self) -> None:
        pause = self.ttl * RENEW_SHARE
        while not self._over.wait(pause):
            try:
                self._renew()
                pause = self.ttl * RENEW_SHARE
            except ProblemError as error:
                if error.code == "lock-lost":
                    self.lost = error.message
                    return
                pause = self.ttl * AGAIN_SHARE
            except AccordError:
                pause = self.ttl * AGAIN_SHARE


def _run(held: Held, command: tuple[str, ...]) -> int:
    """Run the command until it exits or the lock is lost, and return its exit status."""
    # A separate process group lets us signal the command's children too, but would stop the command
    # from reading a terminal.
    group = None if sys.stdin.isatty() else 0
    environment = {**os.environ, "LB_LOCK_TOKEN": str(held.token)}
    try:
        process = subprocess.Popen(command, env=environment, process_group=group)
    except OSError as error:
        held.give_up()
        raise OperatorError(f"cannot run {command[0]}: {error.strerror}") from None

    def send(number: int) -> None:
        if group is None:
            if number != signal.SIGINT:  # Ctrl-C already reached it; a second may force an exit.
                process.send_signal(number)
        else:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, number)

    with _passing_on(send):
        told = killed = False
        # The command's children may survive SIGTERM, so wait for the whole process group.
        while process.poll() is None or (
            told and not killed and group is not None and _has_members(process.pid)
        ):
            age = now() - held.sure_at
            if (held.lost or age > held.ttl * TERM_SHARE) and not told:
                say(
                    held.lost
                    or f"the lock could not be renewed for {age:.0f} s: terminating {command[0]}"
                )
                send(signal.SIGTERM)
                told = True
            if age > held.ttl * KILL_SHARE:
                send(signal.SIGKILL)
                killed = True
            if process.poll() is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(LOOK_SECONDS)
            else:
                time.sleep(LOOK_SECONDS)
    status = process.returncode
    return SIGNALLED - status if status < 0 else status


def _has_members(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


@contextmanager
def _passing_on(send: Any) -> Iterator[None]:
    """Forward termination signals to the command."""
    before = {number: signal.signal(number, lambda got, _: send(got)) for number in PASSED_ON}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@lock.command("list")
@admin_options
@output_option
def list_locks() -> None:
    """List the locks with their owners and waiters.

    \b
    Examples:
      lb lock list
    """
    plain = find_admin().get("/v1/locks").plain
    rows = [
        (
            each["name"],
            each["owner"],
            str(each["token"]),
            span(each["ttl"]),
            utc_time(each["since"]),
            ", ".join(waiting["owner"] for waiting in each["waiting"]) or "-",
        )
        for each in plain["locks"]
    ]
    headers = ("LOCK", "OWNER", "TOKEN", "TTL", "SINCE", "WAITING")
    answer(plain, lambda: print_table(headers, rows))


@lock.command("break")
@admin_options
@yes_option
@note_option
@click.argument("name", shell_complete=lock_names)
def break_(name: str, yes: bool) -> None:
    """Release a lock by force, regardless of its owner.

    The first waiter then acquires the lock. The previous owner may keep running until its next
    renewal fails.

    \b
    Examples:
      lb lock break nightly
    """
    path = path_of("v1", "locks", name)
    owner = find_admin().get(path).plain["owner"]
    confirm(f"{name} is held by {owner}, which may still be running.", yes)
    revision = write("POST", f"{path}/break").plain["revision"]
    say(f"{name} is no longer held by {owner} (revision {revision})")


def now() -> float:
    """Return monotonic time in seconds, including time that the machine was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
