"""The options and the output that the commands which change the registry share."""

from __future__ import annotations

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import ApiResponse
from lb.cli.toolkit.options import (
    QUERY_META_KEY,
    admin_options,
    combine_options,
    note_option,
    output_option,
    query_param_option,
)
from lb.cli.toolkit.output import echo_err, print_result, wants_json
from lb.errors import UnconfirmedError

RISK = "which may still serve clients with the old state"

wait_option = query_param_option(
    "--wait",
    type=click.Choice(["all"]),
    help="With 'all', wait until all instances have applied the change, or else exit with status 11.",
)
write_options = combine_options(admin_options, output_option, wait_option, note_option)


def print_write_result(response: ApiResponse[api.WriteResult], message: str, *, waited: bool = False) -> None:
    """
    Print the result of a write, and report instances that have not applied it yet.

    Args:
        waited: The write has waited for all members, although the command has no `wait_option`.

    Raises:
        UnconfirmedError: The write has waited, and a member has not confirmed it.
    """
    data = response.data
    print_result(data, f"{message} (revision {data['revision']})", lambda: _warn_if_not_applied(data))
    if waited or click.get_current_context().meta.get(QUERY_META_KEY, {}).get("wait"):
        require_confirmation(data)
    warn_if_unconfirmed(data)


def describe_unconfirmed(data: api.Confirmation) -> str:
    """Return a clause that names the instances that have not confirmed a change, or "" if there are none."""
    names = [f"{name} (out of contact)" for name in data.get("unreachable", ())]
    names += [f"{name} (has not applied it)" for name in data.get("behind", ())]
    if not names and data.get("confirmed") is False:
        names = ["at least one instance"]
    return f"the change is not confirmed by {', '.join(names)}" if names else ""


def warn_if_unconfirmed(data: api.Confirmation) -> None:
    """Name the instances that are known to lack the change of a command that does not wait."""
    if (problem := describe_unconfirmed(data)) and not wants_json():
        echo_err(f"warning: {problem}, {RISK}")


def require_confirmation(data: api.Confirmation, consequence: str = "") -> None:
    """Raise UnconfirmedError if an instance has not confirmed the change that a command has waited for."""
    if problem := describe_unconfirmed(data):
        raise UnconfirmedError(
            "; ".join(filter(None, (f"{problem}, {RISK}", consequence))),
            "see `lb cluster status`; if a machine is known to be dead, run `lb cluster remove NAME`",
        )


def _warn_if_not_applied(data: api.WriteResult) -> None:
    entry = data.get("backend")
    if entry and "expires" in entry and entry["reason"]:  # The response format for register tokens.
        echo_err(f"the backend receives no traffic: {entry['reason']}")
    elif not data["routed"] and not describe_unconfirmed(data):
        echo_err("committed, but not yet applied by all workers; run `lb status` to see why")
