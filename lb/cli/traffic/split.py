"""`lb split`: change a route's traffic split at runtime, on all instances."""

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import resolve_admin_client, send_write_request
from lb.cli.toolkit.completion import route_names
from lb.cli.toolkit.formats import format_actor
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import api_options
from lb.cli.toolkit.output import print_result, print_table
from lb.cli.toolkit.writes import print_write_result, write_options
from lb.errors import UsageError


@click.group(cls=SuggestingCommandGroup)
def split() -> None:
    """Split a route's traffic between upstreams at runtime.

    Use traffic splits for canary and blue-green deployments. Changes apply to all instances of the
    cluster.

    \b
    Examples:
      lb split set shop api=99% canary=1%
      lb split reset shop
    """


@split.command("set")
@write_options
@click.argument("route", shell_complete=route_names)
@click.argument("shares", metavar="UPSTREAM=SHARE... [ROUTE UPSTREAM=SHARE...]...", nargs=-1, required=True)
def set_(route: str, shares: tuple[str, ...]) -> None:
    """Set the percentage of a route's traffic that each upstream receives.

    The split overrides the config file until you run `lb split reset`. When the percentages change,
    most clients stay on the upstream that they were using. For example, raising a canary from 1% to
    5% moves only about 4% of the clients.

    If you list several routes, their splits change atomically. To give several routes the same split, list
    all the routes before the percentages.

    \b
    Examples:
      lb split set shop api=99% canary=1%
      lb split set shop green=100% api api-green=100%
      lb split set shop blog green=100%
    """
    splits = _parse_splits((route, *shares))
    response = send_write_request(api.WriteResult, "PATCH", "/v1/splits", {"splits": splits})
    parts = [f"{name} is now split: {' '.join(map('='.join, each.items()))}" for name, each in splits.items()]
    print_write_result(response, "; ".join(parts))


def _parse_splits(words: tuple[str, ...]) -> dict[str, dict[str, str]]:
    """Parse groups of routes, each followed by UPSTREAM=SHARE arguments, into percentages by route."""
    splits: dict[str, dict[str, str]] = {}
    shares: dict[str, str] = {}
    for word in words:
        name, equals, share = word.partition("=")
        if not equals:
            if word in splits:
                raise UsageError(f'route "{word}" is listed twice', "list each route once")
            shares = splits[word] = {} if shares else shares
        elif splits and name and name not in shares:
            shares[name] = share
        else:
            raise _invalid_share(word)
    if not shares:
        raise _invalid_share(words[-1])
    return splits


def _invalid_share(word: str) -> UsageError:
    return UsageError(
        f'"{word}" is not a valid share of the traffic',
        "after the route, list each upstream once with its percentage, such as api=99%",
    )


@split.command()
@write_options
@click.argument("route", metavar="ROUTE...", nargs=-1, required=True, shell_complete=route_names)
def reset(route: tuple[str, ...]) -> None:
    """Restore a route's traffic split to the one in the config file.

    If you list several routes, they are reset atomically.

    \b
    Examples:
      lb split reset shop
      lb split reset shop api
    """
    splits = dict.fromkeys(route)
    response = send_write_request(api.WriteResult, "PATCH", "/v1/splits", {"splits": splits})
    print_write_result(
        response, "; ".join(f"{each} uses the split from the config file again" for each in splits)
    )


@split.command("list")
@api_options
def list_splits() -> None:
    """List the traffic splits and who set them.

    \b
    Examples:
      lb split list
    """
    data = resolve_admin_client().get(api.Splits, "/v1/splits")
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
