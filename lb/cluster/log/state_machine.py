"""
The replicated state machine: applies log entries to the registry, in order, on every member.

An entry that this version cannot read stops the state machine. Skipping it would make this member's
registry diverge silently from the others.
"""

import logging
import zlib
from dataclasses import replace
from functools import cached_property

import orjson

from lb.errors import AccordError, StartError
from lb.raft.membership import BadConfChangeError, MemberChange, decode_conf_change
from lb.raft.messages import Entry, EntryKind
from lb.registry.codec import UnknownCommandError, decode_command, decompress
from lb.registry.commands import Command, Reply
from lb.registry.members import apply_member_change, member_change_stamp
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, registry_from_dict
from lb.registry.state_machine import apply
from lb.registry.values import Actor
from lb.storage.data_format import DATA_FORMAT, unsupported_format_hint
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

STATE_BYTES_MAX = 256 << 20  # Limit after decompression.

MEMBER_MESSAGES = {
    "add": "member {} added as a learner",
    "promote": "member {} promoted to voter",
    "demote": "member {} demoted to learner",
    "remove": "member {} removed",
}


class UnsupportedLogEntryError(AccordError):
    """This version does not support an entry, so no later entry may be applied either."""


class UnreadableSnapshotError(StartError):
    """This version cannot decode the state in a snapshot."""


@dataclass(frozen=True)
class AppliedEntry:
    """
    The result of applying one entry.

    Attributes:
        registry: The registry after the entry.
        changed: The entry created a new revision.
        command, reply: The command and its result, for a normal entry.
        member_change: `add`, `promote`, `demote` or `remove`, for a membership change.
        member: The name of the member that the change affects.
        absent_voter: The name of the absent voter whose vote a demotion or promotion moves, if any.
        by, at: The author and wall-clock time of the membership change.
        replayed: The entry was known to be committed before this replica started.
    """

    index: int
    term: int
    registry: Registry
    changed: bool = False
    command: Command | None = None
    reply: Reply | None = None
    member_change: str = ""
    member: str = ""
    absent_voter: str = ""
    by: Actor | None = None
    at: float = 0.0
    replayed: bool = False

    @property
    def revision(self) -> int:
        """The registry's revision after the entry."""
        return self.registry.revision

    @property
    def kind(self) -> str:
        """The public kind of the entry's event."""
        return f"member-{self.member_change}" if self.command is None else self.command.kind

    @cached_property
    def text(self) -> str:
        """The description of an entry that `changed`, for the audit log, the change history and events."""
        if self.command is None or self.reply is None:
            return MEMBER_MESSAGES[self.member_change].format(self.member)
        return self.command.describe(self.reply, self.registry)

    @property
    def author_and_time(self) -> tuple[Actor | None, float]:
        """The entry's author and the writer's wall-clock time, which are equal on all members."""
        return (self.by, self.at) if self.command is None else (self.command.by, self.command.at)


class StateMachine:
    """Holds the registry and applies entries. Those up to `replayed_to` are marked as replayed."""

    def __init__(self, registry: Registry, replayed_to: int = 0) -> None:
        self.registry = registry
        self._replayed_to = replayed_to

    def apply(self, entry: Entry) -> AppliedEntry:
        """Apply the next entry. If it is unsupported, raise UnsupportedLogEntryError and change nothing."""
        try:
            applied = self._apply(entry)
        except (UnknownCommandError, BadConfChangeError) as error:
            raise UnsupportedLogEntryError(
                f"cluster log entry {entry.index} is not supported by this version: {error}",
                "upgrade this instance",
            ) from error
        if entry.index <= self._replayed_to:
            return replace(applied, replayed=True)
        return applied

    def _apply(self, entry: Entry) -> AppliedEntry:
        before = self.registry
        match entry.kind:
            case EntryKind.NOOP:
                return AppliedEntry(entry.index, entry.term, before)
            case EntryKind.CONF:
                change = decode_conf_change(entry.data)
                after = apply_member_change(before, change.kind.action, change.member, change.context)
                origin = member_change_stamp(change.context)
                self.registry = after
                member = after.members.get(change.member) or before.members.get(change.member)
                move = before.vote_move if change.kind is MemberChange.PROMOTE else after.vote_move
                return AppliedEntry(
                    entry.index,
                    entry.term,
                    after,
                    True,
                    member_change=change.kind.action,
                    member=member.name if member else "",
                    absent_voter=move.absent if move else "",
                    by=origin.by,
                    at=origin.at,
                )
            case EntryKind.NORMAL:
                command = decode_command(entry.data)
                self.registry, reply = apply(before, command, entry.term)
                if reply.failed and reply.refusal is not None:
                    detail = reply.refusal.detail
                    log.error("cluster log entry %d (%s) is refused: %s", entry.index, command.kind, detail)
                after = self.registry
                changed = after.revision != before.revision
                return AppliedEntry(entry.index, entry.term, after, changed, command, reply)


def encode_state(registry: Registry) -> bytes:
    """Encode a registry as snapshot data: a format byte followed by zlib-compressed JSON."""
    return bytes([DATA_FORMAT]) + zlib.compress(orjson.dumps(to_dict(registry)), 1)


def decode_state(data: bytes) -> Registry:
    """Decode the output of `encode_state`. Raise UnreadableSnapshotError if this version cannot."""
    if not data or data[0] != DATA_FORMAT:
        raise UnreadableSnapshotError(
            f"the saved registry (snapshot) has format {data[0] if data else 'none'}, but "
            f"this version reads format {DATA_FORMAT}",
            unsupported_format_hint("restore a backup into a new cluster"),
        )
    try:
        return registry_from_dict(orjson.loads(decompress(data[1:], STATE_BYTES_MAX)))
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise UnreadableSnapshotError(f"the saved registry (snapshot) is not valid: {error!r}") from error
