"""
Follower logic: handles AppendEntries, heartbeats and InstallSnapshot.

`Node` has already established the leader of the current term when it calls these handlers. A Paxos
candidate reuses this code to copy entries from voters. A handler returns the reason if it ignored
the message, and otherwise None.
"""

from typing import Final

from lb.raft.messages import NO_MEMBER, Entry, Message, MessageType
from lb.raft.snapshot_receiver import SnapshotReceiver, is_valid_chunk
from lb.raft.state import DropReason, RaftState

APPEND_REPLY: Final = MessageType.APPEND_REPLY


class Follower:
    """Follower state: the log and any partially received snapshot."""

    __slots__ = (
        "_bytes_max",
        "_divergent_since",
        "_divergent_term",
        "_receiver",
        "_sender",
        "_state",
        "divergent_leader",
        "divergent_ticks",
    )

    def __init__(self, state: RaftState, snapshot_bytes_max: int) -> None:
        self._state = state
        self._bytes_max = snapshot_bytes_max
        self._receiver: SnapshotReceiver | None = None
        self._sender = (0, 0)  # (term, member) that sent the last snapshot chunk.
        self.divergent_leader = NO_MEMBER  # The leader that contradicted a committed entry.
        self._divergent_term = 0  # That leader's term.
        self._divergent_since = 0  # The tick at which the contradiction was detected.
        self.divergent_ticks = 0  # For how many ticks it has remained leader since.

    def is_from_divergent_leader(self, message: Message) -> bool:
        """
        Whether the message is from a term whose leader contradicted a committed entry.

        Such a leader has a divergent history, because a disk or a whole machine was rolled back,
        and this member does not follow it. If the majority shares our history, the leader soon
        steps down. If it stays leader, we are in the minority. This method updates
        `divergent_ticks`, which measures how long it has stayed.
        """
        if self._divergent_term != message.term:
            return False
        self.divergent_ticks = self._state.ticks - self._divergent_since
        return True

    def step(self, message: Message) -> DropReason | None:
        """Handle a message from the leader of the current term."""
        match message.type:
            case MessageType.APPEND:
                reason = self.handle_append(message)
            case MessageType.HEARTBEAT:
                reason = self.handle_heartbeat(message)
            case _:
                reason = self.handle_snapshot(message)
        if reason is DropReason.COMMIT_CONFLICT:
            self.divergent_leader, self._divergent_term = message.frm, message.term
            self._divergent_since = self._state.ticks
            self.divergent_ticks = 0
        return reason

    # --- AppendEntries ------------------------------------------------------------------------

    def handle_append(self, message: Message) -> DropReason | None:
        """Handle AppendEntries, and reply with the match index or a rejection (section 5.3)."""
        state = self._state
        log = state.log
        if not are_entries_contiguous(message):
            return DropReason.MALFORMED
        if message.log_index <= state.commit and self._conflicts_with_committed(message):
            return DropReason.COMMIT_CONFLICT
        if message.log_index < state.commit:
            # Committed entries are identical on all members, so there is nothing to write.
            state.send(APPEND_REPLY, message.frm, log_index=state.commit)
            return None
        if not log.matches(message.log_index, message.log_term):
            self._reject_append(message)
            return None
        if not self._append_entries(message.entries):
            return DropReason.MALFORMED
        verified = message.log_index + len(message.entries)
        # Entries after `verified` may come from another leader and must not be committed.
        state.commit_to(min(message.commit, verified))
        state.send(APPEND_REPLY, message.frm, log_index=verified)
        return None

    def _conflicts_with_committed(self, message: Message) -> bool:
        """Whether the message conflicts with an entry that is committed here."""
        log, commit = self._state.log, self._state.commit
        return log.conflicts_with(message.log_index, message.log_term) or any(
            entry.index <= commit and log.conflicts_with(entry.index, entry.term) for entry in message.entries
        )

    def copy_accepted_entries(self, message: Message) -> DropReason | None:
        """As a Paxos candidate, copy the entries that a voter accepted above our commit index."""
        state = self._state
        if not are_entries_contiguous(message):
            return DropReason.MALFORMED
        if message.log_index < state.commit:
            return DropReason.STALE_RESPONSE
        if not state.log.matches(message.log_index, message.log_term):
            return DropReason.STALE_RESPONSE
        return None if self._append_entries(message.entries) else DropReason.MALFORMED

    def _append_entries(self, entries: tuple[Entry, ...]) -> bool:
        """Append entries, truncating on conflict. Return False on an invalid membership change."""
        state = self._state
        new = self._skip_existing_entries(entries)
        if not state.members.are_changes_valid(new):
            return False
        if new:
            if new[0].index <= state.log.last:
                state.truncate_from(new[0].index)
            state.append(new)
        return True

    def _skip_existing_entries(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Skip entries that are already in the log, so that only a real conflict truncates it."""
        for position, entry in enumerate(entries):
            if not self._state.log.matches(entry.index, entry.term):
                return entries[position:]
        return ()

    def _reject_append(self, message: Message) -> None:
        """Reject AppendEntries, hinting at the last index where the two logs could match."""
        hint, term = self._state.log.find_conflict_by_term(message.log_index, message.log_term)
        self._state.send(
            APPEND_REPLY,
            message.frm,
            reject=True,
            log_index=message.log_index,
            hint_index=hint,
            hint_term=term,
        )

    def handle_heartbeat(self, message: Message) -> DropReason | None:
        """Handle a heartbeat: advance the commit index and reply."""
        state = self._state
        if message.commit > state.log.last:
            # A leader never sends a commit index above what we acknowledged, so we have lost
            # entries.
            return DropReason.ENTRIES_LOST
        state.commit_to(message.commit)
        state.send(MessageType.HEARTBEAT_REPLY, message.frm, ctx=message.ctx)
        return None

    # --- InstallSnapshot ----------------------------------------------------------------------

    def handle_snapshot(self, message: Message) -> DropReason | None:
        """Handle an InstallSnapshot chunk and reply with the progress so far."""
        state = self._state
        reason = self.receive_chunk(message)
        if reason is not None:
            return reason
        assert message.chunk is not None
        meta = message.chunk.meta
        if meta.index <= state.commit:
            state.send(APPEND_REPLY, message.frm, log_index=state.commit)
            return None
        state.send(
            MessageType.SNAPSHOT_REPLY,
            message.frm,
            log_index=meta.index,
            log_term=meta.term,
            hint_index=self.snapshot_offset,
        )
        return None

    @property
    def snapshot_offset(self) -> int:
        """The number of bytes received of an incomplete snapshot, or 0."""
        return self._receiver.offset if self._receiver else 0

    def receive_chunk(self, message: Message) -> DropReason | None:
        """Store a snapshot chunk. Once the snapshot is complete, it replaces the log."""
        state = self._state
        chunk = message.chunk
        if chunk is None or not is_valid_chunk(chunk, self._bytes_max) or chunk.meta.term > message.term:
            return DropReason.MALFORMED
        if state.log.pending_snapshot is not None:
            return DropReason.RESTORING
        meta = chunk.meta
        if meta.index <= state.commit and state.log.conflicts_with(meta.index, meta.term):
            return DropReason.COMMIT_CONFLICT
        if meta.index <= state.commit or state.log.matches(meta.index, meta.term):
            # The log already covers the snapshot, so keep the entries that follow it.
            state.commit_to(meta.index)
            self._receiver = None
            return None
        receiver = self._receiver
        if receiver is None or not receiver.is_same_snapshot(chunk):
            same_sender = self._sender == (message.term, message.frm)
            if receiver is not None and same_sender and receiver.is_newer_than(chunk):
                return DropReason.OLDER_SNAPSHOT
            receiver = self._receiver = SnapshotReceiver(chunk)
        # A different sender may only have an older snapshot, which must be accepted.
        self._sender = message.term, message.frm
        receiver.add_chunk(chunk)
        if receiver.is_complete:
            self._receiver = None
            snapshot = receiver.assemble()
            if snapshot is not None:
                state.restore(snapshot)
        return None

    def discard_partial_snapshot(self) -> None:
        """Discard an incomplete snapshot. A member that becomes leader will not get the rest."""
        self._receiver = None


def are_entries_contiguous(message: Message) -> bool:
    """
    Whether the entries have consecutive indexes and non-decreasing terms.

    The sequence starts from (`log_index`, `log_term`), and no term may exceed the message's term.
    """
    index, term = message.log_index, message.log_term
    if term > message.term:
        return False
    for entry in message.entries:
        if entry.index != index + 1 or not term <= entry.term <= message.term:
            return False
        index, term = entry.index, entry.term
    return True
