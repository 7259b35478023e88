"""
Options that many commands share. Their values are stored in the click context.

`find_admin` reads the options that select the instance, `answer` reads the output format, and
`write` reads query parameters such as `--note`, `--force` and `--for`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

import click

from lb.cli.param_types import in_units

F = TypeVar("F", bound=Callable[..., Any])

KEPT: Final = "lb.cli.kept."  # Prefix of the keys in click's `Context.meta`.
QUERY: Final = "lb.cli.query"
CONFIG_HELP: Final = (
    "Path of the config file. Defaults to $LB_CONFIG, ./lb.toml or /etc/lb/lb.toml."
)


def said(name: str) -> Any:
    """Return the value of an option declared with `kept`, or None if there is none."""
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(KEPT + name)


def kept(*names: str, **how: Any) -> Callable[[F], F]:
    """Declare an option that is read with `said` instead of being passed to the command."""

    def keep(ctx: click.Context, param: click.Parameter, value: Any) -> None:
        ctx.meta[f"{KEPT}{param.name}"] = value

    return click.option(*names, expose_value=False, callback=keep, **how)


def query(*names: str, expose: bool = False, **how: Any) -> Callable[[F], F]:
    """
    Declare an option that `write` sends under its name. `expose` also passes it to the command.
    """

    def keep(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
        written = in_units(value) if isinstance(value, float) else value
        ctx.meta.setdefault(QUERY, {})[param.name] = written
        return value

    return click.option(*names, expose_value=expose, callback=keep, **how)


def all_of(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine option decorators into one. The help lists them in the given order."""

    def give(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return give


admin_options = all_of(
    kept(
        "--admin",
        metavar="URL",
        help="Address of the admin API: http(s)://host:port or unix:/path.",
    ),
    kept(
        "-c",
        "--config",
        metavar="FILE",
        help="Config file from which to read the admin API address (admin.address).",
    ),
    kept(
        "--ca",
        metavar="FILE",
        help=(
            "CA certificates (PEM) for verifying the admin API. Defaults to $LB_CA or the"
            " system's CAs."
        ),
    ),
)
output_option = kept(
    "-o",
    "--output",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Output format.",
)
note_option = query(
    "--note",
    default="",
    metavar="TEXT",
    help="Reason for the change, recorded in the change history.",
)
yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
