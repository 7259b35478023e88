"""`lb cache`: purge cached responses on all instances."""

from __future__ import annotations

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import send_write_request
from lb.cli.toolkit.completion import route_names
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import query_param_option
from lb.cli.toolkit.writes import is_waiting, print_write_result, write_options
from lb.errors import UsageError


@click.group(cls=SuggestingCommandGroup)
def cache() -> None:
    """Purge cached responses on all instances.

    \b
    Examples:
      lb cache purge --tag product-17
    """


@cache.command()
@write_options
@query_param_option(
    "--local",
    expose=True,
    is_flag=True,
    default=None,
    help="Purge only this instance's cache. This works without a quorum.",
)
@click.option(
    "--tag",
    multiple=True,
    metavar="TAG",
    help="Cache tag that the backend set on the response. Repeat to match any of several tags.",
)
@click.option("--host", metavar="HOST", help="Host name to purge. Use *.HOST to match its subdomains.")
@click.option("--path", metavar="PATH", help="Path prefix to purge. Use =PATH to match only that exact path.")
@click.option(
    "--route",
    metavar="NAME",
    shell_complete=route_names,
    help="Name of the route whose cached responses are purged.",
)
def purge(
    tag: tuple[str, ...], host: str | None, path: str | None, route: str | None, local: bool | None
) -> None:
    """Purge the cached responses that match all of the given filters.

    The next request for a purged response goes to a backend. Matching responses that are still
    being fetched are invalidated too.

    With --wait, exit status 0 means that every instance has stopped serving the purged
    responses. The exit status is 11 if an instance did not confirm the purge.

    \b
    Examples:
      lb cache purge --tag product-17 --wait 30s
      lb cache purge --route shop --path /catalogue/
    """
    given = {"tag": [*tag], "host": host, "path": path, "route": route}
    filters = {name: value for name, value in given.items() if value}
    if not filters:
        raise UsageError(
            "no purge filter was given",
            "give --tag, --host, --path or --route; to purge everything, use --path /",
        )
    if local and is_waiting():
        raise UsageError(
            "--wait has no effect on a local purge, which does not reach other instances",
            "remove either --local or --wait",
        )
    summary = ", ".join(f"{key} {' or '.join(tag) if key == 'tag' else filters[key]}" for key in filters)
    response = send_write_request(api.WriteResult, "POST", "/v1/cache/purges", filters)
    print_write_result(response, f"purged: {summary}")
