"""
Turns the labels and network settings of a Docker or Podman container into backends.

Each *label set* describes one backend. The labels `lb.KEY` form the default set, and the labels
`lb.NAME.KEY` form the set `NAME`, so that a container can serve several upstreams on different ports.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime

from lb.errors import OperatorError
from lb.registry.commands import RefusalError
from lb.registry.host_commands import canonical_host_name, check_host_name
from lb.registry.validate import WEIGHT_MAX
from lb.support.fast_dataclass import dataclass
from lb.support.host_port import join_host_port
from lb.support.json_types import JsonDict

KEYS = ("upstream", "port", "network", "weight", "backup", "release", "host")
# A named set takes these from the default set.
INHERITED_KEYS = ("network", "weight", "backup", "release")
LABEL_SETS_MAX = 32
HOSTS_MAX = 16  # In one label.
PORT_MAX = 65_535

_LABEL = re.compile(rf"(lb\.(?:[\w-]+\.)?)(?:{'|'.join(KEYS)})")


class LabelError(OperatorError):
    """A container's labels do not describe a backend. The hint says how to fix them."""


@dataclass(frozen=True, slots=True)
class AddressPolicy:
    """
    How Accord reaches the containers of a host, unless a label says otherwise.

    Attributes:
        advertise: The host's address. If it is set, backends use published ports.
        networks: The networks to prefer for a container that is connected to several.
    """

    advertise: str = ""
    networks: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LabelledBackend:
    """
    The backend that one label set describes.

    Attributes:
        prefix: The start of the set's labels, such as `lb.` or `lb.ssh.`.
        addresses: The addresses at which it may be reachable, best first. If there are several,
            nothing says which network Accord can reach.
        host: The runtime host name that it serves, or "".
        release: The value of the backend's label `release`, by which `lb deploy` selects it, or "".
    """

    prefix: str
    upstream: str
    addresses: tuple[str, ...]
    weight: int
    backup: bool
    host: str = ""
    release: str = ""


def parse_backends(
    details: JsonDict, owner: JsonDict | None, policy: AddressPolicy
) -> list[LabelledBackend | LabelError]:
    """
    Return the backend of each label set and host name of a container, or why the set describes none.

    Args:
        details: The container's details.
        owner: The details of the container whose network it uses (see `network_owner`), if any.
        policy: The choice of address for label sets without a `network`.
    """
    labels = details["Config"].get("Labels") or {}
    results: list[LabelledBackend | LabelError] = []
    try:
        prefixes = _label_prefixes(labels)
    except LabelError as error:
        return [error.with_traceback(None)]  # The traceback would retain the container's environment.
    seen: dict[tuple[str, str], str] = {}  # The first set with each upstream and host name.
    for prefix in prefixes:
        try:
            backend = _parse_label_set(prefix, labels, details, owner, policy)
            for host in _host_names(labels, prefix + "host"):
                if (first := seen.setdefault((backend.upstream, host), prefix)) != prefix:
                    key = "host" if host else "upstream"
                    raise LabelError(
                        f"the labels {first}{key} and {prefix}{key} have the same value",
                        f"use a different {key} for each port",
                    )
                results.append(replace(backend, host=host))
        except LabelError as error:
            results.append(error.with_traceback(None))
    return results


def network_owner(details: JsonDict) -> str | None:
    """Return the ID or name of the container whose network namespace this one has joined, if any."""
    kind, _, owner = (details["HostConfig"].get("NetworkMode") or "").partition(":")
    return str(owner) if kind == "container" else None


def _label_prefixes(labels: Mapping[str, str]) -> list[str]:
    """Return the prefix of each label set. The default set may only provide defaults for the others."""
    prefixes = set()
    for label in labels:
        if found := _LABEL.fullmatch(label):
            if label.removeprefix("lb.") not in INHERITED_KEYS:
                prefixes.add(found[1])
        elif label.startswith("lb."):
            known = ", ".join(f"lb.{key}" for key in KEYS)
            raise LabelError(f"the label {label} is unknown", f"use only {known}, or the form lb.NAME.port")
    if len(prefixes) > LABEL_SETS_MAX:
        raise LabelError(f"it has {len(prefixes)} label sets", f"use at most {LABEL_SETS_MAX}")
    return sorted(prefixes) or ["lb."]


def _parse_label_set(
    prefix: str, labels: Mapping[str, str], details: JsonDict, owner: JsonDict | None, policy: AddressPolicy
) -> LabelledBackend:
    upstream, port_label, network, weight_label, backup_label, release_label, _ = (
        f"lb.{key}" if key in INHERITED_KEYS and prefix + key not in labels else prefix + key for key in KEYS
    )
    if not labels.get(upstream):
        raise LabelError(f"the label {upstream} is missing", "set it to the name of an upstream")
    backup = labels.get(backup_label, "false").lower()
    if backup not in ("true", "false"):
        raise LabelError(
            f'the label {backup_label} is "{labels[backup_label]}"', 'set it to "true" or "false"'
        )
    weight = _integer_label(labels, weight_label, 0, WEIGHT_MAX) if weight_label in labels else 1
    if port_label in labels:
        port = _integer_label(labels, port_label, 1, PORT_MAX)
    else:
        port = _only_port(details, port_label)
    addresses = _addresses(_network_details(details, owner), port, network, labels.get(network), policy)
    return LabelledBackend(
        prefix, labels[upstream], addresses, weight, backup == "true", release=labels.get(release_label, "")
    )


