"""The options and the output that the commands which change the registry share."""

from __future__ import annotations

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import ApiResponse
from lb.cli.toolkit.options import (
    admin_options,
    combine_options,
    note_option,
    output_option,
    query_param_option,
)
from lb.cli.toolkit.output import echo_err, print_result

wait_option = query_param_option(
    "--wait",
    type=click.Choice(["all"]),
    help="With 'all', wait until all live members have applied the change, and report any that have not.",
)
write_options = combine_options(admin_options, output_option, wait_option, note_option)


def print_write_result(response: ApiResponse[api.WriteResult], message: str) -> None:
    """Print the result of a write, and report instances that have not applied it yet."""
    data = response.data
    print_result(data, f"{message} (revision {data['revision']})", lambda: _warn_if_not_applied(data))


def _warn_if_not_applied(data: api.WriteResult) -> None:
    if behind := data.get("behind"):
        echo_err(f"committed, but not yet applied by all workers of these instances: {', '.join(behind)}")
    if unreachable := data.get("unreachable"):
        echo_err(f"committed, but these instances are unreachable: {', '.join(unreachable)}")
    if behind or unreachable:
        return
    entry = data.get("backend")
    if entry and "expires" in entry and entry["reason"]:  # The response format for register tokens.
        echo_err(f"the backend receives no traffic: {entry['reason']}")
    elif not data["routed"]:
        echo_err("committed, but not yet applied by all workers; run `lb status` to see why")
