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
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import (
    REQUEST_TIMEOUT_S,
    AdminClient,
    ApiProblemError,
    api_path,
    resolve_admin_client,
    send_write_request,
)
from lb.cli.toolkit.completion import lock_names
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import admin_options, api_options, note_option, yes_option
from lb.cli.toolkit.output import (
    confirm,
    echo_err,
    format_short_duration,
    format_utc,
    print_result,
    print_table,
)
from lb.cli.toolkit.param_types import DURATION, WAIT, to_api_duration
from lb.cli.toolkit.writes import finish_write, wait_option
from lb.errors import AccordError, OperatorError

RENEW_FRACTION = 1 / 3  # The renewal interval. All four values are fractions of the TTL.
SIGTERM_FRACTION = 2 / 3  # Send SIGTERM to COMMAND after this long without a renewal.
SIGKILL_FRACTION = 0.9  # Send SIGKILL, before another owner can acquire the lock.
RETRY_FRACTION = 1 / 20  # Retry interval after a failed renewal.
POLL_INTERVAL_S = 0.2
QUEUE_TIME_MAX_S = 3_600.0  # The admin API's limit for one wait. A longer --wait rejoins the queue.
REQUEUE_MIN_S = 1.0  # Minimum remaining wait, in seconds, for rejoining the queue.
SIGNAL_EXIT_BASE = 128  # Shell convention: the exit status is 128 plus the signal number.
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


@click.group(cls=SuggestingCommandGroup)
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
    type=WAIT,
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

    For a short scheduled job, use --hold to keep the lock after the job ends. Otherwise, a machine whose
    clock is behind could find the lock free and run the job again.

    \b
    Examples:
      lb lock run nightly --quiet --hold 5m -- /usr/local/bin/backup
    """
    held = AutoRenewingLock(resolve_admin_client(), name, words["ttl"])
    try:
        held.acquire(words["owner"] or f"{socket.gethostname()}: {command[0]}", words["wait"])
    except ApiProblemError as error:
        if words["quiet"] and error.code == "lock-held":
            ctx.exit(error.exit_status)
        raise
    started_at = now()
    status = _run_under_lock(held, command)
    if not held.lost_reason:
        time.sleep(max(0.0, started_at + words["hold"] - now()))
    held.release()
    ctx.exit(status)


class AutoRenewingLock:
    """A held lock, which a background thread renews."""

    def __init__(self, instance: AdminClient, name: str, ttl: float) -> None:
        self.ttl = ttl
        self.token = 0
        self.lost_reason = ""  # The reason, once the lock is known to be lost.
        self.renewed_at = 0.0  # By `now()`. The lock is guaranteed for one TTL from this time.
        self._instance = instance
        self._name = name
        self._path = api_path("v1", "locks", name)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._renew_loop, daemon=True)

    def acquire(self, owner: str, wait: float) -> None:
        """
        Acquire the lock, waiting up to `wait` seconds, and start renewing it. Raise on failure.
        """
        deadline, remaining = now() + wait, wait
        while True:
            try:
                self._request_lock(owner, min(remaining, QUEUE_TIME_MAX_S))
                break
            except ApiProblemError as error:
                # The lock may also have expired while this machine was paused. If time remains, queue
                # again.
                may_queue = error.code == "lock-lost" or (
                    error.code == "lock-held" and remaining > QUEUE_TIME_MAX_S
                )
                remaining = deadline - now()
                if not may_queue or remaining < REQUEUE_MIN_S:
                    raise
        self._thread.start()

    def _request_lock(self, owner: str, wait: float) -> None:
        body: api.LockRequest = {"owner": owner, "ttl": to_api_duration(self.ttl)}
        query = {"wait": to_api_duration(wait) if wait else None}
        timeout_s = wait + REQUEST_TIMEOUT_S
        self.renewed_at = now()
        # A retry must repeat the same wait, so only the client can keep it within the limit.
        instance = replace(self._instance, deadline=time.monotonic() + timeout_s)
        response = instance.write(api.Lock, "PUT", self._path, body, query=query, timeout_s=timeout_s)
        self.token = response.data["token"]
        if now() > self.renewed_at + self.ttl * RENEW_FRACTION:
            self._renew()  # After a long wait, the start of the TTL is unknown.

    def release(self) -> None:
        """Stop renewing and release the lock."""
        self._stopped.set()
        remaining = min(self.renewed_at + self.ttl - now(), REQUEST_TIMEOUT_S)
        if self.lost_reason or remaining <= 0:
            return
        query = {"token": str(self.token)}
        instance = replace(self._instance, deadline=time.monotonic() + remaining)
        try:
            instance.write(api.Revision, "DELETE", self._path, query=query, timeout_s=remaining)
        except AccordError as error:
            echo_err(
                f"cannot release lock {self._name}, so it is held until its TTL expires: {error.message}"
            )

    def _renew(self) -> None:
        started_at = now()
        timeout_s = self.ttl * RENEW_FRACTION
        self._instance.request(api.Lock, "PUT", self._path, {"token": self.token}, timeout_s=timeout_s)
        self.renewed_at = started_at

    def _renew_loop(self) -> None:
        pause = self.ttl * RENEW_FRACTION
        while not self._stopped.wait(pause):
            try:
                self._renew()
                pause = self.ttl * RENEW_FRACTION
            except ApiProblemError as error:
                if error.code == "lock-lost":
                    self.lost_reason = error.message
                    return
                pause = self.ttl * RETRY_FRACTION
            except AccordError:
                pause = self.ttl * RETRY_FRACTION


def _run_under_lock(held: AutoRenewingLock, command: tuple[str, ...]) -> int:
    """Run the command until it exits or the lock is lost, and return its exit status."""
    # A separate process group lets us signal the command's children too, but would stop the command
    # from reading a terminal.
    group = None if sys.stdin.isatty() else 0
    environment = {**os.environ, "LB_LOCK_TOKEN": str(held.token)}
    # A signal that ended this process during the start would leave the command running without the lock.
    # Ignored signals get no handler yet, because the command would then not ignore them under nohup.
    fatal = [signum for signum in FORWARDED_SIGNALS if signal.getsignal(signum) != signal.SIG_IGN]
    early: list[int] = []
    with _handle_signals(fatal, early.append):
        try:
            process = subprocess.Popen(command, env=environment, process_group=group)
        except OSError as error:
            held.release()
            raise OperatorError(f"cannot run {command[0]}: {error.strerror}") from None
        running = _RunningCommand(command[0], process, has_own_group=group is not None)
        with _handle_signals(FORWARDED_SIGNALS, running.send_signal):
            for signum in early:
                running.send_signal(signum)
            return running.wait(held)


@dataclass(frozen=True)
class _RunningCommand:
    """The command's process, and its children if it has a process group of its own."""

    name: str
    process: subprocess.Popen[bytes]
    has_own_group: bool

    def send_signal(self, signum: int) -> None:
        if self.has_own_group:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signum)
        elif signum != signal.SIGINT:  # Ctrl-C already reached it; a second may force an exit.
            self.process.send_signal(signum)

    def wait(self, held: AutoRenewingLock) -> int:
        """Return the command's exit status, after terminating the command if the lock is lost first."""
        process = self.process
        terminated = killed = False
        # The command's children may survive SIGTERM, so wait for the whole process group.
        while process.poll() is None or (
            terminated and not killed and self.has_own_group and _is_process_group_alive(process.pid)
        ):
            age = now() - held.renewed_at
            if (held.lost_reason or age > held.ttl * SIGTERM_FRACTION) and not terminated:
                self.send_signal(signal.SIGTERM)
                terminated = True
                with suppress(OSError):  # A full disk or a closed pipe must not prevent the SIGKILL.
                    echo_err(
                        held.lost_reason
                        or f"the lock could not be renewed for {age:.0f} s: terminating {self.name}"
                    )
            if age > held.ttl * SIGKILL_FRACTION:
                self.send_signal(signal.SIGKILL)
                killed = True
            if process.poll() is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_INTERVAL_S)
            else:
                time.sleep(POLL_INTERVAL_S)
        status = process.returncode
        return SIGNAL_EXIT_BASE - status if status < 0 else status


