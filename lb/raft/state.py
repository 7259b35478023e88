"""
Member state that is independent of the role: term, vote, log, commit index and membership.

`node` handles role changes. All changes to this state are made here, and the term and commit index
never decrease.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from enum import Enum
from typing import Any

from lb.raft.log import Log, LogView
from lb.raft.membership import Members
from lb.raft.messages import (
    NOBODY,
    ConfState,
    Entry,
    HardState,
    Message,
    MessageType,
    Snapshot,
)
from lb.raft.outbox import Outbox


class PassedOver(Enum):
    """The reason why a message or a driver call was ignored."""

    NOT_FOR_US = "addressed to another member"
    FROM_OURSELVES = "the sender claims to be this member"
    NOT_A_MEMBER = "the sender is not a cluster member"
    STALE_TERM = "of an earlier term"
    STALE_ANSWER = "a stale or duplicate response"
    WRONG_ROLE = "for a role that this member does not have"
    SECOND_LEADER = "from a second leader of our term"
    IN_LEASE = "a vote request while the leader is active"
    MALFORMED = "the message is malformed"
    BEYOND_LOG = "refers to entries beyond the end of this log"
    FORGOTTEN = "refers to entries that this member acknowledged but has lost"
    CONTRADICTS = "from a leader that has other entries where this member's are committed"
    RESTORING = "a snapshot is being written to the disk"
    OLDER_SNAPSHOT = "of a snapshot that a newer one has overtaken"
    UNKNOWN_CALL = "a response to an unknown call"
    NOT_PROMOTABLE = "asks a member to campaign that has no vote"
    NO_SUCH_TARGET = "leadership can't be handed to that member"
    TOO_MUCH_WAITING = "too many responses are waiting for a disk write"


class Ledger:
    """The state of a member that survives role changes."""

    __slots__ = (
        "commit",
        "id",
        "log",
        "members",
        "outbox",
        "passed_over",
        "term",
        "ticks",
        "vote",
    )

    def __init__(
        self, member: int, view: LogView, hard: HardState, conf: ConfState, writes_max: int
    ) -> None:
        meta = view.snapshot_meta()
        self.id = member
        self.term = hard.term
        self.vote = hard.vote
        self.commit = max(hard.commit, meta.index)
        self.log = Log(view)
        self.members = Members(meta.index, meta.conf if meta.index else conf)
        self.outbox = Outbox(hard, writes_max)
        self.ticks = 0
        self.passed_over: Counter[PassedOver] = Counter()
        assert meta.index <= self.commit <= self.log.last, (
            "internal error: committed Raft entries are not on disk"
        )
        self.members.append(view.entries(meta.index + 1, view.last + 1, 1 << 62))

    @property
    def hard(self) -> HardState:
        """The state that must be persisted: term, vote and commit index."""
        return HardState(self.term, self.vote, self.commit)

    # --- Sending messages ---------------------------------------------------------------------

    def send(self, kind: MessageType, to: int, **fields: Any) -> None:
        """Queue a message. It carries the current term unless `fields` includes `term`."""
        fields.setdefault("term", self.term)
        if not self.outbox.send(Message(kind, self.id, to, **fields)):
            self.pass_over(PassedOver.TOO_MUCH_WAITING)

    def pass_over(self, why: PassedOver) -> None:
        """Count an ignored message or call."""
        self.passed_over[why] += 1

    # --- State changes ------------------------------------------------------------------------

    def adopt(self, term: int) -> None:
        """Move to a higher term and clear the vote."""
        assert term > self.term
        self.term = term
        self.vote = NOBODY

    def give_vote(self, to: int) -> None:
        """Record our vote. A member votes for at most one candidate per term."""
        assert self.vote in (NOBODY, to), "internal error: voted twice in one Raft term"
        self.vote = to

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the log. Membership changes among them take effect immediately."""
        self.log.append(entries)
        self.members.append(entries)

    def overwrite_from(self, index: int) -> None:
        """Truncate the log from `index` onwards, because it conflicts with a later leader's log."""
        assert index > self.commit, "internal error: overwriting a committed Raft entry"
        self.log.cut(index)
        self.members.cut(index)
        self.outbox.cut(index)

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the log and the membership with a snapshot."""
        assert snapshot.meta.index > self.commit, (
            "internal error: restoring an outdated Raft snapshot"
        )
        self.log.restore(snapshot)
        self.members.restart(snapshot.meta.index, snapshot.meta.conf)
        self.outbox.restart()
        self.commit = snapshot.meta.index

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`. A lower value is ignored."""
        if index > self.commit:
            assert index <= self.log.last, "internal error: committing a missing Raft entry"
            self.commit = index

    def acknowledge(self, seq: int) -> None:
        """Record that all writes up to `seq` are durable."""
        sure = self.outbox.acknowledge(seq)
        if sure.restored:
            self.log.restored()
        if sure.last is not None:
            self.log.made_sure(*sure.last)

    def check(self) -> None:
        """Assert the invariants."""
        log = self.log
        assert log.first - 1 <= self.commit <= log.last, (
            "internal error: the commit index is outside the Raft log"
        )
        assert log.stable <= log.last
        assert log.last_term <= self.term, "internal error: a Raft entry has a future term"
        assert self.outbox.sure.term <= self.term, (
            "internal error: the Raft term on disk is ahead of memory"
        )
        assert self.members.changed_at <= log.last, (
            "internal error: the member list differs from the Raft log"
        )
        assert log.snapshot_index <= self.commit
