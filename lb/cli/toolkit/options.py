"""
Options that many commands share. Their values are stored in the click context.

`resolve_admin_client` reads the options that select the instance, `print_result` reads the output format, and
`send_write_request` reads query parameters such as `--note`, `--force` and `--for`.
"""

import time
from collections.abc import Callable
from math import inf
from typing import Any, Final

import click

from lb.support.duration import to_api_duration

META_PREFIX: Final = "lb.cli.kept."  # Prefix of the keys in click's `Context.meta`.
QUERY_META_KEY: Final = "lb.cli.query"
ALL_INSTANCES: Final = "*"  # The value of `?instance` that selects the sum over all members.
CONFIG_HELP: Final = "Path of the config file. Defaults to $LB_CONFIG, ./lb.toml or /etc/lb/lb.toml."


def get_option(name: str) -> Any:
    """Return the value of an option declared with `option_stored_in_context`, or None if there is none."""
    ctx = click.get_current_context(silent=True)
    return None if ctx is None else ctx.meta.get(META_PREFIX + name)


def wait_deadline() -> float:
    """
    Return the `time.monotonic` at which the command's `--wait` ends, or infinity if it has none.

    The time starts at the first call, so that it does not include a prompt for confirmation.
    """
    if (seconds := get_option("wait")) is None:
        return inf
    meta = click.get_current_context().meta
    return float(meta.setdefault(META_PREFIX + "deadline", time.monotonic() + seconds))


def option_stored_in_context[F: Callable[..., Any]](*names: str, **attrs: Any) -> Callable[[F], F]:
    """Declare an option that is read with `get_option` instead of being passed to the command."""

    def store_value(ctx: click.Context, param: click.Parameter, value: Any) -> None:
        ctx.meta[f"{META_PREFIX}{param.name}"] = value

    return click.option(*names, expose_value=False, callback=store_value, **attrs)


def query_param_option[F: Callable[..., Any]](
    *names: str, expose: bool = False, **attrs: Any
) -> Callable[[F], F]:
    """
    Declare an option that `send_write_request` sends under its name. `expose` also passes it to the command.
    """

    def store_value(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
        encoded = to_api_duration(value) if isinstance(value, float) else value
        ctx.meta.setdefault(QUERY_META_KEY, {})[param.name] = encoded
        return value

    return click.option(*names, expose_value=expose, callback=store_value, **attrs)


def combine_options[F: Callable[..., Any]](*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine option decorators into one. The help lists them in the given order."""

    def decorate(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


config_and_ca_options = combine_options(
    option_stored_in_context(
        "-c",
        "--config",
        metavar="FILE",
        help="Config file that contains the admin API address.",
    ),
    option_stored_in_context(
        "--ca",
        metavar="FILE",
        help="CA certificates (PEM) for verifying the admin API.",
    ),
)
admin_options = combine_options(
    option_stored_in_context(
        "--admin", metavar="URL", help="Address of the admin API: http(s)://host:port or unix:/path."
    ),
    config_and_ca_options,
)
output_option = option_stored_in_context(
    "-o",
    "--output",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Output format.",
)
api_options = combine_options(admin_options, output_option)  # For a command that prints a response.

instance_option = click.option(
    "--instance",
    "member",
    metavar="NAME",
    help="Show the traffic of the named instance instead of the cluster's total.",
)
note_option = query_param_option(
    "--note", default="", metavar="TEXT", help="Reason to record in the change history."
)
yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