def _is_process_group_alive(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


@contextmanager
def _handle_signals(signums: Iterable[int], handle: Callable[[int], None]) -> Iterator[None]:
    """Call `handle` with each of these signals that arrives, and restore their handlers afterwards."""
    previous = {signum: signal.signal(signum, lambda got, _: handle(got)) for signum in signums}
    try:
        yield
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, handler)


@lock.command("list")
@api_options
def list_locks() -> None:
    """List the locks with their owners and waiters.

    \b
    Examples:
      lb lock list
    """
    data = resolve_admin_client().get(api.Locks, "/v1/locks")
    rows = [
        (
            entry["name"],
            entry["owner"],
            str(entry["token"]),
            format_short_duration(entry["ttl"]),
            format_utc(entry["since"]),
            ", ".join(waiting["owner"] for waiting in entry["waiting"]) or "-",
        )
        for entry in data["locks"]
    ]
    headers = ("LOCK", "OWNER", "TOKEN", "TTL", "SINCE", "WAITING")
    print_result(data, lambda: print_table(headers, rows))


@lock.command("break")
@admin_options
@yes_option
@wait_option
@note_option
@click.argument("name", shell_complete=lock_names)
def break_(name: str, yes: bool) -> None:
    """Release a lock by force, regardless of its owner.

    The first waiter then acquires the lock. The previous owner's command may keep running until its next
    attempt to renew the lock fails.

    \b
    Examples:
      lb lock break nightly
    """
    path = api_path("v1", "locks", name)
    owner = resolve_admin_client().get(api.Lock, path)["owner"]
    confirm(f"{name} is held by {owner}, which may still be running.", yes)
    data = send_write_request(api.Committed, "POST", f"{path}/break").data
    finish_write(data, f"{name} is no longer held by {owner} (revision {data['revision']})")


def now() -> float:
    """Return monotonic time in seconds, including time that the machine was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
