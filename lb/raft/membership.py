"""
Cluster membership: single-server changes and the active configuration.

A change takes effect as soon as its entry is appended, whether or not it is committed. Truncating
the entry undoes the change, so the active configuration always follows the log.

If a change took effect only when it was applied, a member that applies slowly would count votes with an
outdated configuration, and two leaders could be elected.
"""

import struct
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final

from lb.raft.messages import NO_MEMBER, ConfState, Entry, EntryKind
from lb.support.fast_dataclass import dataclass

VOTERS_MAX: Final = 7
LEARNERS_MAX: Final = 1000
CONTEXT_BYTES_MAX: Final = 4096

_FORMAT: Final = 1
_HEADER: Final = struct.Struct("<BBQ")  # format version, change type, member; the context follows


class MemberChange(IntEnum):
    """The type of a membership change. A new member joins as a learner before it can vote."""

    ADD = 1  # adds a learner
    PROMOTE = 2  # a learner becomes a voter
    REMOVE = 3
    DEMOTE = 4  # a voter becomes a learner

    @property
    def action(self) -> str:
        """The name of the change in the registry and in events."""
        return self.name.lower()


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A membership change. `context` is opaque driver data, such as a name and an address."""

    kind: MemberChange
    member: int
    context: bytes = b""

    def encode(self) -> bytes:
        return _HEADER.pack(_FORMAT, self.kind, self.member) + self.context


class BadConfChangeError(ValueError):
    """A membership change is malformed, or is invalid for the current configuration."""


def decode_conf_change(data: bytes) -> ConfChange:
    """Parse the result of `ConfChange.encode`. Raise `BadConfChangeError` if it is malformed."""
    if not _HEADER.size <= len(data) <= _HEADER.size + CONTEXT_BYTES_MAX:
        raise BadConfChangeError("a cluster membership change in the Raft log has an invalid length")
    version, kind, member = _HEADER.unpack_from(data)
    if version != _FORMAT or kind not in set(MemberChange) or member == NO_MEMBER:
        raise BadConfChangeError("the Raft log entry is not a cluster membership change")
    return ConfChange(MemberChange(kind), member, data[_HEADER.size :])


def apply_conf_change(conf: ConfState, data: bytes) -> ConfState:
    """Apply the encoded change `data` to `conf`. Raise `BadConfChangeError` if it is invalid."""
    change = decode_conf_change(data)
    member = frozenset({change.member})
    match change.kind:
        case MemberChange.ADD:
            if member <= conf.members:
                raise BadConfChangeError(f"ID {change.member} is already a member of the cluster")
            after = ConfState(conf.voters, conf.learners | member)
        case MemberChange.PROMOTE:
            if not member <= conf.learners:
                raise BadConfChangeError(
                    f"cannot promote member {change.member}: it is not a learner (a non-voting member)"
                )
            after = ConfState(conf.voters | member, conf.learners - member)
        case MemberChange.DEMOTE:
            if not member <= conf.voters:
                raise BadConfChangeError(f"cannot demote member {change.member}: it is not a voter")
            after = ConfState(conf.voters - member, conf.learners | member)
        case _:
            if not member <= conf.members:
                raise BadConfChangeError(f"ID {change.member} is not a member of the cluster")
            after = ConfState(conf.voters - member, conf.learners - member)
    if not after.voters:
        raise BadConfChangeError("a cluster needs at least one voting member")
    if len(after.voters) > VOTERS_MAX or len(after.learners) > LEARNERS_MAX:
        raise BadConfChangeError(
            f"a cluster can have at most {VOTERS_MAX} voting and {LEARNERS_MAX} non-voting members"
        )
    return after


class MembershipHistory:
    """The history of configurations in the log, starting with the one at its base."""

    __slots__ = ("_history",)

    def __init__(self, index: int, conf: ConfState) -> None:
        self._history = [(index, conf)]  # In ascending index order; never empty.

    @property
    def active(self) -> ConfState:
        """The active configuration, which is the latest one in the log."""
        return self._history[-1][1]

    @property
    def last_change_index(self) -> int:
        """The index of the latest change. The change is pending while this exceeds commit."""
        return self._history[-1][0]

    def conf_at(self, index: int) -> ConfState:
        """Return the configuration as of log position `index`."""
        for changed_at, conf in reversed(self._history):
            if changed_at <= index:
                return conf
        raise AssertionError(f"internal error: the member list at Raft log entry {index} is no longer stored")

    def can_campaign(self, member: int, commit: int) -> bool:
        """
        Whether `member` is a voter, or was one before a change that is still uncommitted.

        A voter that is being removed or demoted does not count its own vote. However, it may be the
        only member whose log is up-to-date enough to win the election and commit that change.
        """
        if member in self.active.voters:
            return True
        return self.last_change_index > commit and member in self.conf_at(commit).voters

    def are_changes_valid(self, entries: Sequence[Entry]) -> bool:
        """Whether every membership change in `entries` is valid at its position in the log."""
        conf: ConfState | None = None
        for entry in entries:
            if entry.kind is EntryKind.CONF:
                try:
                    # Start from the configuration before the first entry, because our log will be
                    # truncated there.
                    conf = apply_conf_change(conf or self.conf_at(entries[0].index - 1), entry.data)
                except BadConfChangeError:
                    return False
        return True

    def append(self, entries: Iterable[Entry]) -> None:
        """Apply the membership changes among entries that were appended to the log."""
        for entry in entries:
            if entry.kind is EntryKind.CONF:
                assert entry.index > self.last_change_index
                self._history.append((entry.index, apply_conf_change(self.active, entry.data)))

    def truncate_from(self, index: int) -> None:
        """Undo the changes at or after `index`, where the log was truncated."""
        while len(self._history) > 1 and self._history[-1][0] >= index:
            self._history.pop()
        assert self._history[-1][0] < index, "internal error: removing a committed Raft entry"

    def reset(self, index: int, conf: ConfState) -> None:
        """Reset the history to the configuration of a snapshot."""
        self._history = [(index, conf)]

    def compact(self, index: int) -> None:
        """Discard configurations older than the one that is active at `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]
