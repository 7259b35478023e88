"""`lb host`: add host names to sites at runtime, on all instances."""

from collections.abc import Iterator
from typing import Final, TextIO

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, api_path, resolve_admin_client, send_write_request
from lb.cli.toolkit.completion import site_names
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import api_options, note_option, query_param_option
from lb.cli.toolkit.output import colourize_state, echo, format_utc, print_result, print_table
from lb.cli.toolkit.writes import (
    finish_write,
    is_waiting,
    print_write_result,
    require_confirmation,
    wait_for_confirmation,
    wait_for_effect,
    wait_option_with_help,
    write_options,
)
from lb.errors import ChangeRefusedError, MissingError, UnconfirmedError, UsageError
from lb.registry.commands import RefusalError
from lb.registry.host_commands import HOSTS_PER_COMMAND_MAX, canonical_host_name, check_host_name
from lb.registry.hosts import INACTIVE, REPORTED_HOST_STATES, HostState
from lb.support.text_files import ENCODING, NOT_UTF8, is_garbled

PAGE_ROWS: Final = 10_000
REMOVED_FRACTION_MAX: Final = 0.3  # Of a site's names, in one `lb host sync` without `--force`.

site_argument = click.argument("site", shell_complete=site_names)


@click.group(cls=SuggestingCommandGroup)
def host() -> None:
    """Add, list or remove the host names of sites at runtime.

    The site must have runtime_hosts in the config. Changes apply to all instances of the cluster.

    \b
    Examples:
      lb host add customers shop.example.org --wait 2m
      lb host list customers --state failed
    """


@host.command()
@api_options
@note_option
@wait_option_with_help(
    "Wait up to this long, such as 2m, until every instance serves the name with its certificate."
)
@query_param_option("--force", is_flag=True, help="Move the name if it belongs to another site.")
@site_argument
@click.argument("name")
def add(site: str, name: str) -> None:
    """Add a host name to a site.

    Accord routes requests for the name immediately, and orders its certificate in the background. If
    the certificate is not ready within the --wait time, the exit status is 11, but the name stays on
    the site and the order continues.

    \b
    Examples:
      lb host add customers shop.example.org --wait 2m
    """
    response = send_write_request(api.WriteResult, "PUT", _host_path(site, name))
    if not is_waiting():
        print_write_result(response, f"{name} belongs to site {site}")
        return
    found: list[api.Host] = []

    def is_decided(instance: AdminClient) -> bool:
        found[:] = [instance.get(api.Host, api_path("v1", "hosts", name))]
        return found[0]["state"] in (HostState.READY, INACTIVE)

    wait_for_effect(is_decided)
    state, reason = (found[0]["state"], found[0]["reason"]) if found else ("unknown", "")
    require_confirmation(
        wait_for_confirmation(write=response.data), f"{name} was added, and its state is {state}"
    )
    if state != HostState.READY:
        raise UnconfirmedError(
            f"{name} was added, but its state is still {state}{f': {reason}' if reason else ''}",
            f"run `lb host show {name}` to follow it",
        )
    print_result(found[0], f"{name} belongs to site {site} and is ready")


@host.command()
@write_options
@site_argument
@click.argument("name")
def remove(site: str, name: str) -> None:
    """Remove a host name from a site.

    The site stops serving the name immediately, and its certificate is no longer renewed.

    \b
    Examples:
      lb host remove customers shop.example.org
    """
    response = send_write_request(api.WriteResult, "DELETE", _host_path(site, name))
    print_write_result(response, f"{name} is removed from site {site}")


@host.command("list")
@api_options
@click.option("--state", type=click.Choice(REPORTED_HOST_STATES), help="List only the names in this state.")
@click.option("--find", metavar="TEXT", help="List only the names that contain this text.")
@click.argument("site", required=False, shell_complete=site_names)
def list_hosts(site: str | None, state: str | None, find: str | None) -> None:
    """List the runtime host names of one site or of all sites.

    \b
    Examples:
      lb host list
      lb host list customers --state waiting-for-dns
    """
    hosts = list(fetch_hosts(resolve_admin_client(), site, state=state, find=find))

    def print_hosts() -> None:
        rows = [
            (each["name"], each["site"], each["state"], _format_time(each["expires"]), each["reason"] or "-")
            for each in hosts
        ]
        print_table(("NAME", "SITE", "STATE", "EXPIRES", "REASON"), rows)

    print_result({"hosts": hosts}, print_hosts)


