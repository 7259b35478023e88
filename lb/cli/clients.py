"""`lb client`: who asks most now, and who is kept out for a while, on all instances."""

from __future__ import annotations

from typing import Any

import click

from lb.cli.client import find_admin, path_of, write
from lb.cli.events import whose
from lb.cli.members import tell
from lb.cli.options import admin_options, output_option, query
from lb.cli.output import answer, print_table, say, utc_time
from lb.cli.split import write_options
from lb.cli.tree import CommandGroup
from lb.cli.units import DURATION


@click.group(cls=CommandGroup)
def client() -> None:
    """Who asks most now; and keep somebody out for a while, on all instances of the group."""


@client.command("list")
@admin_options
@output_option
def list_clients() -> None:
    """Who asks most now, or holds most connections, of all instances together; who is blocked.

    By the last ten seconds, as the access log has them.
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
        say(f"not counted, since they are not upgraded yet or do not answer: {silent}")


@client.command()
@write_options
@query("--for", metavar="1h", type=DURATION, default="1h", help="Then it may ask.")
@click.argument("client_", metavar="CLIENT")
def block(client_: str) -> None:
    """Cut what CLIENT does, an address or a network, and answer it with 403 for a while.

    An IPv6 address stands for the /64 that its host has.

    \b
    lb client block 203.0.113.7 --for 30m --note "asks for every page there is"
    """
    tell(write("PUT", _block_of(client_)), f"{client_} is blocked")


@client.command()
@write_options
@click.argument("client_", metavar="CLIENT")
def unblock(client_: str) -> None:
    """Take requests of CLIENT again."""
    tell(write("DELETE", _block_of(client_)), f"{client_} may ask again")


def _block_of(client: str) -> str:
    return path_of("v1", "clients", client, "block")


def _blocked(block: dict[str, Any] | None) -> str:
    if block is None:
        return "-"
    return f"until {utc_time(block['until'])} {whose(block['changed']['by'])}".rstrip()
