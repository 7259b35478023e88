"""`lb status`: its requests, its waiting and its exit status."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Thread
from time import monotonic

import click

from lb.admin import api_types as api
from lb.cli.observe.status_view import print_status
from lb.cli.toolkit.admin_client import AdminClient, resolve_admin_client
from lb.cli.toolkit.exit_codes import TEMPORARY
from lb.cli.toolkit.options import ALL_INSTANCES, api_options, instance_option
from lb.cli.toolkit.output import echo_err, print_result, wants_json
from lb.cli.toolkit.param_types import DURATION
from lb.cli.toolkit.polling import poll_until
from lb.errors import AccordError, ExitCode, OperatorError
from lb.telemetry.alarm_kinds import INFO


@click.command()
@api_options
@click.option(
    "--wait",
    type=DURATION,
    help="Wait up to this long, such as 60s, until the instance is ready and has a quorum.",
)
@click.option(
    "--fail-on-alarm",
    is_flag=True,
    help="Also exit with 1 if this instance or another member has a warning or a critical alarm.",
)
@instance_option
def status(wait: float | None, fail_on_alarm: bool, member: str | None) -> None:
    """Show the status of the instance, or wait until it is ready.

    Shows readiness, config, workers, the cluster, traffic, upstreams, and the problems of all members.
    The exit status is 1 if the instance is not ready, or if its last upgrade failed. With --wait, a cluster
    member must also have a quorum, or the exit status is 13.

    Traffic is summed over all cluster members, unless you use --instance or --wait. The other facts
    and the exit status describe the instance that the command connects to.

    \b
    Examples:
      lb status
      lb status --instance lb-2
      lb status --wait 60s
      lb status --fail-on-alarm
    """
    instance = resolve_admin_client()
    if wait is not None:
        deadline = monotonic() + wait
        _wait_until_ready(instance, wait)
        poll_until(lambda: not _lacks_quorum(instance.get(api.Status, "/v1/status")), deadline - monotonic())
    selection = member or (ALL_INSTANCES if wait is None else None)
    upstreams = None if wants_json() else _prefetch_upstreams(instance, selection)
    data = instance.get(api.Status, "/v1/status", instance=selection)
    # After a failed upgrade, the installed files cannot replace a process that crashes.
    exit_code = 0 if data["ready"] and not (data["upgrade"] and data["upgrade"]["state"] == "failed") else 1
    if fail_on_alarm and _has_alarms(data):
        exit_code = 1
    if wait is not None and _lacks_quorum(data):
        echo_err(f"no quorum after {wait:g} s, so this member refuses changes; see `lb cluster status`")
        exit_code = ExitCode.NO_QUORUM
    print_result(data, lambda: print_status(data, upstreams() if upstreams else []), status=exit_code)


def _wait_until_ready(instance: AdminClient, timeout_s: float) -> None:
    """Wait until the instance is ready. Retry connection errors, because it may be starting."""
    last = ["the instance does not respond"]
    unreachable: list[OperatorError] = []

    def ready() -> bool:
        try:
            is_ready, last[0] = instance.check_ready(max(1.0, min(5.0, timeout_s)))
        except OperatorError as error:
            if error.exit_status not in TEMPORARY:
                raise
            unreachable[:] = [error]
            return False
        unreachable.clear()
        return is_ready

    if not poll_until(ready, timeout_s):
        if unreachable:
            raise unreachable[0]
        raise OperatorError(f"not ready after {timeout_s:g} s: {last[0]}")


def _lacks_quorum(data: api.Status) -> bool:
    return not data["cluster"]["quorum"] and not data["cluster"].get("standalone")


def _has_alarms(data: api.Status) -> bool:
    """Return whether any member has an alarm that needs attention."""
    elsewhere = data["member_problems"] or data["traffic"]["problem_backends"]
    return bool(elsewhere) or any(each["severity"] != INFO for each in data["alarms"])


def _prefetch_upstreams(instance: AdminClient, selection: str | None) -> Callable[[], list[api.Upstream]]:
    """
    Request the upstreams in the background, and return a function that waits for them.

    An unresponsive member then delays `status` only once, although it sends two requests.
    """
    get = partial(instance.get, api.Upstreams, "/v1/upstreams", instance=selection)
    responses: list[api.Upstreams] = []

    def prefetch() -> None:
        with suppress(AccordError):  # `result` repeats the request, and reports its error.
            responses.append(get())

    def result() -> list[api.Upstream]:
        thread.join()
        return (responses[0] if responses else get())["upstreams"]

    thread = Thread(target=prefetch, daemon=True)  # An executor would make Ctrl-C wait for the response.
    thread.start()
    return result
