"""
Cluster membership: single-server changes and the active configuration.

A change takes effect as soon as its entry is appended, whether or not it is committed. Truncating
the entry undoes the change, so the active configuration always follows the log.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final

from lb.raft.messages import NOBODY, ConfState, Entry, EntryKind
from lb.support.fast_dataclass import dataclass

VOTERS_MAX: Final = 7
LEARNERS_MAX: Final = 1000
CONTEXT_BYTES_MAX: Final = 4096

_FORM: Final = 1
_HEAD: Final = struct.Struct("<BBQ")  # format version, change type, member; the context follows


class MemberChange(IntEnum):
    """The type of a membership change. A new member joins as a learner before it can vote."""

    ADD_LEARNER = 1
    PROMOTE = 2  # a learner becomes a voter
    REMOVE = 3


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A membership change. `context` is opaque driver data, such as a name and an address."""

    what: MemberChange
    member: int
    context: bytes = b""

    def encode(self) -> bytes:
        return _HEAD.pack(_FORM, self.what, self.member) + self.context


class BadChangeError(ValueError):
    """A membership change is malformed, or is invalid for the current configuration."""


def decode_change(data: bytes) -> ConfChange:
    """Parse the result of `ConfChange.encode`. Raise `BadChangeError` if it is malformed."""
    if not _HEAD.size <= len(data) <= _HEAD.size + CONTEXT_BYTES_MAX:
        raise BadChangeError("a cluster membership change in the Raft log has an invalid length")
    form, what, member = _HEAD.unpack_from(data)
    if form != _FORM or what not in set(MemberChange) or member == NOBODY:
        raise BadChangeError("the Raft log entry is not a cluster membership change")
    return ConfChange(MemberChange(what), member, data[_HEAD.size :])


def conf_after(conf: ConfState, data: bytes) -> ConfState:
    """Apply the encoded change `data` to `conf`. Raise `BadChangeError` if it is invalid."""
    change = decode_change(data)
    member = frozenset({change.member})
    match change.what:
        case MemberChange.ADD_LEARNER:
            if member <= conf.members:
                raise BadChangeError(f"ID {change.member} is already a member of the cluster")
            after = ConfState(conf.voters, conf.learners | member)
        case MemberChange.PROMOTE:
            if not member <= conf.learners:
                raise BadChangeError(
                    f"cannot promote member {change.member}: it is not a learner (a non-voting "
                    "member)"
                )
            after = ConfState(conf.voters | member, conf.learners - member)
        case _:
            if not member <= conf.members:
                raise BadChangeError(f"ID {change.member} is not a member of the cluster")
            after = ConfState(conf.voters - member, conf.learners - member)
    if not after.voters:
        raise BadChangeError("a cluster needs at least one voting member")
    if len(after.voters) > VOTERS_MAX or len(after.learners) > LEARNERS_MAX:
        raise BadChangeError(
            f"a cluster can have at most {VOTERS_MAX} voting and {LEARNERS_MAX} non-voting members"
        )
    return after


class Members:
    """The history of configurations in the log, starting with the one at its base."""

    __slots__ = ("_steps",)

    def __init__(self, index: int, conf: ConfState) -> None:
        self._steps = [(index, conf)]  # In ascending index order; never empty.

    @property
    def in_force(self) -> ConfState:
        """The active configuration, which is the latest one in the log."""
        return self._steps[-1][1]

    @property
    def changed_at(self) -> int:
        """The index of the latest change. The change is pending while this exceeds commit."""
        return self._steps[-1][0]

    def at(self, index: int) -> ConfState:
        """Return the configuration as of log position `index`."""
        for changed_at, conf in reversed(self._steps):
            if changed_at <= index:
                return conf
        raise AssertionError(
            f"internal error: the member list at Raft log entry {index} is no longer stored"
        )

    def may_campaign(self, member: int, commit: int) -> bool:
        """
        Whether `member` is a voter, or was one before a change that is still uncommitted.

        A voter that is being removed does not count its own vote. However, it may be the only
        member whose log is up-to-date enough to win the election and commit the removal.
        """
        if member in self.in_force.voters:
            return True
        return self.changed_at > commit and member in self.at(commit).voters

    def accepts(self, entries: Sequence[Entry]) -> bool:
        """Whether every membership change in `entries` is valid at its position in the log."""
        conf: ConfState | None = None
        for entry in entries:
            if entry.kind is EntryKind.CONF:
                try:
                    # Start from the configuration before the first entry, because our log will be
                    # truncated there.
                    conf = conf_after(conf or self.at(entries[0].index - 1), entry.data)
                except BadChangeError:
                    return False
        return True

    def append(self, entries: Iterable[Entry]) -> None:
        """Apply the membership changes among entries that were appended to the log."""
        for entry in entries:
            if entry.kind is EntryKind.CONF:
                assert entry.index > self.changed_at
                self._steps.append((entry.index, conf_after(self.in_force, entry.data)))

    def cut(self, index: int) -> None:
        """Undo the changes at or after `index`, where the log was truncated."""
        while len(self._steps) > 1 and self._steps[-1][0] >= index:
            self._steps.pop()
        assert self._steps[-1][0] < index, "internal error: removing a committed Raft entry"

    def restart(self, index: int, conf: ConfState) -> None:
        """Reset the history to the configuration of a snapshot."""
        self._steps = [(index, conf)]

    def compact(self, index: int) -> None:
        """Discard configurations older than the one that is active at `index`."""
        while len(self._steps) > 1 and self._steps[1][0] <= index:
            del self._steps[0]
