"""
Leader logic: log replication, commitment, ReadIndex and leadership transfer.

A `Leadership` is created when a member wins an election and discarded when it steps down, so no
leader state carries over from one term to the next.
"""

from __future__ import annotations

from typing import Final

from lb.raft.config import Config
from lb.raft.log import Compacted
from lb.raft.membership import ConfChange, MemberChange, conf_after
from lb.raft.messages import (
    NOBODY,
    CallOutcome,
    Deferred,
    Dropped,
    Entry,
    EntryKind,
    Message,
    MessageType,
    PeerStatus,
    ProgressState,
)
from lb.raft.pending import Calls, decode_number, encode_number
from lb.raft.progress import RESENT_MAX, Inflights, Progress
from lb.raft.quorum import reached, size
from lb.raft.read_index import Read, Reads
from lb.raft.state import Ledger, PassedOver

# The longest that snapshot transfers may delay log compaction, in election timeouts.
PINNED_ELECTIONS_MAX: Final = 100


class Leadership:
    """The state of a leader for one term."""

    __slots__ = (
        "_calls",
        "_config",
        "_heartbeat_at",
        "_ledger",
        "_pinned_at",
        "_transfer_until",
        "_uncommitted",
        "_uncommitted_bytes",
        "noop_index",
        "peers",
        "reads",
        "transferee",
    )

    def __init__(self, ledger: Ledger, config: Config, calls: Calls) -> None:
        self._ledger = ledger
        self._config = config
        self._calls = calls
        self._heartbeat_at = ledger.ticks
        self._pinned_at = ledger.ticks  # Last tick seen with no snapshot transfer in progress.
        self._transfer_until = 0
        self._uncommitted_bytes = 0
        self._uncommitted: dict[int, int] = {}  # Data size in bytes by index, in index order.
        self.transferee = NOBODY
        self.reads = Reads(config.calls_max)
        self.peers: dict[int, Progress] = {}  # All other current members, in ID order.
        log = ledger.log
        for entry in log.entries(ledger.commit + 1, log.last + 1, 1 << 62):
            self._count_uncommitted(entry)
        self._meet_members()
        self.noop_index = log.last + 1
        self._append(EntryKind.NOOP, b"")

    @property
    def owns_commit(self) -> bool:
        """Whether an entry of this term is committed, which makes our commit index current."""
        return self._ledger.commit >= self.noop_index

    # --- Timers -------------------------------------------------------------------------------

    def tick(self) -> bool:
        """Advance one tick. Return False if no majority responded within an election timeout."""
        ledger = self._ledger
        if self._config.check_quorum and not self._hears_a_quorum():
            return False
        if self.transferee and ledger.ticks >= self._transfer_until:
            self.transferee = NOBODY
        if ledger.ticks - self._heartbeat_at >= self._config.heartbeat_ticks:
            self._heartbeat_at = ledger.ticks
            self._send_heartbeats()
            for peer, progress in self.peers.items():
                self._resend_chunk(peer, progress)
        return True

    def _hears(self, progress: Progress) -> bool:
        return self._ledger.ticks - progress.heard_at < self._config.election_ticks

    def _hears_a_quorum(self) -> bool:
        voters = self._ledger.members.in_force.voters
        heard = sum(voter == self._ledger.id or self._hears(self.peers[voter]) for voter in voters)
        return heard >= size(voters)

    def _send_heartbeats(self) -> None:
        number = self.reads.open_round
        ctx = encode_number(number) if number else b""
        for peer, progress in self.peers.items():
            # Cap at the match index: the follower adopts this value without a log consistency
            # check.
            commit = min(progress.match, self._ledger.commit)
            self._ledger.send(MessageType.HEARTBEAT, peer, commit=commit, ctx=ctx)

    # --- Proposals ----------------------------------------------------------------------------

    def propose(self, data: bytes) -> int:
        """
        Append a command and return its index.

        Raises:
            Deferred: Leadership is being transferred, or this leader is being removed.
            Dropped: Too many bytes are uncommitted.
        """
        entry_bytes = len(data)
        if self.transferee:
            raise Deferred("a cluster leadership transfer is in progress", "try again in a moment")
        if self._ledger.id not in self._ledger.members.in_force.members:
            raise Deferred(
                "the current leader is being removed from the cluster", "try again in a moment"
            )
        room = self._config.uncommitted_bytes_max - self._uncommitted_bytes
        if self._uncommitted and entry_bytes > room:
            raise Dropped(
                "too many writes are waiting to be committed to the Raft log",
                "try again in a moment",
            )
        return self._append(EntryKind.NORMAL, data)

    def propose_conf(self, change: ConfChange) -> int:
        """
        Append a membership change, which takes effect immediately, and return its index.

        Raises:
            BadChangeError: The change is invalid for the current configuration.
            Dropped: The change is not safe at the moment.
        """
        ledger = self._ledger
        members = ledger.members
        data = change.encode()
        after = conf_after(members.in_force, data)
        if self.transferee:
            raise Dropped("a cluster leadership transfer is in progress", "try again in a moment")
        if not self.owns_commit:
            raise Dropped(
                "the cluster leader was just elected and cannot change the members yet",
                "try again in a moment",
            )
        if members.changed_at > ledger.commit:
            raise Dropped(
                "another cluster membership change is in progress", "try again when it is done"
            )
        if change.what is MemberChange.PROMOTE and not self._keeps_up(change.member):
            raise Dropped(
                f"member {change.member} cannot vote yet: it has not caught up with the cluster's "
                "Raft log",
                "try again when that member has caught up",
            )
        voters = after.voters - {ledger.id}
        heard = sum(voter in self.peers and self._hears(self.peers[voter]) for voter in voters)
        if heard + (ledger.id in after.voters) < size(after.voters):
            raise Dropped(
                "the cluster would lose its quorum: too few of the remaining voting members are "
                "reachable",
                "restore the unreachable members first",
            )
        index = self._append(EntryKind.CONF, data)
        self._meet_members()
        return index

    def _keeps_up(self, learner: int) -> bool:
        progress = self.peers[learner]
        return (
            progress.keeps_up(self._config.election_ticks)
            and self._hears(progress)
            and progress.state is ProgressState.REPLICATE
        )

    def _append(self, kind: EntryKind, data: bytes) -> int:
        ledger = self._ledger
        entry = Entry(ledger.log.last + 1, ledger.term, kind, data)
        ledger.append((entry,))
        self._count_uncommitted(entry)
        self._all_due()
        return entry.index

    def _count_uncommitted(self, entry: Entry) -> None:
        self._uncommitted[entry.index] = len(entry.data)
        self._uncommitted_bytes += len(entry.data)

    def _meet_members(self) -> None:
        """Make `peers` match the current configuration, keeping the progress of known members."""
        ledger = self._ledger
        config = self._config
        known = self.peers
        self.peers = {}
        for member in sorted(ledger.members.in_force.members - {ledger.id}):
            self.peers[member] = known.get(member) or Progress(
                ledger.log.last,
                Inflights(config.inflight_max, config.inflight_bytes_max),
                ledger.ticks,
            )
        if self.transferee not in ledger.members.in_force.voters:
            self.transferee = NOBODY

    # --- Commit -------------------------------------------------------------------------------

    def advance_commit(self) -> None:
        """
        Commit the highest entry of the current term that is durable on a majority.

        An entry from an earlier term is never committed by counting replicas, only by committing a
        later entry of this term (Raft paper, section 5.4.2 and figure 8). The leader counts only
        its own durable entries, and only if it is a voter.
        """
        ledger = self._ledger
        matches = {peer: progress.match for peer, progress in self.peers.items()}
        matches[ledger.id] = ledger.log.stable
        index = reached(matches, ledger.members.in_force.voters)
        if index <= ledger.commit or ledger.log.term(index) != ledger.term:
            return
        for passed in range(ledger.commit + 1, index + 1):
            self._uncommitted_bytes -= self._uncommitted.pop(passed)
        ledger.commit_to(index)
        self._all_due()

    # --- Sending ------------------------------------------------------------------------------

    def _all_due(self) -> None:
        for progress in self.peers.values():
            progress.due = True

    def has_work(self) -> bool:
        """Whether `flush` may have something to send."""
        return any(progress.due for progress in self.peers.values()) or (
            self.reads.waiting and self.owns_commit
        )

    def flush(self) -> None:
        """Send what has accumulated since the last flush, batching proposals into AppendEntries."""
        if self.reads.waiting and self.owns_commit:
            self.reads.begin_round(self._ledger.commit)
            self.confirm_reads()
            if self.reads.open_round:
                self._send_heartbeats()
        for peer, progress in self.peers.items():
            if progress.due:
                progress.due = False
                while self._send_append(peer, progress):
                    pass

    def _send_append(self, peer: int, progress: Progress) -> bool:
        """Send one AppendEntries if needed and allowed. Return True if more may follow."""
        if progress.paused or progress.state is ProgressState.SNAPSHOT:
            return False
        ledger = self._ledger
        log = ledger.log
        before = progress.next - 1
        try:
            before_term = log.term(before)
        except Compacted:
            self._begin_snapshot(peer, progress)
            return False
        entries: tuple[Entry, ...] = ()
        if not progress.inflights.full:
            entries = tuple(log.entries(progress.next, log.last + 1, self._config.max_append_bytes))
        tells_commit = progress.commit_sent < min(ledger.commit, before)
        if not entries and not progress.asked and not tells_commit:
            return False
        ledger.send(
            MessageType.APPEND,
            peer,
            log_index=before,
            log_term=before_term,
            commit=ledger.commit,
            entries=entries,
        )
        progress.sent(entries)
        progress.commit_sent = ledger.commit
        return bool(entries)

    def _begin_snapshot(self, peer: int, progress: Progress) -> None:
        """Start sending a snapshot, unless the peer is unresponsive."""
        snapshot = self._ledger.log.snapshot
        assert snapshot.meta.index >= self._ledger.log.first - 1, (
            "internal error: the Raft log has a gap after its snapshot"
        )
        if self._hears(progress):
            progress.become_snapshot(snapshot, self._ledger.ticks)
            self._send_chunk(peer, progress)

    def _send_chunk(self, peer: int, progress: Progress) -> None:
        assert progress.sending is not None
        chunk = progress.sending.chunk(self._config.snapshot_chunk_bytes)
        progress.sending.asked_at = self._ledger.ticks
        self._ledger.send(MessageType.SNAPSHOT, peer, chunk=chunk)

    def _resend_chunk(self, peer: int, progress: Progress) -> None:
        """Resend an unacknowledged chunk. After `RESENT_MAX` resends, go back to probing."""
        sending = progress.sending
        if sending is None:
            return
        # Back off exponentially, because the link may only be slow.
        patience = self._config.election_ticks << sending.resent
        if self._ledger.ticks - sending.asked_at < patience or not self._hears(progress):
            return
        if sending.resent >= RESENT_MAX:
            progress.become_probe()
            return
        sending.resent += 1
        self._send_chunk(peer, progress)

    def keep_pinned(self, index: int) -> int:
        """
        Return how far the log may be compacted, at most to `index`, given snapshot transfers.

        A follower needs the entries after the snapshot that it is receiving, or it would need one
        snapshot after another. So that a stalled transfer cannot hold the log forever,
        `PINNED_ELECTIONS_MAX` limits the time and `pinned_bytes_max` the size.
        """
        ledger = self._ledger
        pinned = [
            progress.sending.snapshot.meta.index
            for progress in self.peers.values()
            if progress.sending is not None and self._hears(progress)
        ]
        if not pinned:
            self._pinned_at = ledger.ticks
        patience = PINNED_ELECTIONS_MAX * self._config.election_ticks
        if ledger.ticks - self._pinned_at >= patience:
            return index
        kept = min([index, *pinned])
        if kept < ledger.log.first - 1:
            return index  # The entries have already been compacted.
        since = ledger.log.entries(kept + 1, index + 1, self._config.pinned_bytes_max)
        return kept if len(since) == index - kept else index

    # --- Responses ----------------------------------------------------------------------------

    def step(self, message: Message) -> PassedOver | None:
        """Handle a message as leader. Return the reason if it was ignored."""
        progress = self.peers.get(message.frm)
        if progress is None:
            return PassedOver.NOT_A_MEMBER
        progress.heard_at = self._ledger.ticks
        match message.type:
            case MessageType.APPEND_REPLY:
                why = self._on_append_reply(message, progress)
            case MessageType.HEARTBEAT_REPLY:
                why = self._on_heartbeat_reply(message, progress)
            case MessageType.SNAPSHOT_REPLY:
                why = self._on_snapshot_reply(message, progress)
            case MessageType.PROPOSE:
                why = self._on_propose(message)
            case MessageType.READ_INDEX:
                why = self._on_read(message)
            case MessageType.TRANSFER:
                why = self.transfer(message.hint_index)
            case MessageType.APPEND | MessageType.HEARTBEAT | MessageType.SNAPSHOT:
                why = PassedOver.SECOND_LEADER
            case _:
                why = PassedOver.WRONG_ROLE
        return why

    def _on_append_reply(self, message: Message, progress: Progress) -> PassedOver | None:
        log = self._ledger.log
        if message.log_index > log.last:
            return PassedOver.BEYOND_LOG
        if message.reject:
            hint, _ = log.last_at_most(message.hint_index, message.hint_term)
            if not progress.refuse(message.log_index, hint):
                return PassedOver.STALE_ANSWER
            progress.asked = progress.due = True
            return None
        if not progress.acknowledge(message.log_index):
            return PassedOver.STALE_ANSWER
        if progress.state is ProgressState.PROBE:
            progress.become_replicate()
        elif progress.state is ProgressState.SNAPSHOT and progress.match >= log.first - 1:
            # The follower can continue from the log, whether or not the snapshot arrived.
            progress.become_replicate()
        elif progress.sending and progress.match >= progress.sending.snapshot.meta.index:
            # The snapshot arrived, but the entries after it have been compacted.
            progress.become_probe()
        progress.due = True
        self._count_round(progress)
        self.advance_commit()
        self._finish_transfer(message.frm)
        return None

    def _count_round(self, progress: Progress) -> None:
        ledger = self._ledger
        progress.count_round(ledger.log.last, ledger.ticks)

    def _on_heartbeat_reply(self, message: Message, progress: Progress) -> PassedOver | None:
        progress.paused = False
        # An idle cluster has no AppendEntries responses to show that a peer has caught up.
        self._count_round(progress)
        if progress.match < self._ledger.log.last or progress.state is ProgressState.PROBE:
            # An AppendEntries may have been lost, and there may be no later one to reveal the gap.
            progress.asked = progress.due = True
        if message.ctx and self.reads.acknowledge(message.frm, decode_number(message.ctx)):
            self.confirm_reads()
        return None

    def _on_snapshot_reply(self, message: Message, progress: Progress) -> PassedOver | None:
        sending = progress.sending
        if sending is None:
            return PassedOver.STALE_ANSWER
        meta = sending.snapshot.meta
        if (message.log_index, message.log_term) != (meta.index, meta.term):
            return PassedOver.STALE_ANSWER
        offset = message.hint_index
        if offset > len(sending.snapshot.data):
            return PassedOver.BEYOND_LOG
        waited = self._ledger.ticks - sending.asked_at >= self._config.election_ticks
        if offset == sending.offset or (offset < sending.offset and not waited):
            return PassedOver.STALE_ANSWER  # The requested chunk is already in flight.
        sending.offset = offset
        sending.resent = 0
        if offset < len(sending.snapshot.data):
            self._send_chunk(message.frm, progress)
        return None

    def unreachable(self, peer: int) -> PassedOver | None:
        """Go back to probing `peer`, because messages sent to it may have been lost."""
        progress = self.peers.get(peer)
        if progress is None:
            return PassedOver.NOT_A_MEMBER
        if progress.state is not ProgressState.PROBE:
            progress.become_probe()
            progress.paused = True  # Until the peer responds again.
        return None

    # --- Forwarded calls and reads ------------------------------------------------------------

    def _on_propose(self, message: Message) -> PassedOver | None:
        if len(message.entries) != 1 or message.entries[0].kind is not EntryKind.NORMAL:
            return PassedOver.MALFORMED
        data = message.entries[0].data
        if len(data) > self._config.max_entry_bytes:
            return PassedOver.MALFORMED
        reply = MessageType.PROPOSE_REPLY
        try:
            index = self.propose(data)
        except Dropped:
            self._ledger.send(reply, message.frm, ctx=message.ctx, reject=True)
            return None
        self._ledger.send(
            reply, message.frm, ctx=message.ctx, log_index=index, log_term=self._ledger.term
        )
        return None

    def _on_read(self, message: Message) -> PassedOver | None:
        if not self.reads.ask(Read(message.frm, message.ctx)):
            self._ledger.send(
                MessageType.READ_INDEX_REPLY, message.frm, ctx=message.ctx, reject=True
            )
        return None

    def confirm_reads(self) -> None:
        """Release the reads for which a majority has confirmed our leadership."""
        ledger = self._ledger
        for read, index in self.reads.confirmed(ledger.id, ledger.members.in_force.voters):
            if read.frm == ledger.id:
                self._calls.confirm(read.ctx, index)
            else:
                ledger.send(MessageType.READ_INDEX_REPLY, read.frm, ctx=read.ctx, log_index=index)

    # --- Leadership transfer ------------------------------------------------------------------

    def transfer(self, to: int) -> PassedOver | None:
        """Start a leadership transfer. Proposals are rejected meanwhile, so `to` can catch up."""
        ledger = self._ledger
        if to == ledger.id or to not in ledger.members.in_force.voters:
            return PassedOver.NO_SUCH_TARGET
        if to != self.transferee:
            self.transferee = to
            self._transfer_until = ledger.ticks + self._config.election_ticks
            self.peers[to].asked = self.peers[to].due = True
            self._finish_transfer(to)
        return None

    def _finish_transfer(self, peer: int) -> None:
        """Send TimeoutNow if `peer` is the transfer target and its log has caught up."""
        if peer == self.transferee and self.peers[peer].match == self._ledger.log.last:
            self._ledger.send(MessageType.TIMEOUT_NOW, peer)

    def end(self, why: str) -> None:
        """Fail this member's own unconfirmed reads when it steps down."""
        for read in self.reads.give_up():
            if read.frm == self._ledger.id:
                self._calls.fail(read.ctx, CallOutcome.NOT_DONE, why)

    def resign(self) -> None:
        """
        Announce that we step down for lack of a majority.

        Followers that can still hear us then need not wait for the election timeout, and one of
        them may be able to reach a majority.
        """
        for peer in self.peers:
            self._ledger.send(MessageType.HEARTBEAT, peer, reject=True)

    def name_successor(self) -> None:
        """After our removal, tell the voter with the highest match index to start an election."""
        voters = sorted(self._ledger.members.in_force.voters)
        best = max(voters, key=lambda voter: self.peers[voter].match)
        self._ledger.send(MessageType.TIMEOUT_NOW, best)

    # --- Status and invariants ----------------------------------------------------------------

    def status(self) -> dict[int, PeerStatus]:
        return {
            peer: progress.status(self._ledger.ticks, self._config.election_ticks)
            # Copied, because other threads call this too.
            for peer, progress in tuple(self.peers.items())
        }

    def check(self) -> None:
        """Assert the leader's invariants."""
        ledger = self._ledger
        assert ledger.log.last >= self.noop_index, "internal error: the Raft leader's log shrank"
        assert ledger.log.last_term == ledger.term
        assert ledger.log.restoring is None
        members = ledger.members.in_force.members - {ledger.id}
        assert len(self.peers) == len(members), (
            "internal error: the Raft leader's member list is stale"
        )
        assert self._uncommitted_bytes >= 0
        assert self.transferee == NOBODY or self.transferee in self.peers
        for progress in self.peers.values():
            progress.check(ledger.log.last)
