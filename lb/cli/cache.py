"""`lb cache`: void what was kept, on all instances."""

from __future__ import annotations

from typing import Any

import click

from lb.cli.client import write
from lb.cli.members import tell
from lb.cli.names import route_names
from lb.cli.options import query
from lb.cli.split import write_options
from lb.cli.tree import CommandGroup
from lb.errors import UsageError


@click.group(cls=CommandGroup)
def cache() -> None:
    """Answers that instances keep: void them, on all instances of the group."""


@cache.command()
@write_options
@query("--local", is_flag=True, default=None, help="On this instance alone: needs no quorum.")
@click.option("--tag", multiple=True, metavar="TAG", help="That the backend gave it; any of these.")
@click.option("--host", metavar="HOST", help="Of this host, or all below *.HOST.")
@click.option("--path", metavar="PATH", help="This path and all below it; =PATH: nothing below.")
@click.option("--route", metavar="ROUTE", shell_complete=route_names, help="By this route.")
def purge(tag: tuple[str, ...], host: str | None, path: str | None, route: str | None) -> None:
    """Void answers that fit all that is said; the next request asks a backend.

    So are those that are still on their way. With --wait all, no worker of any instance gives an
    old answer any more once this has ended with status 0; 1 if somebody has not said so.

    \b
    lb cache purge --tag product-17 --wait all
    lb cache purge --route shop --path /catalogue/
    """
    given: dict[str, Any] = {"tag": [*tag], "host": host, "path": path, "route": route}
    said = {name: value for name, value in given.items() if value}
    if not said:
        raise UsageError("nothing is said to purge", "lb cache purge --path / is all there is")
    words = ", ".join(f"{key} {' or '.join(tag) if key == 'tag' else said[key]}" for key in said)
    written = write("POST", "/v1/cache/purges", said)
    tell(written, f"purged: {words}")
    if written.plain.get("behind") or written.plain.get("unreachable"):
        click.get_current_context().exit(1)  # A script is not to go on as if all had.
