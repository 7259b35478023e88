"""The agreed primary of each upstream that has `primary`. `balance.primary` makes the decisions."""

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from lb.registry.commands import InvalidCommandError, RegistryView, Reply, command_type
from lb.registry.table import Row, Table, TableCommand
from lb.registry.validate import check_address, is_valid_name
from lb.registry.values import ChangeStamp
from lb.support.fast_dataclass import dataclass

PRIMARIES_MAX = 4_096  # A config can have far fewer, but the members' configs may differ.


@dataclass(frozen=True, slots=True)
class Primary(Row):
    """
    The record of an upstream's primary.

    Attributes:
        endpoint: The primary's address, or "" if there is none.
        epoch: The revision that set `endpoint`.
        since: The wall-clock time of that revision.
        open: Whether instances may connect to the endpoint. Until then, they only close other connections.
        previous: The last other endpoint that was the primary.
        switches: How often one endpoint has replaced another.
    """

    endpoint: str = ""
    epoch: int = 0
    since: float = 0.0
    open: bool = False
    previous: str = ""
    switches: int = 0


def _check_primary(upstream: str, row: Primary) -> None:
    if not is_valid_name(upstream):
        raise InvalidCommandError("the upstream must have a valid name")
    if row.endpoint:
        check_address(row.endpoint)


def _describe_primary(upstream: str, row: Primary) -> str:
    previous = f" (previously {row.previous})" if row.previous else ""
    return f"{upstream}: {f'the primary is {row.endpoint}' if row.endpoint else 'no primary'}{previous}"


PRIMARIES = Table(
    name="primaries",
    row_name="primary record",
    row_type=Primary,
    rows_max=PRIMARIES_MAX,
    check_row=_check_primary,
    describe_row=_describe_primary,
    # A backup's primary may have been demoted since, and restoring it would skip the closing step.
    restore=lambda current, saved, at: current,
)


@command_type("set-primary")
class SetPrimary(TableCommand):
    """
    Choose an upstream's primary, or none. Instances then close their connections to other endpoints.

    If `epoch` is set, the command has no effect on a record of another epoch, so that the leader's decision
    cannot overwrite an operator's concurrent one. An absent record has epoch 0.
    """

    table: ClassVar[Table[Primary]] = PRIMARIES
    edits_row_of_upstream: ClassVar[bool] = True

    endpoint: str = ""
    epoch: int | None = None

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Primary | None]:
        row = PRIMARIES.rows(registry).get(self.upstream) or Primary(changed=stamp)
        if self.epoch not in (None, row.epoch):
            return {}
        if row.epoch and row.endpoint == self.endpoint:
            return {self.upstream: row}
        last = row.endpoint or row.previous
        return {
            self.upstream: Primary(
                self.endpoint,
                epoch=stamp.revision,
                since=self.at,
                previous="" if last == self.endpoint else last,
                switches=row.switches + bool(self.endpoint and last not in ("", self.endpoint)),
                changed=stamp,
            )
        }

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return _describe_primary(self.upstream, PRIMARIES.rows(registry)[self.upstream])


@command_type("open-primary")
class OpenPrimary(TableCommand):
    """Allow connections to the primary of `epoch`, unless it has been replaced."""

    table: ClassVar[Table[Primary]] = PRIMARIES
    edits_row_of_upstream: ClassVar[bool] = True

    epoch: int

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Primary | None]:
        row = PRIMARIES.rows(registry).get(self.upstream)
        if row is None or row.epoch != self.epoch or not row.endpoint:
            return {}
        return {self.upstream: replace(row, open=True, changed=stamp)}

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        endpoint = PRIMARIES.rows(registry)[self.upstream].endpoint
        return f"{self.upstream}: the primary {endpoint} receives connections"


@command_type("forget-primary")
class ForgetPrimary(TableCommand):
    """Remove the record of `epoch`, because no member's config has `primary` for the upstream."""

    table: ClassVar[Table[Primary]] = PRIMARIES
    edits_row_of_upstream: ClassVar[bool] = True

    epoch: int

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Primary | None]:
        row = PRIMARIES.rows(registry).get(self.upstream)
        return {self.upstream: None} if row is not None and row.epoch == self.epoch else {}

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return f"{self.upstream}: no instance uses a primary any more"
