"""
Follower logic: handles AppendEntries, heartbeats and InstallSnapshot.

`Node` has already established the leader of the current term when it calls these handlers. A Paxos
candidate reuses this code to copy entries from voters. A handler returns the reason if it ignored
the message, and otherwise None.
"""

from __future__ import annotations

from typing import Final

from lb.raft.messages import NOBODY, Entry, Message, MessageType
from lb.raft.snapshot_receiver import Incoming, is_sound
from lb.raft.state import Ledger, PassedOver

ANSWER: Final = MessageType.APPEND_REPLY


class Following:
    """Follower state: the log and any partially received snapshot."""

    __slots__ = (
        "_bytes_max",
        "_doubted_since",
        "_doubted_term",
        "_incoming",
        "_ledger",
        "_sender",
        "doubted",
        "doubted_ticks",
    )

    def __init__(self, ledger: Ledger, snapshot_bytes_max: int) -> None:
        self._ledger = ledger
        self._bytes_max = snapshot_bytes_max
        self._incoming: Incoming | None = None
        self._sender = (0, 0)  # (term, member) that sent the last snapshot chunk.
        self.doubted = NOBODY  # The leader that contradicted a committed entry.
        self._doubted_term = 0  # That leader's term.
        self._doubted_since = 0  # The tick at which the contradiction was detected.
        self.doubted_ticks = 0  # For how many ticks it has remained leader since.

    def doubts(self, message: Message) -> bool:
        """
        Whether the message is from a term whose leader contradicted a committed entry.

        Such a leader has a divergent history, because a disk or a whole machine was rolled back,
        and this member does not follow it. If the majority shares our history, the leader soon
        steps down. If it stays leader, we are in the minority. This method updates `doubted_ticks`,
        which measures how long it has stayed.
        """
        if self._doubted_term != message.term:
            return False
        self.doubted_ticks = self._ledger.ticks - self._doubted_since
        return True

    def step(self, message: Message) -> PassedOver | None:
        """Handle a message from the leader of the current term."""
        match message.type:
            case MessageType.APPEND:
                why = self.append(message)
            case MessageType.HEARTBEAT:
                why = self.heartbeat(message)
            case _:
                why = self.snapshot(message)
        if why is PassedOver.CONTRADICTS:
            self.doubted, self._doubted_term = message.frm, message.term
            self._doubted_since = self._ledger.ticks
            self.doubted_ticks = 0
        return why

    # --- AppendEntries ------------------------------------------------------------------------

    def append(self, message: Message) -> PassedOver | None:
        """Handle AppendEntries, and reply with the match index or a rejection (section 5.3)."""
        ledger = self._ledger
        log = ledger.log
        if not is_chain(message):
            return PassedOver.MALFORMED
        if message.log_index <= ledger.commit and self._is_contradicted(message):
            return PassedOver.CONTRADICTS
        if message.log_index < ledger.commit:
            # Committed entries are identical on all members, so there is nothing to write.
            ledger.send(ANSWER, message.frm, log_index=ledger.commit)
            return None
        if not log.matches(message.log_index, message.log_term):
            self._refuse(message)
            return None
        if not self._take(message.entries):
            return PassedOver.MALFORMED
        verified = message.log_index + len(message.entries)
        # Entries after `verified` may come from another leader and must not be committed.
        ledger.commit_to(min(message.commit, verified))
        ledger.send(ANSWER, message.frm, log_index=verified)
        return None

    def _is_contradicted(self, message: Message) -> bool:
        """Whether the message conflicts with an entry that is committed here."""
        log, commit = self._ledger.log, self._ledger.commit
        return log.contradicts(message.log_index, message.log_term) or any(
            entry.index <= commit and log.contradicts(entry.index, entry.term)
            for entry in message.entries
        )

    def take_accepted(self, message: Message) -> PassedOver | None:
        """As a Paxos candidate, copy the entries that a voter accepted above our commit index."""
        ledger = self._ledger
        if not is_chain(message):
            return PassedOver.MALFORMED
        if message.log_index < ledger.commit:
            return PassedOver.STALE_ANSWER
        if not ledger.log.matches(message.log_index, message.log_term):
            return PassedOver.STALE_ANSWER
        return None if self._take(message.entries) else PassedOver.MALFORMED

    def _take(self, entries: tuple[Entry, ...]) -> bool:
        """Append entries, truncating on conflict. Return False on an invalid membership change."""
        ledger = self._ledger
        new = self._new(entries)
        if not ledger.members.accepts(new):
            return False
        if new:
            if new[0].index <= ledger.log.last:
                ledger.overwrite_from(new[0].index)
            ledger.append(new)
        return True

    def _new(self, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Skip entries that are already in the log, so that only a real conflict truncates it."""
        for position, entry in enumerate(entries):
            if not self._ledger.log.matches(entry.index, entry.term):
                return entries[position:]
        return ()

    def _refuse(self, message: Message) -> None:
        """Reject AppendEntries, hinting at the last index where the two logs could match."""
        hint, term = self._ledger.log.last_at_most(message.log_index, message.log_term)
        self._ledger.send(
            ANSWER,
            message.frm,
            reject=True,
            log_index=message.log_index,
            hint_index=hint,
            hint_term=term,
        )

    def heartbeat(self, message: Message) -> PassedOver | None:
        """Handle a heartbeat: advance the commit index and reply."""
        ledger = self._ledger
        if message.commit > ledger.log.last:
            # A leader never sends a commit index above what we acknowledged, so we have lost
            # entries.
            return PassedOver.FORGOTTEN
        ledger.commit_to(message.commit)
        ledger.send(MessageType.HEARTBEAT_REPLY, message.frm, ctx=message.ctx)
        return None

    # --- InstallSnapshot ----------------------------------------------------------------------

    def snapshot(self, message: Message) -> PassedOver | None:
        """Handle an InstallSnapshot chunk and reply with the progress so far."""
        ledger = self._ledger
        why = self.take_piece(message)
        if why is not None:
            return why
        assert message.chunk is not None
        meta = message.chunk.meta
        if meta.index <= ledger.commit:
            ledger.send(ANSWER, message.frm, log_index=ledger.commit)
            return None
        ledger.send(
            MessageType.SNAPSHOT_REPLY,
            message.frm,
            log_index=meta.index,
            log_term=meta.term,
            hint_index=self.offset,
        )
        return None

    @property
    def offset(self) -> int:
        """The number of bytes received of an incomplete snapshot, or 0."""
        return self._incoming.offset if self._incoming else 0

    def take_piece(self, message: Message) -> PassedOver | None:
        """Store a snapshot chunk. Once the snapshot is complete, it replaces the log."""
        ledger = self._ledger
        chunk = message.chunk
        if chunk is None or not is_sound(chunk, self._bytes_max) or chunk.meta.term > message.term:
            return PassedOver.MALFORMED
        if ledger.log.restoring is not None:
            return PassedOver.RESTORING
        meta = chunk.meta
        if meta.index <= ledger.commit and ledger.log.contradicts(meta.index, meta.term):
            return PassedOver.CONTRADICTS
        if meta.index <= ledger.commit or ledger.log.matches(meta.index, meta.term):
            # The log already covers the snapshot, so keep the entries that follow it.
            ledger.commit_to(meta.index)
            self._incoming = None
            return None
        incoming = self._incoming
        if incoming is None or not incoming.belongs(chunk):
            late = self._sender == (message.term, message.frm)
            if incoming is not None and late and incoming.is_newer_than(chunk):
                return PassedOver.OLDER_SNAPSHOT
            incoming = self._incoming = Incoming(chunk)
        # A different sender may only have an older snapshot, which must be accepted.
        self._sender = message.term, message.frm
        incoming.add(chunk)
        if incoming.whole:
            self._incoming = None
            snapshot = incoming.assemble()
            if snapshot is not None:
                ledger.restore(snapshot)
        return None

    def forget_pieces(self) -> None:
        """Discard an incomplete snapshot. A member that becomes leader will not get the rest."""
        self._incoming = None


def is_chain(message: Message) -> bool:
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
