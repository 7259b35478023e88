"""`lb cluster keepalived`: print this member's keepalived.conf."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import Any, Final

import click

from lb.cli.instance.check import print_warnings, validate_config
from lb.cli.toolkit.options import CONFIG_HELP, output_option
from lb.cli.toolkit.output import echo_err, echo_text, print_result
from lb.config.checks.virtual_addresses import NO_PROBE_ADDRESS, PROBE_ADDRESS_HINT, local_probe_address
from lb.config.display.keepalived import Unicast, choose_unicast, render_keepalived_conf
from lb.config.load import find_config
from lb.config.sections.cluster import Cluster
from lb.errors import OperatorError

# The check runs as `nobody`, who may be unable to run a program on the caller's PATH.
SYSTEM_PATH: Final = "/usr/bin:/bin:/usr/sbin:/sbin:/usr/local/bin"
INTERFACE_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,15}")
INTERFACE_HINT: Final = "check cluster.virtual_addresses, or name the interface with --interface"
IP_TIMEOUT_S: Final = 30.0
# Advertisements for a machine that is off wait in keepalived's send buffer. This many streams of them fit.
UNANSWERED_STREAMS_MAX: Final = 8
UNRESOLVED_BYTES: Final = 8192


@click.command()
@click.option("-c", "--config", "path", metavar="FILE", help=CONFIG_HELP)
@click.option(
    "--interface",
    metavar="NAME",
    help="Network interface for the addresses. Defaults to the one in each address's network.",
)
@output_option
def keepalived(path: str | None, interface: str | None) -> None:
    """Print a keepalived.conf for the cluster's virtual addresses.

    With this file, keepalived keeps each address in cluster.virtual_addresses on a member that is ready.
    Run the command on each member. It reads only the config file, so Accord need not be running.
    If the network has no multicast, set cluster.unicast_peers first.

    \b
    Examples:
      lb cluster keepalived > keepalived.conf
      lb cluster keepalived --interface eth1
    """
    if interface is not None and not INTERFACE_NAME.fullmatch(interface):
        raise click.BadParameter("give the name of an interface, such as eth0", param_hint="--interface")
    loaded = validate_config(find_config(path, os.environ), None).loaded
    cluster = loaded.config.cluster
    if cluster is None or not cluster.virtual_addresses:
        raise OperatorError(
            "cluster.virtual_addresses is not set, so keepalived has no address to manage",
            'add virtual_addresses = ["10.0.0.100"] to [cluster], with an unused address of your network',
        )
    if (probe := local_probe_address(loaded.config)) is None:
        raise OperatorError(NO_PROBE_ADDRESS, PROBE_ADDRESS_HINT)
    if (curl := shutil.which("curl", path=SYSTEM_PATH)) is None:
        raise OperatorError("curl is not installed, so keepalived cannot check this instance", "install curl")
    links = [] if interface else _read_links()
    unicast = _unicast_by_address(cluster, loaded.config.instance.name)
    interfaces = {
        each: interface
        or (find_owner(unicast[each].source, links) if unicast else find_interface(each, links))
        for each in cluster.virtual_addresses
    }
    for address, own in unicast.items():
        # The members may talk over a private network, although the virtual address is in a public one.
        if (names := _interfaces_in_network(address, links)) and interfaces[address] not in names:
            unicast[address] = own._replace(device=find_interface(address, links))
    print_warnings(loaded)
    if sum(len(each.peers) for each in unicast.values()) > UNANSWERED_STREAMS_MAX:
        _warn_about_send_buffer(interfaces)
    text = render_keepalived_conf(interfaces, probe, curl, unicast)
    print_result({"text": text}, lambda: echo_text(text))


def find_interface(address: str, links: Sequence[Mapping[str, Any]]) -> str:
    """
    Return the name of the interface whose network contains `address`.

    Args:
        links: The output of `ip -json address`.

    Raises:
        OperatorError: No interface matches, or several do.
    """
    names = _interfaces_in_network(address, links)
    if len(names) != 1:
        found = f"the interfaces {' and '.join(sorted(names))} are" if names else "no interface is"
        raise OperatorError(f"{found} in the network of the virtual address {address}", INTERFACE_HINT)
    return names.pop()


def find_owner(address: str, links: Sequence[Mapping[str, Any]]) -> str:
    """Return the name of the interface that has this member's own `address`. See `find_interface`."""
    names: list[str] = [
        link["ifname"] for link in links if any(own["local"] == address for own in link.get("addr_info", ()))
    ]
    if len(names) != 1:
        found = f"the interfaces {' and '.join(names)} have" if names else "no interface has"
        raise OperatorError(
            f"{found} this member's address {address}",
            "check cluster.unicast_peers, or name the interface with --interface",
        )
    return names[0]


def _interfaces_in_network(address: str, links: Sequence[Mapping[str, Any]]) -> set[str]:
    return {
        link["ifname"]
        for link in links
        for own in link.get("addr_info", ())
        if ip_address(address) in ip_network((own["local"], own["prefixlen"]), strict=False)
    }


def _unicast_by_address(cluster: Cluster, own_name: str) -> dict[str, Unicast]:
    if not cluster.unicast_peers:
        return {}
    if own_name not in cluster.unicast_peers:
        raise OperatorError(
            f"member {own_name} is not a unicast peer, so it would take the addresses from their holder",
            f"add {own_name} to cluster.unicast_peers on every member",
        )
    return {each: choose_unicast(each, cluster.unicast_peers, own_name) for each in cluster.virtual_addresses}


def _warn_about_send_buffer(interfaces: Mapping[str, str]) -> None:
    settings = {
        f"net/ipv{ip_address(address).version}/neigh/{name}/unres_qlen_bytes={UNRESOLVED_BYTES}"
        for address, name in interfaces.items()
    }
    echo_err(
        "warning: with this many addresses and unicast peers, the addresses can keep moving while a machine"
        f" is off; to prevent that, set the sysctl {' and '.join(sorted(settings))}"
    )


def _read_links() -> list[dict[str, Any]]:
    command = [shutil.which("ip", path=SYSTEM_PATH) or "ip", "-json", "address"]
    try:
        return list(json.loads(subprocess.check_output(command, timeout=IP_TIMEOUT_S)))
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise OperatorError(
            f"cannot list the network interfaces: {error}", "name the interface with --interface"
        ) from None
