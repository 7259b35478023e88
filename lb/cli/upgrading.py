"""`lb upgrade`: have what is installed now take the running program's place."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import click

from lb.cli.client import Admin, ProblemError, UnreachableError, find_admin
from lb.cli.instance import runs_here, wait_for
from lb.cli.options import admin_options, output_option, said
from lb.cli.output import answer, say
from lb.config.find import find_config
from lb.errors import AccordError, OperatorError, UsageError

ANSWER_SECONDS = 110.0  # The new program's import and its workers' start, each with its bound.
READY_SECONDS = 30.0  # From then on to the new controller's answer, or the old one's return.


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
    Wait until one of the two programs answers, and see which.

    `pid` is the new one's, if known; `before` is the failure that was known already.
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
            return False  # The old controller's last answer.
        found.append(plain)
        return True

    if not wait_for(answered, READY_SECONDS):
        raise OperatorError(
            "the result of the upgrade is unknown: the admin API does not respond",
            "check the instance's log",
        )
    return found[0]


def _signal_supervisor(config: str | None) -> None:
    """Ask by signal, where no controller answers: one of another build is refused."""
    pid = _supervisor(config)
    if pid is None:
        raise UnreachableError(
            "the instance does not respond, and its process ID is unknown",
            "send SIGUSR2 to the `lb run` process",
        )
    os.kill(pid, signal.SIGUSR2)
    say(f"the admin API does not respond: sent SIGUSR2 to process {pid}")


def _supervisor(config: str | None) -> int | None:
    """Find the supervisor by the label of its data_dir's lock."""
    from lb.config.load import load  # noqa: PLC0415 - a second of imports that few need

    try:
        folder = load(find_config(config, os.environ), dict(os.environ)).config.node.data_dir
        pid = int((Path(folder) / "lock").read_text().split()[1])
    except (AccordError, UsageError, OSError, ValueError, IndexError):
        return None
    return pid if runs_here(pid) else None
