"""`lb client`: list the busiest clients, and block or unblock clients on all instances."""

from math import ceil

import click

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import api_path, resolve_admin_client, send_write_request
from lb.cli.toolkit.formats import format_actor
from lb.cli.toolkit.groups import SuggestingCommandGroup
from lb.cli.toolkit.options import api_options, query_param_option
from lb.cli.toolkit.output import echo_err, format_utc, print_result, print_table
from lb.cli.toolkit.param_types import DURATION
from lb.cli.toolkit.writes import print_write_result, write_options
from lb.support.duration import format_short_duration


@click.group(cls=SuggestingCommandGroup)
def client() -> None:
    """List the busiest clients, and block or unblock clients.

    \b
    Examples:
      lb client list
      lb client block 203.0.113.7 --for 30m
    """


@client.command("list")
@api_options
def list_clients() -> None:
    """List the busiest, blocked and locked-out clients.

    Shows the clients with the most requests or connections, summed over all instances. Rates cover
    the last ten seconds. Client addresses are the same as in the access log. A client is locked out
    while a login_limit plugin refuses its passwords.

    \b
    Examples:
      lb client list
    """
    data = resolve_admin_client().get(api.Clients, "/v1/clients")
    print_result(data, lambda: _print_clients(data))


def _print_clients(data: api.Clients) -> None:
    rows = [
        (
            entry["client"],
            f"{entry['requests_per_s']:.1f}",
            f"{entry['failures_per_s']:.1f}",
            str(entry["connections"]),
            _format_block_expiry_and_author(entry["blocked"]),
            _format_lockout(entry["locked_out"]),
        )
        for entry in data["clients"]
    ]
    print_table(("CLIENT", "REQ/S", "FAIL/S", "CONNECTIONS", "BLOCKED", "LOCKED OUT"), rows)
    if data["unreachable"]:
        unreachable = ", ".join(data["unreachable"])
        echo_err(f"these instances are not counted because they are unreachable: {unreachable}")


@client.command()
@write_options
@query_param_option("--for", type=DURATION, default="1h", show_default=True, help="How long the block lasts.")
@click.argument("client_", metavar="CLIENT")
def block(client_: str) -> None:
    """Block a client temporarily on all instances.

    CLIENT is an IP address or a network in CIDR notation, without host bits. An IPv6 address blocks its
    whole /64 network. The client's in-flight requests are aborted, and new requests get a 403 response.
    If the client is already blocked, the later expiry applies. To shorten a block, unblock the client first.

    \b
    Examples:
      lb client block 203.0.113.7 --for 30m --note "aggressive crawler"
    """
    response = send_write_request(api.WriteResult, "PUT", _client_block_api_path(client_))
    until = response.data.get("blocked_until")
    network = response.data.get("blocked_network", client_)
    print_write_result(response, f"{network} is blocked" + (f" until {format_utc(until)}" if until else ""))


@client.command()
@write_options
@click.argument("client_", metavar="CLIENT")
def unblock(client_: str) -> None:
    """Unblock a client on all instances.

    CLIENT is the IP address or network that `lb client list` shows as blocked or locked out. The
    login_limit plugins forget the client's wrong passwords, even without a quorum.

    \b
    Examples:
      lb client unblock 203.0.113.7
    """
    response = send_write_request(api.WriteResult, "DELETE", _client_block_api_path(client_))
    outcome = "now has no block of its own" if response.data.get("warnings") else "is unblocked"
    print_write_result(response, f"{client_} {outcome}")


def _client_block_api_path(client: str) -> str:
    return api_path("v1", "clients", client, "block")


def _format_block_expiry_and_author(block: api.ClientBlock | None) -> str:
    if block is None:
        return "-"
    return f"until {format_utc(block['until'])} {format_actor(block['changed']['by'])}".rstrip()


def _format_lockout(lockout: api.ClientLockout | None) -> str:
    if lockout is None:
        return "-"
    return f"for {format_short_duration(ceil(lockout['remaining_s']))} by {lockout['config_path']}"
