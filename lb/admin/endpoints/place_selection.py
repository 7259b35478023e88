"""Finds the machine or the zone that a request names, and the backends that have an endpoint there."""

from dataclasses import dataclass, field

from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.config.values.addresses import is_host_name, is_host_name_or_ip
from lb.discovery.guards.endpoint_aliases import canonical_ips, may_be_local
from lb.discovery.places import OWN_MACHINE, Networks, endpoint_ip, machine_networks, zone_networks
from lb.ipc.snapshots.backend_endpoints import Resolved, endpoints_of, needs_resolving
from lb.registry.describe import summarize_changes
from lb.registry.place_index import MACHINE, ZONE, Place, PlaceIndex
from lb.registry.state import Registry
from lb.registry.values import Actor, ChangeStamp
from lb.support.error_text import did_you_mean, truncate_for_error
from lb.support.host_port import join_host_port, split_host_port


@dataclass
class Selection:
    """
    A place, and the backends that it has in `registry`.

    Attributes:
        index: Has only this place, as if it were out of service.
        backends: The keys of the backends with an endpoint there, by upstream.
        whole: Those of them that have no endpoint in service while the place is out.
        names: See `Place.names`.
    """

    key: str
    networks: tuple[str, ...]
    registry: Registry
    resolved: Resolved
    index: PlaceIndex
    backends: dict[str, list[str]] = field(default_factory=dict)
    whole: dict[str, list[str]] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    warnings: list[str] = field(default_factory=list)

    def stored_keys(self) -> list[str]:
        """Return the place's row, or else the rows that have the same machine under another name."""
        rows = self.registry.places
        if self.key in rows or not self.key.startswith(MACHINE):
            return [self.key] if self.key in rows else []
        own = set(self.networks) - set(OWN_MACHINE)
        return [key for key, row in rows.items() if key.startswith(MACHINE) and own & set(row.networks)]


async def select_place(instance: ControllerApi, machine: str | None, zone: str | None) -> Selection:
    """Return what a request selects. Raise ApiProblem if it does not name one machine or zone."""
    if machine is not None and zone is None:
        key, networks = await _find_machine(instance, machine)
    elif zone is not None and machine is None:
        key, networks = _find_zone(instance, zone)
    else:
        raise BadRequest('the request must have either "machine" or "zone"')
    registry = instance.store.registry
    if len(registry.members) <= 1:
        networks = Networks(networks.shared + networks.local)
    # Other members may use an upstream whose names this instance has no reason to look up.
    unwatched = {
        backend.address
        for name, entry in registry.upstreams.items()
        if name not in instance.config.upstream
        for backend in entry.backends.values()
        if backend.networks is None and needs_resolving(backend.address)
    }
    resolved = await instance.resolve(unwatched)
    return await run_in_thread(lambda: _select_backends(key, networks, registry, resolved))


def _find_zone(instance: ControllerApi, name: str) -> tuple[str, Networks]:
    key, zones = ZONE + name, list(instance.config.zones)
    if name in zones:
        return key, zone_networks(instance.config.zone_map(), name)
    if row := instance.store.registry.places.get(key):  # Another member's config has the zone, or had it.
        return key, Networks(row.networks)
    hint = f"its zones are {', '.join(zones)}" if zones else "define the zones' networks in [zones]"
    detail = f'the config has no zone "{truncate_for_error(name)}"'
    raise ApiProblem("not-found", detail, did_you_mean(name, zones) or hint)


async def _find_machine(instance: ControllerApi, text: str) -> tuple[str, Networks]:
    host, port = split_host_port(text)
    if port or not is_host_name_or_ip(host):
        raise BadRequest(
            f'"{truncate_for_error(text)}" is not the address of a machine',
            "give an IP address or a host name, without a scheme or a port",
        )
    if is_host_name(host):
        address = join_host_port(host.lower(), 80)  # The resolver takes backend addresses.
        endpoints = (await instance.resolve([address])).get(address, ())
        key, ips = MACHINE + host.lower().removesuffix("."), set(filter(None, map(endpoint_ip, endpoints)))
    else:
        ip = canonical_ips(host)[0]
        key, ips = MACHINE + str(ip), {ip}
    if not ips and (row := instance.store.registry.places.get(key)):
        return key, Networks(row.networks)  # The name of a machine that is down may not resolve.
    is_local = any(not ip.is_loopback and may_be_local(str(ip)) for ip in ips)
    return key, machine_networks(ips, is_local=is_local)


def _select_backends(key: str, networks: Networks, registry: Registry, resolved: Resolved) -> Selection:
    stamp = ChangeStamp(Actor(), 0, 0.0)
    row = {key: Place(networks.shared, changed=stamp)}
    selection = Selection(key, networks.shared, registry, resolved, PlaceIndex(row))
    with_others = PlaceIndex({**registry.places, **row})
    local, skipped, unresolved = PlaceIndex({key: Place(networks.local, changed=stamp)}), [], []
    for name in sorted(registry.upstreams):
        for backend in registry.upstreams[name].backends.values():
            address, endpoints = backend.address, endpoints_of(backend.address, resolved)
            if selection.index.of_address(address) or selection.index.of_endpoints(address, endpoints):
                selection.backends.setdefault(name, []).append(backend.key)
                if with_others.of_backend(address, endpoints):
                    selection.whole.setdefault(name, []).append(backend.key)
                    selection.names.update([address] if needs_resolving(address) else ())
            elif local.of_endpoints(address, endpoints):
                skipped.append(f"{name} {backend.key}")
            elif not endpoints:
                unresolved.append(f"{name} {backend.key}")
    remarks = {
        "these backends were skipped, because they are on every instance's own machine": skipped,
        "these backends may be there too, but their names have no address at present": unresolved,
    }
    selection.warnings += (f"{text}: {summarize_changes(found)}" for text, found in remarks.items() if found)
    return selection
