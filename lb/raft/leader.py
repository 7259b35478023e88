"""
Leader logic: log replication, commitment, ReadIndex and leadership transfer.

A `Leader` is created when a member wins an election and discarded when it steps down, so no
leader state carries over from one term to the next.
"""

from typing import Final

from lb.raft.config import Config
from lb.raft.log import Compacted
from lb.raft.membership import ConfChange, MemberChange, apply_conf_change
from lb.raft.messages import (
    NO_MEMBER,
    Entry,
    EntryKind,
    FailedCallOutcome,
    LeaderChanging,
    Message,
    MessageType,
    PeerStatus,
    ProgressState,
    ProposalDropped,
)
from lb.raft.pending_calls import PendingCalls, decode_ctx_id, encode_ctx_id
from lb.raft.progress import RESENDS_MAX, Inflights, Progress
from lb.raft.quorum import quorum_index, quorum_size
from lb.raft.read_index import ReadIndexQueue, ReadRequest
from lb.raft.state import DropReason, RaftState

# The longest that snapshot transfers may delay log compaction, in election timeouts.
PINNED_ELECTIONS_MAX: Final = 100


class Leader:
    """The state of a leader for one term."""

    __slots__ = (
        "_calls",
        "_config",
        "_heartbeat_at",
        "_pinned_at",
        "_state",
        "_transfer_deadline",
        "_uncommitted",
        "_uncommitted_bytes",
        "noop_index",
        "peers",
        "reads",
        "transferee",
    )

    def __init__(self, state: RaftState, config: Config, calls: PendingCalls) -> None:
        self._state = state
        self._config = config
        self._calls = calls
        self._heartbeat_at = state.ticks
        self._pinned_at = state.ticks  # Last tick seen with no snapshot transfer in progress.
        self._transfer_deadline = 0
        self._uncommitted_bytes = 0
        self._uncommitted: dict[int, int] = {}  # Data size in bytes by index, in index order.
        self.transferee = NO_MEMBER
        self.reads = ReadIndexQueue(config.calls_max)
        self.peers: dict[int, Progress] = {}  # All other current members, in ID order.
        log = state.log
        for entry in log.entries(state.commit + 1, log.last + 1, 1 << 62):
            self._track_uncommitted(entry)
        self._match_peers_to_membership()
        self.noop_index = log.last + 1
        self._append(EntryKind.NOOP, b"")

    @property
    def has_committed_in_term(self) -> bool:
        """Whether an entry of this term is committed, which makes our commit index current."""
        return self._state.commit >= self.noop_index

    # --- Timers -------------------------------------------------------------------------------

    def tick(self) -> bool:
        """Advance one tick. Return False if no majority responded within an election timeout."""
        state = self._state
        if self._config.check_quorum and not self._is_quorum_active():
            return False
        if self.transferee and state.ticks >= self._transfer_deadline:
            self.transferee = NO_MEMBER
        if state.ticks - self._heartbeat_at >= self._config.heartbeat_ticks:
            self._heartbeat_at = state.ticks
            self._send_heartbeats()
            for peer, progress in self.peers.items():
                self._resend_chunk_if_timed_out(peer, progress)
        return True

    def _is_peer_recently_active(self, progress: Progress) -> bool:
        return self._state.ticks - progress.last_contact < self._config.election_ticks

    def _is_quorum_active(self) -> bool:
        voters = self._state.members.active.voters
        active = sum(
            voter == self._state.id or self._is_peer_recently_active(self.peers[voter]) for voter in voters
        )
        return active >= quorum_size(voters)

    def _send_heartbeats(self) -> None:
        round_id = self.reads.open_round_id
        ctx = encode_ctx_id(round_id) if round_id else b""
        for peer, progress in self.peers.items():
            # Cap at the match index: the follower adopts this value without a log consistency
            # check.
            commit = min(progress.match, self._state.commit)
            self._state.send(MessageType.HEARTBEAT, peer, commit=commit, ctx=ctx)

    # --- Proposals ----------------------------------------------------------------------------

    def propose(self, data: bytes) -> int:
        """
        Append a command and return its index.

        Raises:
            LeaderChanging: Leadership is being transferred, or this leader is losing its vote.
            ProposalDropped: Too many bytes are uncommitted.
        """
        entry_bytes = len(data)
        if self.transferee:
            raise LeaderChanging("a cluster leadership transfer is in progress", "try again in a moment")
        if self._state.id not in self._state.members.active.voters:
            raise LeaderChanging("the cluster leader is being removed or demoted", "try again in a moment")
        free_bytes = self._config.uncommitted_bytes_max - self._uncommitted_bytes
        if self._uncommitted and entry_bytes > free_bytes:
            raise ProposalDropped(
                "too many writes are waiting to be committed to the Raft log", "try again in a moment"
            )
        return self._append(EntryKind.NORMAL, data)

    def propose_conf(self, change: ConfChange) -> int:
        """
        Append a membership change, which takes effect immediately, and return its index.

        Raises:
            BadConfChangeError: The change is invalid for the current configuration.
            ProposalDropped: The change is not safe at the moment.
        """
        state = self._state
        members = state.members
        data = change.encode()
        after = apply_conf_change(members.active, data)
        if self.transferee:
            raise ProposalDropped("a cluster leadership transfer is in progress", "try again in a moment")
        if not self.has_committed_in_term:
            raise ProposalDropped(
                "the cluster leader was just elected and cannot change the members yet",
                "try again in a moment",
            )
        if members.last_change_index > state.commit:
            raise ProposalDropped(
                "another cluster membership change is in progress", "try again when it is done"
            )
        if change.kind is MemberChange.PROMOTE and not self._is_caught_up(change.member):
            raise ProposalDropped(
                f"member {change.member} cannot vote yet: it has not caught up with the cluster's Raft log",
                "try again when that member has caught up",
            )
        voters = after.voters - {state.id}
        active = sum(
            voter in self.peers and self._is_peer_recently_active(self.peers[voter]) for voter in voters
        )
        if active + (state.id in after.voters) < quorum_size(after.voters):
            raise ProposalDropped(
                "the cluster would lose its quorum: too few of the remaining voting members are reachable",
                "restore the unreachable members first",
            )
        index = self._append(EntryKind.CONF, data)
        self._match_peers_to_membership()
        return index

    def _is_caught_up(self, learner: int) -> bool:
        return self.peers[learner].is_caught_up(self._state.ticks, self._config.election_ticks)

    def _append(self, kind: EntryKind, data: bytes) -> int:
        state = self._state
        entry = Entry(state.log.last + 1, state.term, kind, data)
        state.append((entry,))
        self._track_uncommitted(entry)
        self._mark_all_for_flush()
        return entry.index

    def _track_uncommitted(self, entry: Entry) -> None:
        self._uncommitted[entry.index] = len(entry.data)
        self._uncommitted_bytes += len(entry.data)

    def _match_peers_to_membership(self) -> None:
        """Make `peers` match the current configuration, keeping the progress of known members."""
        state = self._state
        config = self._config
        known = self.peers
        self.peers = {}
        for member in sorted(state.members.active.members - {state.id}):
            self.peers[member] = known.get(member) or Progress(
                state.log.last, Inflights(config.inflight_max, config.inflight_bytes_max), state.ticks
            )
        if self.transferee not in state.members.active.voters:
            self.transferee = NO_MEMBER

    # --- Commit -------------------------------------------------------------------------------

    def advance_commit(self) -> None:
        """
        Commit the highest entry of the current term that is durable on a majority.

        An entry from an earlier term is never committed by counting replicas, only by committing a
        later entry of this term (Raft paper, section 5.4.2 and figure 8). The leader counts only
        its own durable entries, and only if it is a voter.
        """
        state = self._state
        matches = {peer: progress.match for peer, progress in self.peers.items()}
        matches[state.id] = state.log.stable
        index = quorum_index(matches, state.members.active.voters)
        if index <= state.commit or state.log.term(index) != state.term:
            return
        for committed in range(state.commit + 1, index + 1):
            self._uncommitted_bytes -= self._uncommitted.pop(committed)
        state.commit_to(index)
        self._mark_all_for_flush()

    # --- Sending ------------------------------------------------------------------------------

    def _mark_all_for_flush(self) -> None:
        for progress in self.peers.values():
            progress.needs_flush = True

    def has_work(self) -> bool:
        """Whether `flush` may have something to send."""
        return any(progress.needs_flush for progress in self.peers.values()) or (
            self.reads.has_queued and self.has_committed_in_term
        )

    def flush(self) -> None:
        """Send what has accumulated since the last flush, batching proposals into AppendEntries."""
        if self.reads.has_queued and self.has_committed_in_term:
            self.reads.begin_round(self._state.commit)
            self.confirm_reads()
            if self.reads.open_round_id:
                self._send_heartbeats()
        for peer, progress in self.peers.items():
            if progress.needs_flush:
                progress.needs_flush = False
                while self._send_append(peer, progress):
                    pass

    def _send_append(self, peer: int, progress: Progress) -> bool:
        """Send one AppendEntries if needed and allowed. Return True if more may follow."""
        if progress.paused or progress.state is ProgressState.SNAPSHOT:
            return False
        state = self._state
        log = state.log
        prev_index = progress.next - 1
        try:
            prev_term = log.term(prev_index)
        except Compacted:
            self._begin_snapshot(peer, progress)
            return False
        entries: tuple[Entry, ...] = ()
        if not progress.inflights.is_full:
            entries = tuple(log.entries(progress.next, log.last + 1, self._config.max_append_bytes))
        commit_advanced = progress.commit_sent < min(state.commit, prev_index)
        if not entries and not progress.force_send and not commit_advanced:
            return False
        state.send(
            MessageType.APPEND,
            peer,
            log_index=prev_index,
            log_term=prev_term,
            commit=state.commit,
            entries=entries,
        )
        progress.on_entries_sent(entries)
        progress.commit_sent = state.commit
        return bool(entries)

    def _begin_snapshot(self, peer: int, progress: Progress) -> None:
        """Start sending a snapshot, unless the peer is unresponsive."""
        snapshot = self._state.log.snapshot
        assert snapshot.meta.index >= self._state.log.first - 1, (
            "internal error: the Raft log has a gap after its snapshot"
        )
        if self._is_peer_recently_active(progress):
            progress.become_snapshot(snapshot, self._state.ticks)
            self._send_chunk(peer, progress)

    def _send_chunk(self, peer: int, progress: Progress) -> None:
        assert progress.transfer is not None
        chunk = progress.transfer.current_chunk(self._config.snapshot_chunk_bytes)
        progress.transfer.sent_at = self._state.ticks
        self._state.send(MessageType.SNAPSHOT, peer, chunk=chunk)

    def _resend_chunk_if_timed_out(self, peer: int, progress: Progress) -> None:
        """Resend an unacknowledged chunk. After `RESENDS_MAX` resends, go back to probing."""
        transfer = progress.transfer
        if transfer is None:
            return
        # Back off exponentially, because the link may only be slow.
        timeout = self._config.election_ticks << transfer.resends
        if self._state.ticks - transfer.sent_at < timeout or not self._is_peer_recently_active(progress):
            return
        if transfer.resends >= RESENDS_MAX:
            progress.become_probe()
            return
        transfer.resends += 1
        self._send_chunk(peer, progress)

    def compaction_limit(self, index: int) -> int:
        """
        Return how far the log may be compacted, at most to `index`, given snapshot transfers.

        A follower needs the entries after the snapshot that it is receiving, or it would need one
        snapshot after another. So that a stalled transfer cannot hold the log forever,
        `PINNED_ELECTIONS_MAX` limits the time and `pinned_bytes_max` the size.
        """
        state = self._state
        pinned = [
            progress.transfer.snapshot.meta.index
            for progress in self.peers.values()
            if progress.transfer is not None and self._is_peer_recently_active(progress)
        ]
        if not pinned:
            self._pinned_at = state.ticks
        timeout = PINNED_ELECTIONS_MAX * self._config.election_ticks
        if state.ticks - self._pinned_at >= timeout:
            return index
        limit = min([index, *pinned])
        if limit < state.log.first - 1:
            return index  # The entries have already been compacted.
        retained = state.log.entries(limit + 1, index + 1, self._config.pinned_bytes_max)
        return limit if len(retained) == index - limit else index

    # --- Responses ----------------------------------------------------------------------------

    def step(self, message: Message) -> DropReason | None:
        """Handle a message as leader. Return the reason if it was ignored."""
        progress = self.peers.get(message.frm)
        if progress is None:
            return DropReason.NOT_A_MEMBER
        progress.last_contact = self._state.ticks
        match message.type:
            case MessageType.APPEND_REPLY:
                reason = self._on_append_reply(message, progress)
            case MessageType.HEARTBEAT_REPLY:
                reason = self._on_heartbeat_reply(message, progress)
            case MessageType.SNAPSHOT_REPLY:
                reason = self._on_snapshot_reply(message, progress)
            case MessageType.PROPOSE:
                reason = self._on_propose(message)
            case MessageType.READ_INDEX:
                reason = self._on_read_index(message)
            case MessageType.TRANSFER:
                reason = self.transfer_leadership(message.hint_index)
            case MessageType.APPEND | MessageType.HEARTBEAT | MessageType.SNAPSHOT:
                reason = DropReason.SECOND_LEADER
            case _:
                reason = DropReason.WRONG_ROLE
        return reason

    def _on_append_reply(self, message: Message, progress: Progress) -> DropReason | None:
        log = self._state.log
        if message.log_index > log.last:
            return DropReason.BEYOND_LOG
        if message.reject:
            hint, _ = log.find_conflict_by_term(message.hint_index, message.hint_term)
            if not progress.on_append_rejected(message.log_index, hint):
                return DropReason.STALE_RESPONSE
            progress.force_send = progress.needs_flush = True
            return None
        if not progress.on_append_accepted(message.log_index):
            return DropReason.STALE_RESPONSE
        if progress.state is ProgressState.PROBE:
            progress.become_replicate()
        elif progress.state is ProgressState.SNAPSHOT and progress.match >= log.first - 1:
            # The follower can continue from the log, whether or not the snapshot arrived.
            progress.become_replicate()
        elif progress.transfer and progress.match >= progress.transfer.snapshot.meta.index:
            # The snapshot arrived, but the entries after it have been compacted.
            progress.become_probe()
        progress.needs_flush = True
        self._update_catch_up_round(progress)
        self.advance_commit()
        self._send_timeout_now_if_ready(message.frm)
        return None

    def _update_catch_up_round(self, progress: Progress) -> None:
        state = self._state
        progress.update_catch_up_round(state.log.last, state.ticks)

    def _on_heartbeat_reply(self, message: Message, progress: Progress) -> DropReason | None:
        progress.paused = False
        # An idle cluster has no AppendEntries responses to show that a peer has caught up.
        self._update_catch_up_round(progress)
        if progress.match < self._state.log.last or progress.state is ProgressState.PROBE:
            # An AppendEntries may have been lost, and there may be no later one to reveal the gap.
            progress.force_send = progress.needs_flush = True
        if message.ctx and self.reads.acknowledge(message.frm, decode_ctx_id(message.ctx)):
            self.confirm_reads()
        return None

    def _on_snapshot_reply(self, message: Message, progress: Progress) -> DropReason | None:
        transfer = progress.transfer
        if transfer is None:
            return DropReason.STALE_RESPONSE
        meta = transfer.snapshot.meta
        if (message.log_index, message.log_term) != (meta.index, meta.term):
            return DropReason.STALE_RESPONSE
        offset = message.hint_index
        if offset > len(transfer.snapshot.data):
            return DropReason.BEYOND_LOG
        waited = self._state.ticks - transfer.sent_at >= self._config.election_ticks
        if offset == transfer.offset or (offset < transfer.offset and not waited):
            return DropReason.STALE_RESPONSE  # The requested chunk is already in flight.
        transfer.offset = offset
        transfer.resends = 0
        if offset < len(transfer.snapshot.data):
            self._send_chunk(message.frm, progress)
        return None

    def on_unreachable(self, peer: int) -> DropReason | None:
        """Go back to probing `peer`, because messages sent to it may have been lost."""
        progress = self.peers.get(peer)
        if progress is None:
            return DropReason.NOT_A_MEMBER
        if progress.state is not ProgressState.PROBE:
            progress.become_probe()
            progress.paused = True  # Until the peer responds again.
        return None

    # --- Forwarded calls and reads ------------------------------------------------------------

    def _on_propose(self, message: Message) -> DropReason | None:
        if len(message.entries) != 1 or message.entries[0].kind is not EntryKind.NORMAL:
            return DropReason.MALFORMED
        data = message.entries[0].data
        if len(data) > self._config.max_entry_bytes:
            return DropReason.MALFORMED
        reply = MessageType.PROPOSE_REPLY
        try:
            index = self.propose(data)
        except ProposalDropped:
            self._state.send(reply, message.frm, ctx=message.ctx, reject=True)
            return None
        self._state.send(reply, message.frm, ctx=message.ctx, log_index=index, log_term=self._state.term)
        return None

    def _on_read_index(self, message: Message) -> DropReason | None:
        if not self.reads.enqueue(ReadRequest(message.frm, message.ctx)):
            self._state.send(MessageType.READ_INDEX_REPLY, message.frm, ctx=message.ctx, reject=True)
        return None

    def confirm_reads(self) -> None:
        """Release the reads for which a majority has confirmed our leadership."""
        state = self._state
        for read, index in self.reads.pop_confirmed(state.id, state.members.active.voters):
            if read.frm == state.id:
                self._calls.confirm_read(read.ctx, index)
            else:
                state.send(MessageType.READ_INDEX_REPLY, read.frm, ctx=read.ctx, log_index=index)

    # --- Leadership transfer ------------------------------------------------------------------

    def transfer_leadership(self, to: int) -> DropReason | None:
        """Start a leadership transfer. Proposals are rejected meanwhile, so `to` can catch up."""
        state = self._state
        if to == state.id or to not in state.members.active.voters:
            return DropReason.NO_SUCH_TARGET
        if to != self.transferee:
            self.transferee = to
            self._transfer_deadline = state.ticks + self._config.election_ticks
            self.peers[to].force_send = self.peers[to].needs_flush = True
            self._send_timeout_now_if_ready(to)
        return None

    def _send_timeout_now_if_ready(self, peer: int) -> None:
        """Send TimeoutNow if `peer` is the transfer target and its log has caught up."""
        if peer == self.transferee and self.peers[peer].match == self._state.log.last:
            self._state.send(MessageType.TIMEOUT_NOW, peer)

    def fail_pending_reads(self, reason: str) -> None:
        """Fail this member's own unconfirmed reads when it steps down."""
        for read in self.reads.pop_all():
            if read.frm == self._state.id:
                self._calls.fail(read.ctx, FailedCallOutcome.NOT_APPLIED, reason)

    def announce_step_down(self) -> None:
        """
        Announce that we step down for lack of a majority.

        Followers that can still hear us then need not wait for the election timeout, and one of
        them may be able to reach a majority.
        """
        for peer in self.peers:
            self._state.send(MessageType.HEARTBEAT, peer, reject=True)

    def trigger_successor_election(self) -> None:
        """After losing our vote, tell the voter with the highest match index to start an election."""
        voters = sorted(self._state.members.active.voters)
        best = max(voters, key=lambda voter: self.peers[voter].match)
        self._state.send(MessageType.TIMEOUT_NOW, best)

    # --- Status and invariants ----------------------------------------------------------------

    def status(self) -> dict[int, PeerStatus]:
        return {
            peer: progress.status(self._state.ticks, self._config.election_ticks)
            # Copied, because other threads call this too.
            for peer, progress in tuple(self.peers.items())
        }

    def check_invariants(self) -> None:
        """Assert the leader's invariants."""
        state = self._state
        assert state.log.last >= self.noop_index, "internal error: the Raft leader's log shrank"
        assert state.log.last_term == state.term
        assert state.log.pending_snapshot is None
        members = state.members.active.members - {state.id}
        assert len(self.peers) == len(members), "internal error: the Raft leader's member list is stale"
        assert self._uncommitted_bytes >= 0
        assert self.transferee == NO_MEMBER or self.transferee in self.peers
        for progress in self.peers.values():
            progress.check_invariants(state.log.last)
