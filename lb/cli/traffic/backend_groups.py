"""`--machine` and `--zone` of `lb backend drain` and `lb backend enable`."""

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import ApiProblemError, send_write_request
from lb.cli.toolkit.completion import backend_names, upstream_names
from lb.cli.toolkit.options import QUERY_META_KEY, combine_options
from lb.cli.toolkit.output import echo_err, format_count, format_utc, print_result, print_table
from lb.cli.toolkit.writes import finish_write, is_waiting
from lb.cli.traffic.drain_wait import GroupPoller, wait_drained
from lb.errors import UsageError

GROUP_TIMEOUT_S: Final = 120.0  # The request waits for DNS, and for other drains.

backend_or_group_arguments = combine_options(
    click.option(
        "--machine",
        "machines",
        metavar="ADDRESS",
        multiple=True,  # Otherwise, click would silently drop all but the last.
        help="Select the machine with this IP address or host name, in all upstreams.",
    ),
    click.option(
        "--zone",
        "zones",
        metavar="NAME",
        multiple=True,
        help="Select this zone, in all upstreams.",
    ),
    click.argument("upstream", required=False, shell_complete=upstream_names),
    click.argument("address", required=False, shell_complete=backend_names),
)


class OneBackend(NamedTuple):
    """A backend, as the command line names it."""

    upstream: str
    address: str


class Group(NamedTuple):
    """The backends of a `machine` or a `zone`."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


def parse_target(
    upstream: str | None, address: str | None, machines: Sequence[str], zones: Sequence[str]
) -> OneBackend | Group:
    """Return what `backend_or_group_arguments` select. Raise UsageError unless that is one thing."""
    groups = [Group("machine", each) for each in machines] + [Group("zone", each) for each in zones]
    if not groups:
        if upstream is None or address is None:
            raise UsageError("no backend was given", "give UPSTREAM and ADDRESS, --machine or --zone")
        return OneBackend(upstream, address)
    if len(groups) > 1:
        raise UsageError("several machines or zones were given", "run the command once for each of them")
    if upstream is not None:
        raise UsageError(
            f"--{groups[0].kind} applies to all upstreams",
            "remove either the option, or UPSTREAM and ADDRESS",
        )
    if click.get_current_context().meta[QUERY_META_KEY]["if_match"]:
        raise UsageError("--if-match applies to one backend", f"remove it, or --{groups[0].kind}")
    return groups[0]


def drain_group(group: Group, *, dry_run: bool) -> None:
    """Take a group out of service and, with `--wait`, wait for all of its endpoints."""
    data = _set_state(group, "draining")
    subject = f"{format_count(len(data['backends']), 'backend')} of {group}"
    summary = (
        f"dry run: would drain {subject}" if dry_run else f"draining {subject} (revision {data['revision']})"
    )
    if not is_waiting():
        finish_write(data, partial(_print_backends, data), summary)
        return
    print_result(data, partial(_print_backends, data), summary)
    poller = GroupPoller({group.kind: group.name}, data["backends"], data["revision"])
    wait_drained(str(group), data["revision"], poller.poll)


def enable_group(group: Group, *, dry_run: bool) -> None:
    """Return a group to service. The backends that were drained for another reason stay so."""
    data = _set_state(group, "active")
    enabled = sum(each["state"] == "active" for each in data["backends"])
    subject = f"{format_count(enabled, 'backend')} of {group}"
    summary = (
        f"dry run: would enable {subject}" if dry_run else f"enabled {subject} (revision {data['revision']})"
    )
    finish_write(data, partial(_print_backends, data), summary)


def _set_state(group: Group, state: str) -> api.GroupResult:
    body = {group.kind: group.name, "state": state}
    try:
        return send_write_request(
            api.GroupResult, "PATCH", "/v1/backends", body, timeout_s=GROUP_TIMEOUT_S
        ).data
    except ApiProblemError as error:
        if error.code == "no-quorum":
            error.hint += "; `lb backend override` works without a quorum, on one instance"
        raise


def _format_state(backend: api.GroupBackend) -> str:
    state, until = backend["state"], backend["until"]
    return f"{state} until {format_utc(until)}" if until else state


def _print_backends(data: api.GroupResult) -> None:
    backends = data["backends"]
    rows = [
        (each["upstream"], each["backend"], address, _format_state(each))
        for each in backends
        for address in each.get("endpoints") or [each["address"]]
    ]
    print_table(("UPSTREAM", "BACKEND", "ADDRESS", "STATE"), rows)
    for each in backends:
        if each["retired"]:
            echo_err(
                f"{each['upstream']} {each['backend']} is left as it is, because a deploy has retired it"
            )
    for warning in data["warnings"]:
        echo_err(f"warning: {warning}")
