"""`lb split`: change a route's traffic split at runtime, on all instances."""

from __future__ import annotations

import click

from lb.cli.admin_client import api_path, find_admin, send_write
from lb.cli.backends import print_write_result, wait_option
from lb.cli.completion import route_names
from lb.cli.events import format_actor
from lb.cli.options import admin_options, combine_options, note_option, output_option
from lb.cli.output import print_result, print_table
from lb.cli.root import CommandGroup
from lb.errors import UsageError


@click.group(cls=CommandGroup)
def split() -> None:
    """Split a route's traffic between upstreams at runtime.

    Use traffic splits for canary and blue-green deployments. Changes apply to all instances of the
    cluster.

    \b
    Examples:
      lb split set shop api=99% canary=1%
      lb split reset shop
    """


write_options = combine_options(admin_options, output_option, wait_option, note_option)


@split.command("set")
@write_options
@click.argument("route", shell_complete=route_names)
@click.argument("shares", metavar="UPSTREAM=SHARE...", nargs=-1, required=True)
def set_(route: str, shares: tuple[str, ...]) -> None:
    """Set the percentage of a route's traffic that each upstream receives.

    The split overrides the config file until you run `lb split reset`. When the percentages change,
    only the clients in the reassigned portion move to another upstream.

    \b
    Examples:
      lb split set shop api=99% canary=1%
    """
    percentages = {}
    for text in shares:
        name, equals, share = text.partition("=")
        if not equals or not name or name in percentages:
            raise UsageError(
                f'"{text}" is not a valid share of the traffic',
                "list each upstream once with its percentage, such as api=99%",
            )
        percentages[name] = share
    response = send_write("PUT", api_path("v1", "splits", route), {"shares": percentages})
    print_write_result(response, f"{route} is now split: {' '.join(shares)}")


@split.command()
@write_options
@click.argument("route", shell_complete=route_names)
def reset(route: str) -> None:
    """Restore a route's traffic split to the one in the config file.

    \b
    Examples:
      lb split reset shop
    """
    print_write_result(
        send_write("DELETE", api_path("v1", "splits", route)),
        f"{route} uses the split from the config file again",
    )


@split.command("list")
@admin_options
@output_option
def list_splits() -> None:
    """List the traffic splits and who set them.

    \b
    Examples:
      lb split list
    """
    data = find_admin().get("/v1/splits").data
    rows = [
        (
            each["route"],
            " ".join(f"{name}={share}" for name, share in each["shares"].items()),
            each["source"],
            format_actor(each["changed"]["by"]) if each["changed"] else "-",
        )
        for each in data["splits"]
    ]
    print_result(data, lambda: print_table(("ROUTE", "SHARES", "SOURCE", "BY"), rows))
