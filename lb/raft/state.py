"""
Member state that is independent of the role: term, vote, log, commit index and membership.

`node` handles role changes. All changes to this state are made here, and the term and commit index
never decrease.
"""

from collections import Counter
from collections.abc import Sequence
from enum import Enum
from typing import Any

from lb.raft.log import Log, LogView
from lb.raft.membership import MembershipHistory
from lb.raft.messages import NO_MEMBER, ConfState, Entry, HardState, Message, MessageType, Snapshot
from lb.raft.outbox import Outbox


class DropReason(Enum):
    """The reason why a message or a driver call was ignored."""

    WRONG_RECIPIENT = "addressed to another member"
    FROM_SELF = "the sender claims to be this member"
    NOT_A_MEMBER = "the sender is not a cluster member"
    STALE_TERM = "of an earlier term"
    STALE_RESPONSE = "a stale or duplicate response"
    WRONG_ROLE = "for a role that this member does not have"
    SECOND_LEADER = "from a second leader of our term"
    IN_LEASE = "a vote request while the leader is active"
    MALFORMED = "the message is malformed"
    BEYOND_LOG = "refers to entries beyond the end of this log"
    ENTRIES_LOST = "refers to entries that this member acknowledged but has lost"
    COMMIT_CONFLICT = "from a leader that has other entries where this member's are committed"
    RESTORING = "a snapshot is being written to the disk"
    OLDER_SNAPSHOT = "of a snapshot that a newer one has overtaken"
    UNKNOWN_CALL = "a response to an unknown call"
    NOT_PROMOTABLE = "asks a member to campaign that has no vote"
    NO_SUCH_TARGET = "leadership can't be handed to that member"
    OUTBOX_FULL = "too many responses are waiting for a disk write"


class RaftState:
    """The state of a member that survives role changes."""

    __slots__ = ("commit", "drop_counts", "id", "log", "members", "outbox", "term", "ticks", "vote")

    def __init__(self, member: int, view: LogView, hard: HardState, conf: ConfState, writes_max: int) -> None:
        meta = view.snapshot_meta()
        self.id = member
        self.term = hard.term
        self.vote = hard.vote
        self.commit = max(hard.commit, meta.index)
        self.log = Log(view)
        self.members = MembershipHistory(meta.index, meta.conf if meta.index else conf)
        self.outbox = Outbox(hard, writes_max)
        self.ticks = 0
        self.drop_counts: Counter[DropReason] = Counter()
        assert meta.index <= self.commit <= self.log.last, (
            "internal error: committed Raft entries are not on disk"
        )
        self.members.append(view.entries(meta.index + 1, view.last + 1, 1 << 62))

    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted: term, vote and commit index."""
        return HardState(self.term, self.vote, self.commit)

    # --- Sending messages ---------------------------------------------------------------------

    def send(self, kind: MessageType, to: int, **fields: Any) -> None:
        """Queue a message. It carries the current term unless `fields` includes `term`."""
        fields.setdefault("term", self.term)
        if not self.outbox.send(Message(kind, self.id, to, **fields)):
            self.count_dropped_message(DropReason.OUTBOX_FULL)

    def count_dropped_message(self, reason: DropReason) -> None:
        """Count an ignored message or call."""
        self.drop_counts[reason] += 1

    # --- State changes ------------------------------------------------------------------------

    def advance_term(self, term: int) -> None:
        """Move to a higher term and clear the vote."""
        assert term > self.term
        self.term = term
        self.vote = NO_MEMBER

    def vote_for(self, to: int) -> None:
        """Record our vote. A member votes for at most one candidate per term."""
        assert self.vote in (NO_MEMBER, to), "internal error: voted twice in one Raft term"
        self.vote = to

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the log. Membership changes among them take effect immediately."""
        self.log.append(entries)
        self.members.append(entries)

    def truncate_from(self, index: int) -> None:
        """Truncate the log from `index` onwards, because it conflicts with a later leader's log."""
        assert index > self.commit, "internal error: overwriting a committed Raft entry"
        self.log.truncate_from(index)
        self.members.truncate_from(index)
        self.outbox.truncate_from(index)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the log and the membership with a snapshot."""
        assert snapshot.meta.index > self.commit, "internal error: restoring an outdated Raft snapshot"
        self.log.restore(snapshot)
        self.members.reset(snapshot.meta.index, snapshot.meta.conf)
        self.outbox.on_snapshot_restore()
        self.commit = snapshot.meta.index

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`. A lower value is ignored."""
        if index > self.commit:
            assert index <= self.log.last, "internal error: committing a missing Raft entry"
            self.commit = index

    def on_persisted(self, seq: int) -> None:
        """Record that all writes up to `seq` are durable."""
        durable = self.outbox.on_persisted(seq)
        if durable.restored:
            self.log.finish_restore()
        if durable.last is not None:
            self.log.stable_to(*durable.last)

    def check_invariants(self) -> None:
        """Assert the invariants."""
        log = self.log
        assert log.first - 1 <= self.commit <= log.last, (
            "internal error: the commit index is outside the Raft log"
        )
        assert log.stable <= log.last
        assert log.last_term <= self.term, "internal error: a Raft entry has a future term"
        assert self.outbox.durable.term <= self.term, (
            "internal error: the Raft term on disk is ahead of memory"
        )
        assert self.members.last_change_index <= log.last, (
            "internal error: the member list differs from the Raft log"
        )
        assert log.snapshot_index <= self.commit
