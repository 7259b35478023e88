"""`lb client`: list the busiest clients, and block or unblock clients on all instances."""

from __future__ import annotations

from typing import Any

import click

from lb.cli.admin_client import find_admin, path_of, write
from lb.cli.backends import tell
from lb.cli.events import whose
from lb.cli.options import admin_options, output_option, query
from lb.cli.output import answer, print_table, say, utc_time
from lb.cli.param_types import DURATION
from lb.cli.root import CommandGroup
from lb.cli.split import write_options


@click.group(cls=CommandGroup)
def client() -> None:
    """List the busiest clients, and block or unblock clients.

    \b
    Examples:
      lb client list
      lb client block 203.0.113.7 --for 30m
    """


@client.command("list")
@admin_options
@output_option
def list_clients() -> None:
    """List the busiest clients and the blocked clients.

    Shows the clients with the most requests or connections, summed over all instances. Rates cover
    the last ten seconds. Client addresses are the same as in the access log.

    \b
    Examples:
      lb client list
    """
    plain = find_admin().get("/v1/clients").plain
    answer(plain, lambda: _print(plain))


def _print(plain: dict[str, Any]) -> None:
    rows = [
        (
            each["client"],
            f"{each['requests_per_s']:.1f}",
            f"{each['failures_per_s']:.1f}",
            str(each.get("connections", "-")),
            _blocked(each["blocked"]),
        )
        for each in plain["clients"]
    ]
    print_table(("CLIENT", "REQ/S", "FAIL/S", "CONNECTIONS", "BLOCKED"), rows)
    if plain["unreachable"]:
        silent = ", ".join(plain["unreachable"])
        say(
            "these instances are not counted because they are unreachable or not upgraded yet:"
            f" {silent}"
        )


@client.command()
@write_options
@query("--for", type=DURATION, default="1h", show_default=True, help="How long the block lasts.")
@click.argument("client_", metavar="CLIENT")
def block(client_: str) -> None:
    """Block a client temporarily on all instances.

    CLIENT is an IP address or a network in CIDR notation. An IPv6 address blocks its whole /64
    network. The client's in-flight requests are aborted, and new requests get a 403 response.

    \b
    Examples:
      lb client block 203.0.113.7 --for 30m --note "aggressive crawler"
    """
    tell(write("PUT", _block_of(client_)), f"{client_} is blocked")


@client.command()
@write_options
@click.argument("client_", metavar="CLIENT")
def unblock(client_: str) -> None:
    """Unblock a client on all instances.

    CLIENT is the IP address or network that was blocked.

    \b
    Examples:
      lb client unblock 203.0.113.7
    """
    tell(write("DELETE", _block_of(client_)), f"{client_} is unblocked")


def _block_of(client: str) -> str:
    return path_of("v1", "clients", client, "block")


def _blocked(block: dict[str, Any] | None) -> str:
    if block is None:
        return "-"
    return f"until {utc_time(block['until'])} {whose(block['changed']['by'])}".rstrip()