def listed_host_names(text: str) -> list[str]:
    """Return the distinct names in the value of a `host` label, without checking them."""
    # An unset variable in a Compose file, as in "example.org,${ALIAS}", leaves an empty entry.
    entries = filter(None, map(str.strip, text.split(",")))
    return list(dict.fromkeys(map(canonical_host_name, entries)))


def _host_names(labels: Mapping[str, str], label: str) -> list[str]:
    """Return the comma-separated names in a label, or `[""]` if it is not set."""
    if label not in labels:
        return [""]
    names = listed_host_names(labels[label])
    if not names:
        raise LabelError(f"the label {label} is empty", "set it to the name that the container serves")
    if len(names) > HOSTS_MAX:
        raise LabelError(f"the label {label} has {len(names)} names", f"use at most {HOSTS_MAX}")
    try:
        for name in names:
            check_host_name(name)
    except RefusalError as error:
        hint = error.refusal.hint or "use a name such as blog.example.com"
        raise LabelError(f"in the label {label}, {error.refusal.detail}", hint) from None
    return names


def _integer_label(labels: Mapping[str, str], name: str, lowest: int, highest: int) -> int:
    text = labels[name]
    if not re.fullmatch(r"[0-9]{1,9}", text) or not lowest <= int(text) <= highest:
        raise LabelError(f'the label {name} is "{text}"', f"set it to an integer from {lowest} to {highest}")
    return int(text)


def _only_port(details: JsonDict, label: str) -> int:
    exposed = {
        *(details["Config"].get("ExposedPorts") or ()),
        *(details["NetworkSettings"].get("Ports") or ()),
    }
    ports = sorted(int(each.removesuffix("/tcp")) for each in exposed if re.fullmatch(r"\d+/tcp", each))
    if len(ports) != 1:
        found = f"the TCP ports {', '.join(map(str, ports))}" if ports else "no TCP port"
        raise LabelError(
            f"it exposes {found}", f"set the label {label} to the port on which the application listens"
        )
    return ports[0]


def _network_details(details: JsonDict, owner: JsonDict | None) -> JsonDict:
    """Return the details that describe the container's network."""
    # Podman reports the addresses of a pod for each of its containers.
    if network_owner(details) is None or _ip_addresses(details):
        return details
    if owner is None or owner["State"]["Status"] not in ("running", "paused"):
        raise LabelError(
            "the container whose network it shares is not running",
            "start that container, and then restart this one",
        )
    if started_at(owner) > started_at(details):  # It remains in the old, disconnected namespace.
        raise LabelError(
            f"it has lost its network, because container {owner['Name'].removeprefix('/')} was restarted",
            "restart this container too",
        )
    return owner


def started_at(details: JsonDict) -> float:
    """Return the Unix time of a container's latest start."""
    return datetime.fromisoformat(details["State"]["StartedAt"]).timestamp()


def _addresses(
    details: JsonDict, port: int, label: str, network: str | None, policy: AddressPolicy
) -> tuple[str, ...]:
    """Return the possible addresses of `port`. `network` is the value of the label `label`, if it is set."""
    mode = details["HostConfig"].get("NetworkMode")
    if network is None and mode == "host":
        return (join_host_port(policy.advertise or "127.0.0.1", port),)
    if network is None and policy.advertise:
        return (join_host_port(policy.advertise, _published_port(details, port, policy.advertise)),)
    ips = _ip_addresses(details)
    if not ips:
        raise LabelError(
            "it has no IP address", "connect it to a network, or publish its port and use --advertise"
        )
    if network is not None and network not in ips:
        raise LabelError(
            f'it is not connected to the network "{network}"',
            f"set the label {label} to one of {', '.join(sorted(ips))}",
        )
    chosen = [name for name in ((network,) if network else policy.networks) if name in ips][:1]
    first = "bridge" if mode == "default" else mode  # The network with which the container was created.
    names = chosen or sorted(ips, key=lambda name: (name != first, name))
    return tuple(join_host_port(ips[name], port) for name in names)


def _published_port(details: JsonDict, port: int, advertise: str) -> str:
    """Return the host's port that forwards connections from the advertised address to `port`."""
    # Docker can choose different ports for IPv4 and IPv6.
    reachable = (advertise, "", "::" if ":" in advertise else "0.0.0.0")
    for binding in (details["NetworkSettings"].get("Ports") or {}).get(f"{port}/tcp") or ():
        if binding["HostIp"] in reachable:
            return str(binding["HostPort"])
    raise LabelError(
        f"its port {port} is not published on {advertise}",
        f"publish it with `-p {port}`, or correct its port label",
    )


def _ip_addresses(details: JsonDict) -> dict[str, str]:
    """Return the container's address in each network."""
    return {
        name: address
        for name, settings in (details["NetworkSettings"].get("Networks") or {}).items()
        if (address := settings.get("IPAddress") or settings.get("GlobalIPv6Address"))
    }
