"""
Places: the machines and zones that are out of service. Their endpoints drain, and backends keep their state.

A row has the networks that its name stood for when it was written, so that all members agree on them,
whatever their resolvers and their `[zones]` say. `place_index` finds the endpoints in them.
"""

from collections.abc import Mapping
from dataclasses import field, replace
from typing import ClassVar, Final

from lb.registry.commands import (
    InvalidCommandError,
    RefusalCode,
    RefusalError,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.describe import format_time
from lb.registry.place_index import MACHINE, ZONE, Place, PlaceIndex
from lb.registry.table import Table, TableCommand
from lb.registry.validate import ADDRESS_LENGTH_MAX, are_valid_networks, check_duration, is_valid_text
from lb.registry.values import ChangeStamp, UpstreamEntry

PLACES_MAX = 10_000
PLACES_LEVEL: Final = 3


def _check_place(key: str, row: Place) -> None:
    if not key.startswith((MACHINE, ZONE)) or not is_valid_text(key, ADDRESS_LENGTH_MAX):
        raise InvalidCommandError("a machine or a zone must have a valid name")
    if not are_valid_networks(row.networks):
        raise InvalidCommandError("each network must be a CIDR range such as 10.0.0.0/8, or the word unix")
    if row.is_paused and row.until is None:
        raise InvalidCommandError(f"{key} is in service temporarily, but has no end time")


def _describe_place(key: str, row: Place | None) -> str:
    state = "in service" if row is None or row.is_paused else "out of service"
    return f"{key} is {state}" + (f" until {format_time(int(row.until))}" if row and row.until else "")


PLACES = Table(
    name="places",
    row_name="drained place",
    row_type=Place,
    rows_max=PLACES_MAX,
    check_row=_check_place,
    describe_row=_describe_place,
    # A restore must not end a repair. Nor may it merge, because each set may be dispensable, but not both.
    restore=lambda current, saved, at: current or saved,
)


def count_unchanged_backends(upstream: UpstreamEntry, revision: int) -> int:
    """Count the active backends that no write has changed since `revision`."""
    return sum(each.is_active and each.revision <= revision for each in upstream.backends.values())


@command_type("set-place")
class SetPlace(TableCommand):
    """
    Take a machine or a zone out of service, or return it, for `duration_s` seconds if that is set.

    Only the proposer can judge a drain, because that takes DNS answers and health checks. The command is
    refused if the backends or the places on which that judgement relied have changed.

    Attributes:
        checked_at: The revision at which the proposer has judged the drain, if it has.
        checked: The `count_unchanged_backends` of each affected upstream at that revision.
    """

    table: ClassVar[Table[Place]] = PLACES
    needs_level: ClassVar[int] = PLACES_LEVEL

    key: str
    is_out: bool
    networks: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    duration_s: float | None = None
    checked_at: int | None = None
    checked: Mapping[str, int] = field(default_factory=dict)

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Place | None]:
        """As with a backend, a temporary change ends in the state from before all temporary changes."""
        check_duration(self.duration_s)
        if self._is_overtaken(registry):
            raise RefusalError(RefusalCode.PRECONDITION_FAILED, "another change came first", "try again")
        row = PLACES.rows(registry).get(self.key)
        until = None if self.duration_s is None else self.at + self.duration_s
        is_lasting = row is not None and row.is_lasting
        if self.is_out:
            changed = stamp if row is None else _noted(stamp, row)
            return {
                self.key: Place(self.networks, self.names, None if is_lasting else until, changed=changed)
            }
        if row is not None and is_lasting and until is not None:
            return {self.key: replace(row, until=until, is_paused=True, changed=_noted(stamp, row))}
        return {self.key: None}

    def _is_overtaken(self, registry: RegistryView) -> bool:
        revision, upstreams = self.checked_at, registry.upstreams
        if revision is None:
            return False
        return any(row.changed.revision > revision for row in PLACES.rows(registry).values()) or any(
            name in upstreams and count_unchanged_backends(upstreams[name], revision) < count
            for name, count in self.checked.items()
        )

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return _describe_place(self.key, PLACES.rows(registry).get(self.key))


@command_type("expire-place")
class ExpirePlace(TableCommand):
    """End the temporary change of a place that lasts `until`. The leader proposes this command."""

    table: ClassVar[Table[Place]] = PLACES
    needs_level: ClassVar[int] = PLACES_LEVEL

    key: str
    until: float

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Place | None]:
        """A place stays in service if the end of its pause would leave an upstream without a backend."""
        rows = PLACES.rows(registry)
        row = rows.get(self.key)
        if row is None or row.until != self.until:
            return {}
        if not row.is_paused:
            return {self.key: None}
        resumed = Place(row.networks, row.names, changed=replace(stamp, by=row.changed.by))
        is_needed = _count_served(registry, {**rows, self.key: resumed}) < _count_served(registry, rows)
        return {self.key: None if is_needed else resumed}

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return f"temporary change expired: {_describe_place(self.key, PLACES.rows(registry).get(self.key))}"


def _noted(stamp: ChangeStamp, row: Place) -> ChangeStamp:
    """Return the stamp of a write that keeps the row's reason, unless it has its own."""
    return replace(stamp, by=replace(stamp.by, note=stamp.by.note or row.changed.by.note))


def _count_served(registry: RegistryView, rows: Mapping[str, Place]) -> int:
    """Count the upstreams and their host names that have a backend in service."""
    places = PlaceIndex(rows)
    return sum(
        len({each.host for each in upstream.backends.values() if places.is_in_service(each)})
        for upstream in registry.upstreams.values()
    )
