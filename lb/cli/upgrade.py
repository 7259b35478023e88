"""`lb upgrade`: replace the running instance with the installed version."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import click

from lb.cli.admin_client import Admin, ProblemError, UnreachableError, find_admin
from lb.cli.lifecycle import runs_here, wait_for
from lb.cli.options import admin_options, output_option, said
from lb.cli.output import answer, say
from lb.config.find import find_config
from lb.errors import AccordError, OperatorError, UsageError

# Covers the timeouts for importing the new version and starting its workers.
ANSWER_SECONDS = 110.0
READY_SECONDS = 30.0  # Further time for the new or the old controller to respond.


@click.command()
@admin_options
@output_option
def upgrade() -> None:
    """Switch to the installed version without dropping requests.

    Install the new version first. If it cannot start, the old version keeps running and this
    command reports the reason.

    \b
    Examples:
      lb upgrade
    """
    instance = find_admin()
    before = None
    try:
        before = instance.get("/v1/status").plain.get("upgrade")
        pid = int(instance.ask("POST", "/v1/upgrade", {}, seconds=ANSWER_SECONDS).plain["pid"])
    except UnreachableError:
        pid = 0
        _signal_supervisor(said("config"))
    plain = _outcome(instance, pid, before)
    answer({"pid": plain["pid"], "version": plain["version"], "build": plain["build"]})
    say(f"upgraded: process {plain['pid']}, version {plain['version']}, build {plain['build']}")


def _outcome(instance: Admin, pid: int, before: object) -> dict[str, object]:
    """
    Wait for the upgrade to finish, and return the new status. Raise OperatorError if it fails.

    `pid` is the new supervisor's, or 0 if unknown. `before` is the upgrade status from before this
    attempt, so that an earlier failure is not reported again.
    """
    found: list[dict[str, object]] = []

    def answered() -> bool:
        try:
            plain = instance.get("/v1/status").plain
        except (UnreachableError, ProblemError):
            return False
        failed = plain.get("upgrade")
        if failed and failed["state"] != "failed":
            return False
        if failed and failed != before:
            raise OperatorError(failed["error"], "the old version is still running; check its log")
        if pid and plain["pid"] != pid:
            return False  # The old controller is still responding.
        found.append(plain)
        return True

    if not wait_for(answered, READY_SECONDS):
        raise OperatorError(
            "the result of the upgrade is unknown: the admin API does not respond",
            "check the instance's log",
        )
    return found[0]


def _signal_supervisor(config: str | None) -> None:
    """
    Request the upgrade with SIGUSR2, for when the admin API is unreachable.

    That can happen because the supervisor refuses a controller from a different build.
    """
    pid = _supervisor(config)
    if pid is None:
        raise UnreachableError(
            "the instance does not respond, and its process ID is unknown",
            "send SIGUSR2 to the `lb run` process",
        )
    os.kill(pid, signal.SIGUSR2)
    say(f"the admin API does not respond: sent SIGUSR2 to process {pid}")


def _supervisor(config: str | None) -> int | None:
    """Return the supervisor's PID from the lock file in its data_dir, or None."""
    from lb.config.load import load  # noqa: PLC0415  # takes a second, and is rarely needed

    try:
        folder = load(find_config(config, os.environ), dict(os.environ)).config.node.data_dir
        pid = int((Path(folder) / "lock").read_text().split()[1])
    except (AccordError, UsageError, OSError, ValueError, IndexError):
        return None
    return pid if runs_here(pid) else None
