"""`lb maintenance`: turn a site's maintenance mode on or off, on all instances."""

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import api_path, send_write_request
from lb.cli.toolkit.completion import site_names
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.writes import print_write_result, write_options


@click.group(cls=SuggestingCommandGroup)
def maintenance() -> None:
    """Turn a site's maintenance mode on or off.

    Changes apply to all instances of the cluster. `lb status` lists the sites in maintenance mode.

    \b
    Examples:
      lb maintenance on shop
      lb maintenance off shop
    """


@maintenance.command()
@write_options
@click.option(
    "--exempt",
    metavar="NETWORK",
    multiple=True,
    help="IP address or network of clients that can still use the site. Can be repeated.",
)
@click.argument("site", shell_complete=site_names)
def on(site: str, exempt: tuple[str, ...]) -> None:
    """Return a 503 maintenance page for all new requests to a site.

    SITE is the name of a [site.NAME] section in the config file. Routes with skip = "maintenance" stay
    available. If you run the command again, the new --exempt list replaces the previous list.

    \b
    Examples:
      lb maintenance on shop --exempt 203.0.113.7 --note "database upgrade"
    """
    response = send_write_request(
        api.WriteResult, "PUT", _api_path(site), {"exempt": list(exempt)} if exempt else {}
    )
    exceptions = f", except for {', '.join(exempt)}" if exempt else ""
    print_write_result(response, f"site {site} is in maintenance mode{exceptions}")


@maintenance.command()
@write_options
@click.argument("site", shell_complete=site_names)
def off(site: str) -> None:
    """Serve a site normally again.

    \b
    Examples:
      lb maintenance off shop
    """
    response = send_write_request(api.WriteResult, "DELETE", _api_path(site))
    print_write_result(response, f"site {site} is out of maintenance mode")


def _api_path(site: str) -> str:
    return api_path("v1", "sites", site, "maintenance")
