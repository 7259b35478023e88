"""
Keeps a host in maintenance mode if a start has renamed its site.

A reload refuses such a rename, but a start must not fail because of a command. The new site therefore gets a
copy of the mode. The copy's note names the old site, which lets either name end the mode on any member.
"""

from collections.abc import Container, Mapping

from lb.config.sections.schema import Config
from lb.edits.host_map import ANY_HOST
from lb.registry.maintenance import Maintenance, SetMaintenance
from lb.registry.values import Actor

SiteHosts = Mapping[str, Mapping[str, tuple[str, ...]]]  # The listeners, by site and host pattern.

_SOURCE = "start"
_NOTE_PREFIX = "renamed from site "


def site_hosts(config: Config) -> SiteHosts:
    """Return the hosts that each site serves or redirects, with their listeners."""
    sites: dict[str, dict[str, tuple[str, ...]]] = {}
    for name, route in config.route.items():
        if route.site and (name == route.site or route.canonical_host):
            hosts = dict.fromkeys(route.host or [ANY_HOST], tuple(route.listener))
            sites.setdefault(route.site, {}).update(hosts)
    return sites


def find_predecessors(before: SiteHosts, after: SiteHosts) -> dict[str, list[str]]:
    """Return, for each new site, the vanished sites whose hosts it has taken over."""
    if before.keys() <= after.keys():
        return {}
    old, new = _by_host(before), _by_host(after)
    found: dict[str, set[str]] = {}
    for name in before.keys() - after.keys():
        for host, listeners in before[name].items():
            sites = new.get(host, {})
            # Another site can have the same host on other listeners, for example for staff.
            in_use = {listener for each in old[host].values() for listener in each}
            same = [site for site, own in sites.items() if not set(own).isdisjoint(listeners)]
            for site in same or [site for site, own in sites.items() if in_use.isdisjoint(own)]:
                if site not in before:
                    found.setdefault(site, set()).add(name)
    return {site: sorted(names) for site, names in sorted(found.items())}


def _by_host(sites: SiteHosts) -> dict[str, dict[str, tuple[str, ...]]]:
    hosts: dict[str, dict[str, tuple[str, ...]]] = {}
    for site, own in sites.items():
        for host, listeners in own.items():
            hosts.setdefault(host, {})[site] = listeners
    return hosts


def plan_shared_maintenance(
    predecessors: Mapping[str, list[str]], maintenance: Mapping[str, Maintenance], member: str, at: float
) -> list[SetMaintenance]:
    """Return the commands that close the new sites whose `predecessors` are closed."""
    commands = []
    for site, names in predecessors.items():
        if site not in maintenance and (closed := [each for each in names if each in maintenance]):
            networks = maintenance[closed[0]].allow
            allow = tuple(each for each in networks if all(each in maintenance[x].allow for x in closed))
            by = Actor(member=member, source=_SOURCE, note=_NOTE_PREFIX + closed[0])
            commands.append(SetMaintenance(site=site, enabled=True, allow=allow, by=by, at=at))
    return commands


def find_other_names(
    site: str, maintenance: Mapping[str, Maintenance], configured: Container[str]
) -> list[str]:
    """Return the closed sites that are `site` under a later name, or under an earlier one that is unused."""
    renamed_from = {
        name: row.changed.by.note.removeprefix(_NOTE_PREFIX)
        for name, row in maintenance.items()
        if row.changed.by.source == _SOURCE and row.changed.by.note.startswith(_NOTE_PREFIX)
    }
    found, later = {site}, {site}
    while later := {name for name, old in renamed_from.items() if old in later} - found:
        found |= later
    name = site
    while (name := renamed_from.get(name, site)) not in found and name not in configured:
        found.add(name)
    return sorted(each for each in found if each != site and each in maintenance)
