"""Maintenance mode: the sites whose requests get a 503 response on all instances."""

from collections.abc import Mapping
from typing import ClassVar

from lb.registry.commands import InvalidCommandError, RegistryView, Reply, command_type
from lb.registry.table import Row, Table, TableCommand
from lb.registry.validate import are_valid_networks, is_valid_name
from lb.registry.values import ChangeStamp
from lb.support.fast_dataclass import dataclass

SITES_MAX = 10_000
NETWORKS_MAX = 64  # Maximum allowed networks per site.


@dataclass(frozen=True, slots=True)
class Maintenance(Row):
    """The maintenance mode of a site. Clients in the networks in `allow` are still served."""

    allow: tuple[str, ...] = ()


def _check_site_name(site: str) -> None:
    if not is_valid_name(site):
        raise InvalidCommandError("the site must have a valid name")


def _check_maintenance(site: str, row: Maintenance) -> None:
    _check_site_name(site)
    if len(row.allow) > NETWORKS_MAX or not are_valid_networks(row.allow):
        raise InvalidCommandError(f"allow must list at most {NETWORKS_MAX} IP addresses or CIDR networks")


def _describe_maintenance(site: str, row: Maintenance) -> str:
    exceptions = f", except for {', '.join(row.allow)}" if row.allow else ""
    return f"site {site} is in maintenance mode{exceptions}"


MAINTENANCE = Table(
    name="maintenance",
    row_name="maintenance setting",
    row_type=Maintenance,
    rows_max=SITES_MAX,
    check_row=_check_maintenance,
    describe_row=_describe_maintenance,
    # A restore is often part of the maintenance, so it must not reopen a site.
    restore=lambda current, saved, at: {**saved, **current},
)


@command_type("set-maintenance")
class SetMaintenance(TableCommand):
    """Turn a site's maintenance mode on or off. `allow` replaces the networks that are still served."""

    table: ClassVar[Table[Maintenance]] = MAINTENANCE

    site: str
    enabled: bool
    allow: tuple[str, ...] = ()

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Maintenance | None]:
        _check_site_name(self.site)
        return {self.site: Maintenance(self.allow, changed=stamp) if self.enabled else None}

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        row = MAINTENANCE.rows(registry).get(self.site)
        return (
            _describe_maintenance(self.site, row) if row else f"site {self.site} is out of maintenance mode"
        )
