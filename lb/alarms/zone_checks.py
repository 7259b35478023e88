"""Recognises the loss of a whole zone, which the alarms about its members and backends only imply."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import StatusReader
from lb.admin.views import upstream_entry
from lb.alarms.active import Finding
from lb.alarms.upstream_watch import is_silent_to_checks
from lb.cluster.log.status import ClusterStatus
from lb.model import HTTPS
from lb.support.host_port import split_host_port

MACHINES_MIN: Final = 2  # The failure of a single machine says nothing about its zone.


class Witness(NamedTuple):
    """A member or a backend in a zone, and whether anything responds on its `machine`."""

    zone: str
    machine: str
    responds: bool


def zone_findings(witnesses: Iterable[Witness], own_zone: str) -> Iterator[Finding]:
    """Yield an alarm for each other zone in which nothing responds, if something responds elsewhere."""
    silent, responding = defaultdict[str, set[str]](set), {own_zone} - {""}
    for each in witnesses:
        if each.responds:
            responding.add(each.zone)
        else:
            silent[each.zone].add(each.machine)
    for zone, machines in sorted(silent.items()):
        if responding and zone not in responding and len(machines) >= MACHINES_MIN:
            text = (
                f"zone {zone} is unreachable: none of its members and checked backends responds; check the"
                " zone and the network to it"
            )
            yield Finding("zone-down", zone, text)


def read_witnesses(instance: ControllerApi, cluster: ClusterStatus) -> Iterator[Witness]:
    """Yield the members that were not stopped, and the active backends with a health check's result."""
    for member in cluster.members:
        if member.zone and not member.stopped:
            yield Witness(member.zone, _machine(member.address), member.live)
    for name in instance.config.upstream:
        reader = StatusReader(instance, name)
        for backend in upstream_entry(instance, name).backends.values():
            zones = reader.zones(backend) or ()
            if len(zones) == 1 and backend.is_active and (status := reader.status(backend)).last_check:
                yield Witness(zones[0], _machine(backend.address), not is_silent_to_checks(status))


def _machine(address: str) -> str:
    return split_host_port(address.removeprefix(HTTPS))[0]
