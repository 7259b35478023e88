"""
Replicated tables: rows by key, with shared rules for writes, limits, revisions and restores.

A table's module declares its row type, its `Table` and its commands, and `state.Registry` has a field
for its rows. `client_blocks` is a short example, and docs/design/development.md has the recipe.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any, ClassVar, cast

from lb.registry.commands import Command, IfMatch, RefusalCode, RefusalError, RegistryView
from lb.registry.serialize import from_dict
from lb.registry.values import Actor, ChangeStamp
from lb.support.error_text import truncate_for_error
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """Base class of rows. A row's fields are its stored form, and its revision is its ETag."""

    changed: ChangeStamp


@dataclass(frozen=True, slots=True, kw_only=True)
class Table[RowT: Row]:
    """
    The declaration of a table.

    Attributes:
        name: The field of `Registry` that holds the rows, in the order of their last write.
        row_name: What messages call one row, for example "traffic split".
        check_row: Raises `RefusalError` if a key or its row is invalid, in a command or in a backup.
        describe_row: Describes a key and its row, as a clause that can stand alone.
        restore: Returns the rows after a restore, given the current rows, the backup's rows and the
            wall-clock time. By default, the backup replaces the table.
        is_history: The rows record events instead of settings. Writing an equal row is then a change,
            the oldest rows are evicted at `rows_max`, and restores and revision bumps skip the table.
    """

    name: str
    row_name: str
    row_type: type[RowT]
    rows_max: int
    check_row: Callable[[str, RowT], None]
    describe_row: Callable[[str, RowT], str]
    restore: Callable[[Mapping[str, RowT], Mapping[str, RowT], float], Mapping[str, RowT]] = (
        lambda current, saved, at: saved
    )
    is_history: bool = False

    def rows(self, registry: RegistryView) -> Mapping[str, RowT]:
        """Return this table's rows in a registry."""
        return cast("Mapping[str, RowT]", getattr(registry, self.name))

    def write(
        self, before: Mapping[str, RowT], edits: Mapping[str, RowT | None], if_match: IfMatch
    ) -> Mapping[str, RowT]:
        """
        Return the rows after all `edits`, or `before` itself if none of them changes anything.

        If anything changes, every edited row gets the new revision, so that one ETag matches them all.

        Raises:
            RefusalError: A row is invalid, does not match `if_match`, or would exceed `rows_max`.
        """
        for key, row in edits.items():
            if row is not None:
                self.check_row(key, row)
            self._check_if_match(key, before.get(key), if_match)
        if not self.is_history and all(_is_same_row(before.get(key), row) for key, row in edits.items()):
            return before
        rows = cast("dict[str, RowT]", before).copy()  # Unlike `dict()`, it stays fast after removals.
        for key, row in edits.items():
            rows.pop(key, None)
            if row is not None:
                rows[key] = row
        if len(rows) <= max(self.rows_max, len(before)):
            return rows
        if self.is_history:
            return dict(islice(rows.items(), len(rows) - self.rows_max, None))
        raise RefusalError(
            RefusalCode.TOO_MANY, f"the limit of {self.rows_max:,} {self.row_name}s has been reached"
        )

    def _check_if_match(self, key: str, row: RowT | None, wanted: IfMatch) -> None:
        if wanted is None or (row is not None and (wanted == "*" or row.changed.revision in wanted)):
            return
        raise RefusalError(
            RefusalCode.PRECONDITION_FAILED,
            f"the {self.row_name} for {truncate_for_error(key)} does not match the expected revision",
            "read its current state, and retry with the new revision if the change is still needed",
        )

    def restored_rows(
        self, current: Mapping[str, RowT], saved: Mapping[str, RowT], stamp: ChangeStamp
    ) -> dict[str, RowT]:
        """Return the rows after a restore. The rows that it changes get `stamp`."""
        return {
            key: current[key] if _is_same_row(current.get(key), row) else replace(row, changed=stamp)
            for key, row in self.restore(current, saved, stamp.at).items()
        }

    def diff_restore(self, current: Mapping[str, Any], saved: Mapping[str, Any], at: float) -> Iterator[str]:
        """Yield a `-` or `+` line for each row that a restore removes or adds. The arguments are backups."""
        before, saved_rows = (
            {key: from_dict(self.row_type, row) for key, row in backup.get(self.name, {}).items()}
            for backup in (current, saved)
        )
        after = self.restored_rows(before, saved_rows, ChangeStamp(Actor(), 0, at))
        for key in sorted({*before, *after}):
            for sign, rows in (("-", before), ("+", after)):
                if key in rows and before.get(key) is not after.get(key):
                    yield f"{sign} {self.describe_row(key, rows[key])}"


def _is_same_row(old: Row | None, new: Row | None) -> bool:
    """Whether two rows are equal except for their stamps."""
    return old is new if old is None or new is None else replace(new, changed=old.changed) == old


@dataclass(frozen=True, slots=True, kw_only=True)
class TableCommand(Command):
    """Base class of the commands that write rows of one table, atomically and in one revision."""

    table: ClassVar[Table[Any]]

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Row | None]:
        """
        Return the rows to write, each with `changed=stamp`. None removes a row.

        Raises:
            RefusalError: The command is invalid for a reason that `Table.check_row` cannot see.
        """
        raise NotImplementedError