@host.command()
@api_options
@click.argument("names", metavar="[SITE] NAME", nargs=-1, required=True)
def show(names: tuple[str, ...]) -> None:
    """Show the state of a host name and of its certificate.

    With SITE, the command fails if the name belongs to another site.

    \b
    Examples:
      lb host show shop.example.org
      lb host show customers shop.example.org
    """
    *sites, name = names
    if len(sites) > 1:
        raise click.UsageError("expected one host name, or a site and a host name")
    data = resolve_admin_client().get(api.Host, api_path("v1", "hosts", name))
    if sites not in ([], [data["site"]]):
        raise MissingError(
            f"{name} belongs to site {data['site']}, not to {sites[0]}", f"run `lb host show {name}`"
        )

    def print_host() -> None:
        fields = {
            "name": data["name"],
            "site": data["site"],
            "state": colourize_state(data["state"]),
            "reason": data["reason"],
            "next attempt": data["next_attempt"] and format_utc(data["next_attempt"]),
            "expires": data["expires"] and format_utc(data["expires"]),
            "added": format_utc(data["added"]) + (f" by {data['owner']}" if data["owner"] else ""),
        }
        if "upstream" in data:
            fields["upstream"] = data["upstream"]
            fields["backends"] = ", ".join(data["backends"]) or "none, so requests get a 503 response"
        if "removed_at" in data:
            fields["removal"] = f"{format_utc(data['removed_at'])}, unless it gets a backend"
        for label, value in fields.items():
            if value:
                echo(f"{label:<14}{value}")

    print_result(data, print_host)


@host.command()
@write_options
@query_param_option(
    "--force",
    is_flag=True,
    help="Order the certificate without checking DNS first. This option requires a token with the role"
    ' "write" or "admin".',
)
@site_argument
@click.argument("name")
def retry(site: str, name: str) -> None:
    """Retry the certificate order of a host name now.

    Use this command after you have corrected the name's DNS records, or fixed the cause of a failed order.
    The command does nothing unless Accord is waiting to retry the order.

    \b
    Examples:
      lb host retry customers shop.example.org
    """
    response = send_write_request(api.WriteResult, "POST", _host_path(site, name) + "/retry")
    print_write_result(response, f"{name} no longer waits for its next attempt")


@host.command()
@write_options
@click.option("--force", is_flag=True, help="Proceed even if more than 30% of the names would be removed.")
@click.option("--dry-run", is_flag=True, help="Print the changes without applying them.")
@site_argument
@click.argument("file", type=click.File(encoding=ENCODING, errors="replace"))
def sync(site: str, file: TextIO, force: bool, dry_run: bool) -> None:
    """Make a site's host names match the list in a file.

    FILE has one name per line. If FILE is "-", the names are read from standard input. Empty lines and
    comments that start with "#" are ignored. The command adds all new names before it removes any, so
    it is safe to run again after an error. If your token has the role "register", the command removes only
    the names that were added with that token.

    \b
    Examples:
      lb host sync customers names.txt
    """
    wanted = set(_read_names(file))
    current = {each["name"] for each in fetch_hosts(resolve_admin_client(), site, consistent=True)}
    added, removed = sorted(wanted - current), sorted(current - wanted)
    if len(removed) > REMOVED_FRACTION_MAX * len(current) and not (force or dry_run):
        raise ChangeRefusedError(
            f"this would remove {len(removed):,} of the {len(current):,} names of site {site}, so nothing"
            " was changed",
            f"check that {file.name} is complete, and add --force",
        )
    result = {"added": added, "removed": removed}
    if dry_run:
        print_result(result, *(f"+ {name}" for name in added), *(f"- {name}" for name in removed))
        return
    last_write: api.Confirmation = {}
    for action, names in (("add", added), ("remove", removed)):
        for start in range(0, len(names), HOSTS_PER_COMMAND_MAX):
            body = {action: names[start : start + HOSTS_PER_COMMAND_MAX]}
            path = api_path("v1", "sites", site, "hosts")
            last_write = send_write_request(api.WriteResult, "PATCH", path, body).data
    finish_write(
        result
        | {key: value for key, value in last_write.items() if key in ("behind", "unreachable", "confirmed")},
        f"site {site}: {len(added):,} added, {len(removed):,} removed, {len(wanted):,} in all",
    )


def _read_names(file: TextIO) -> Iterator[str]:
    for number, line in enumerate(file, 1):
        if name := canonical_host_name(line.partition("#")[0].strip()):
            try:
                check_host_name(name)
            except RefusalError as error:
                cause = NOT_UTF8 if is_garbled(line) else error.refusal.detail
                detail = f"{file.name}:{number}: {cause}; nothing was changed"
                raise UsageError(detail, error.refusal.hint) from None
            yield name


def fetch_hosts(instance: AdminClient, site: str | None, **query: object) -> Iterator[api.Host]:
    """Yield the names from all pages. Raise MissingError for a site that neither has nor accepts names."""
    after: str | None = ""
    while after is not None:
        page = instance.get(api.Hosts, "/v1/hosts", site=site, after=after, limit=PAGE_ROWS, **query)
        if site is not None and site not in page["sites"] and not page["total"]:
            raise MissingError(
                f"there is no site {site} with runtime_hosts, or the token is not allowed to use it",
                f"available sites: {', '.join(page['sites']) or 'none'}",
            )
        yield from page["hosts"]
        after = page["next"]


def _host_path(site: str, name: str) -> str:
    return api_path("v1", "sites", site, "hosts", name)


def _format_time(at: float | None) -> str:
    return "-" if at is None else format_utc(at)
