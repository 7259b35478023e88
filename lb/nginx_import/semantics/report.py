"""Accounts for each directive: it is translated, needless, or listed with a reason."""

from enum import IntEnum
from typing import NamedTuple

from lb.nginx_import.syntax.tree import Directive


class UntranslatableError(Exception):
    """A directive that may protect something has no translation, so its requests must get 503."""

    def __init__(self, directive: Directive, reason: str) -> None:
        super().__init__(reason)
        self.directive = directive
        self.reason = reason


class Severity(IntEnum):
    """What has become of a directive, with the worst first."""

    CLOSED = 0
    LOST = 1
    CHANGED = 2


class Remark(NamedTuple):
    """A directive without an exact translation. `reason` never quotes a value, which might be secret."""

    severity: Severity
    directive: Directive
    reason: str


class ImportReport:
    """The remarks of one import, the directives that it has dealt with, and the blocks that it reaches."""

    def __init__(self) -> None:
        self.handled: set[Directive] = set()
        self.reached: set[Directive] = set()
        self._remarks: dict[Remark, None] = {}

    @property
    def remarks(self) -> list[Remark]:
        """The remarks, by severity and position."""
        return sorted(self._remarks, key=lambda x: (x.severity, x.directive.file, x.directive.line))

    def take(self, block: Directive, *names: str) -> list[Directive]:
        """Return the directives that apply in a block, and count them as translated."""
        found = block.inherited(*names)
        self.handled.update(found)
        return found

    def setting(self, block: Directive, name: str, default: str = "") -> str:
        """Return the value of the directive that applies in a block, and count it as translated."""
        found = self.take(block, name)
        return found[-1].args[0] if found and found[-1].args else default

    def closed(self, directive: Directive, reason: str) -> None:
        """Record that the requests to which a directive applies are refused."""
        self._add(Remark(Severity.CLOSED, directive, reason))

    def lost(self, directive: Directive, reason: str) -> None:
        """Record that a directive has no effect any more."""
        self._add(Remark(Severity.LOST, directive, reason))

    def changed(self, directive: Directive, reason: str) -> None:
        """Record that a directive has a slightly different effect."""
        self._add(Remark(Severity.CHANGED, directive, reason))

    def withdraw(self, directives: set[Directive]) -> None:
        """Remove the remarks about some directives, except for those that explain why something is closed."""
        kept = (x for x in self._remarks if x.severity is Severity.CLOSED or x.directive not in directives)
        self._remarks = dict.fromkeys(kept)

    def _add(self, remark: Remark) -> None:
        self._remarks[remark] = None
        self.handled.add(remark.directive)
