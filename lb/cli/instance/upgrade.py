"""`lb upgrade`: replace the running instance with the installed version."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click

from lb.admin import api_types as api
from lb.cli.instance.lifecycle import is_local_lb_process
from lb.cli.instance.service_unit import find_service_unit
from lb.cli.toolkit.admin_client import (
    AdminClient,
    ApiProblemError,
    UnknownOutcomeError,
    UnreachableError,
    resolve_admin_client,
)
from lb.cli.toolkit.options import api_options, get_option
from lb.cli.toolkit.output import echo_err, print_result
from lb.cli.toolkit.polling import poll_until
from lb.config.source.find_file import find_config
from lb.errors import AccordError, InterpreterGoneError, OperatorError
from lb.ipc.supervisor_messages import TRANSFERS_MAX_S
from lb.storage.data_dir import read_supervisor_pid

# Covers the timeouts for importing the new version and loading the config.
UPGRADE_TIMEOUT_S = 210.0
READY_TIMEOUT_S = 60.0  # Further time for the new or the old controller to respond.


@click.command()
@api_options
def upgrade() -> None:
    """Upgrade the running instance to the installed version without dropping requests.

    Install the new version first. If the new version cannot start, the old version keeps running and
    this command reports the reason.

    \b
    Examples:
      lb upgrade
    """
    instance = resolve_admin_client()
    before = None
    try:
        before = instance.get(api.Status, "/v1/status")
        _require_interpreter(before["pid"])
        response = instance.write(
            api.Upgrading, "POST", "/v1/upgrade", {}, timeout_s=UPGRADE_TIMEOUT_S, retry=False
        )
        pid = response.data["pid"]
    except UnreachableError:
        pid = 0
        _request_upgrade_by_signal(get_option("config"))
    data = _wait_for_upgrade(instance, pid, before["upgrade"] if before else None)
    print_result({"pid": data["pid"], "version": data["version"], "build": data["build"]})
    echo_err(f"upgraded: process {data['pid']}, version {data['version']}, build {data['build']}")
    if before and data["config"]["generation"] != before["config"]["generation"]:
        echo_err(
            "warning: the upgrade has also applied edits that had not been reloaded, either to files that "
            "the config names or, if the log says that the running config was rejected, to the config itself"
        )
    if data.get("has_old_workers"):
        echo_err(
            "the old workers are finishing their requests: steady uploads and downloads get up to "
            f"{TRANSFERS_MAX_S / 3600:g} hours, and other requests get instance.drain_timeout"
        )


def _require_interpreter(pid: int) -> None:
    """
    Raise InterpreterGoneError if a local supervisor cannot start the installed version.

    This command makes the check, because the supervisor may be of any earlier release.
    """
    if not is_local_lb_process(pid):
        return
    with suppress(OSError):  # If this user cannot tell, the upgrade reports its own result.
        interpreter = Path(os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes().partition(b"\0")[0]))
        if interpreter.is_absolute():
            try:
                interpreter.stat()
            except FileNotFoundError:
                raise InterpreterGoneError(str(interpreter)) from None


def _wait_for_upgrade(instance: AdminClient, pid: int, previous: api.UpgradeStatus | None) -> api.Status:
    """
    Wait for the upgrade to finish, and return the new status. Raise OperatorError if it fails.

    `pid` is the new supervisor's, or 0 if unknown. `previous` is the upgrade status from before
    this attempt, so that an earlier failure is not reported again.
    """
    found: list[api.Status] = []

    def is_finished() -> bool:
        try:
            data = instance.get(api.Status, "/v1/status")
        except UnreachableError, ApiProblemError:
            return False
        attempt = data["upgrade"]
        if attempt and attempt["state"] != "failed":
            return False
        if attempt and attempt != previous:
            raise OperatorError(str(attempt["error"]), "the old version is still running; check its log")
        if pid and data["pid"] != pid:
            return False  # The old controller is still responding.
        found.append(data)
        return True

    # The API responds shortly before the handover, but after a signal the whole upgrade is still to come.
    timeout_s = READY_TIMEOUT_S if pid else UPGRADE_TIMEOUT_S + READY_TIMEOUT_S
    if not poll_until(is_finished, timeout_s):
        raise UnknownOutcomeError("the admin API has not reported the result of the upgrade; see the log")
    return found[0]


def _request_upgrade_by_signal(config: str | None) -> None:
    """
    Request the upgrade with SIGUSR2, for when the admin API is unreachable.

    That can happen because the supervisor refuses a controller from a different build.
    """
    pid = _read_supervisor_pid(config)
    if pid is None:
        raise UnreachableError(
            "the instance does not respond, and no process of it was found",
            "if it is stopped, start it, because it then needs no upgrade; otherwise, run this command on its"
            " machine as root or as Accord's user, with -c for its config file",
        )
    _require_interpreter(pid)
    os.kill(pid, signal.SIGUSR2)
    echo_err(f"the admin API does not respond: sent SIGUSR2 to process {pid}")


def _read_supervisor_pid(config: str | None) -> int | None:
    """Return the supervisor's PID from the lock file in its data_dir, or None."""
    for data_dir in _possible_data_dirs(config):
        pid = read_supervisor_pid(data_dir)
        if pid is not None and is_local_lb_process(pid):
            return pid
    return None


def _possible_data_dirs(config: str | None) -> Iterator[str]:
    """Yield the config's data_dir, and the directory that systemd gives to the config's service."""
    from lb.config.load import load  # noqa: PLC0415  # takes a second, and is rarely needed

    with suppress(AccordError):
        path = find_config(config, os.environ)
        with suppress(AccordError):  # The config may need the service's variables.
            yield load(path, dict(os.environ), at_start=True).config.instance.data_dir
        if unit := find_service_unit(path):
            yield from unit.directories("State")
