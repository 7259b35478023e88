"""
The consensus state machine of one member, which a driver advances with `step` and `tick`.

The driver feeds in events and then performs the work that `ready` returns, in the order documented
on `Ready`. `step` applies the rules common to all roles, and only the `become_...` methods change
the role. Persistent state is in `state`, leader logic in `leader` and follower logic in
`follower`.

Every message is either handled or ignored with a counted reason. Calls end with `check_invariants`:
a member that violates an invariant stops and does not try to repair itself.

Lease-based reads are not implemented, because they depend on clocks. Joint consensus is not implemented
either: a cluster of three or five voters can change one member at a time, which needs only one quorum.
"""

from typing import TYPE_CHECKING, Final

from lb.raft import election
from lb.raft.config import Config
from lb.raft.election_timer import ElectionTimer
from lb.raft.follower import Follower
from lb.raft.leader import Leader
from lb.raft.log import LogView
from lb.raft.membership import BadConfChangeError, ConfChange
from lb.raft.messages import (
    NO_MEMBER,
    TRANSFER,
    ConfState,
    Entry,
    EntryKind,
    FailedCallOutcome,
    HardState,
    Message,
    MessageType,
    NotLeader,
    ProposalDropped,
    Ready,
    Role,
    SoftState,
    Status,
)
from lb.raft.pending_calls import PendingCalls
from lb.raft.quorum import VoteResult
from lb.raft.read_index import ReadRequest
from lb.raft.state import DropReason, RaftState

if TYPE_CHECKING:
    import random

__all__ = ["Config", "DropReason", "Node", "Role"]

# A leader that lasts this many election timeouts without our support has a majority.
DIVERGENT_ELECTIONS: Final = 3
CALL_ELECTIONS_MAX: Final = 2  # Timeout of a forwarded call, in election timeouts.

LEADER_MESSAGES: Final = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})

VOTE_REPLIES: Final = frozenset({MessageType.VOTE_REPLY, MessageType.PRE_VOTE_REPLY})
CALL_REPLIES: Final = frozenset({MessageType.PROPOSE_REPLY, MessageType.READ_INDEX_REPLY})
REPLY_TYPES: Final = {
    MessageType.PROPOSE: MessageType.PROPOSE_REPLY,
    MessageType.READ_INDEX: MessageType.READ_INDEX_REPLY,
}
VOTE_REQUESTS: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})
CANDIDATES: Final = frozenset({Role.CANDIDATE, Role.PRE_CANDIDATE})


class Node:
    """One cluster member. No method blocks, and the state changes only through method calls."""

    def __init__(
        self, config: Config, log: LogView, hard: HardState, conf: ConfState, applied: int, rng: random.Random
    ) -> None:
        """
        Start as a follower from the state recovered from disk.

        Args:
            config: The member's ID, timeouts and limits.
            log: The durable log.
            hard: The persisted term, vote and commit index.
            conf: The configuration in the snapshot, or else the bootstrap configuration.
            applied: The state machine's last applied index, which is the snapshot's index.
            rng: A random source for this member alone, seeded differently on each start.
        """
        self.config = config
        self.role = Role.FOLLOWER
        self.leader = NO_MEMBER
        self.applied_index = applied
        self.state = RaftState(config.id, log, hard, conf, config.persists_max)
        self._calls = PendingCalls(config.calls_max, rng)
        self._follower = Follower(self.state, config.snapshot_bytes_max)
        self._leadership: Leader | None = None  # Set while leader.
        self._campaign: election.Campaign | None = None  # Set while (pre-)candidate.
        self._timer = ElectionTimer(config.election_ticks, rng)
        self._applying_index = applied
        self._soft: SoftState | None = None  # The last value reported by `ready`.
        self._timer.restart(self.state.ticks)
        self.check_invariants()

    # --- Status -------------------------------------------------------------------------------

    @property
    def id(self) -> int:
        return self.state.id

    @property
    def term(self) -> int:
        return self.state.term

    @property
    def vote(self) -> int:
        """The member that we voted for in the current term, or `NO_MEMBER`."""
        return self.state.vote

    @property
    def commit(self) -> int:
        """The highest log index known to be committed."""
        return self.state.commit

    @property
    def conf(self) -> ConfState:
        return self.state.members.active

    def conf_at(self, index: int) -> ConfState:
        """Return the configuration as of `index`, as a snapshot taken there must record it."""
        return self.state.members.conf_at(index)

    @property
    def can_start_election(self) -> bool:
        """Whether this member may start an election."""
        state = self.state
        return state.log.pending_snapshot is None and state.members.can_campaign(self.id, self.commit)

    @property
    def has_lost_entries(self) -> bool:
        """Whether this member has lost entries that it acknowledged, and so cannot be trusted."""
        return self.state.drop_counts[DropReason.ENTRIES_LOST] > 0

    @property
    def has_diverged(self) -> bool:
        """Whether a leader with a majority contradicts entries that are committed here."""
        return self._follower.divergent_ticks >= DIVERGENT_ELECTIONS * self.config.election_ticks

    def status(self) -> Status:
        state = self.state
        leadership = self._leadership
        return Status(
            id=self.id,
            role=self.role,
            term=state.term,
            leader=self.leader,
            commit=state.commit,
            applied=self.applied_index,
            last=state.log.last,
            stable=state.log.stable,
            conf=self.conf,
            transferee=leadership.transferee if leadership else NO_MEMBER,
            peers=leadership.status() if leadership else {},
            dropped_messages={reason.value: count for reason, count in dict(state.drop_counts).items()},
        )

    # --- Events -------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the logical clock. After a stall, call this once, not once per missed tick."""
        self.state.ticks += 1
        self._calls.fail_expired(self.state.ticks)
        if self._leadership is not None:
            if not self._leadership.tick():
                self._leadership.announce_step_down()
                self.become_follower(self.term, NO_MEMBER)
        elif self.state.ticks >= self._timer.deadline and self.can_start_election:
            self._begin_campaign()
        self.check_invariants()

    def step(self, message: Message) -> None:
        """Handle a message from another member. Late and duplicate messages are safe."""
        reason = self._step(message)
        if reason is not None:
            self.state.count_dropped_message(reason)
        self._handle_commit_advance()

    def report_persisted(self, seq: int) -> None:
        """Report that every `PersistRequest` up to and including `seq` is durable."""
        self.state.on_persisted(seq)
        if self._campaign is not None:
            self._campaign.count_own_vote()
            self._count_votes()
        elif self._leadership is not None:
            self._leadership.advance_commit()
        self._handle_commit_advance()

    def report_applied(self, index: int) -> None:
        """Report that the state machine has applied all entries up to `index`."""
        assert index <= self._applying_index, "internal error: a Raft entry was applied too early"
        self.applied_index = max(self.applied_index, index)
        self.check_invariants()

    def report_unreachable(self, peer: int) -> None:
        """Report that a message to `peer` could not be sent."""
        if self._leadership is not None:
            self._count_drop(self._leadership.on_unreachable(peer))
        self.check_invariants()

    def report_peer_exited(self, peer: int) -> None:
        """Report that `peer`'s process has exited. If it was the leader, hold an election early."""
        if self._leadership is None and self.leader == peer:
            self._forget_leader()
        self.check_invariants()

    # --- Requests -----------------------------------------------------------------------------

    def propose(self, data: bytes, ctx: bytes) -> None:
        """
        Propose a command. `Ready.positions` and `Ready.dropped` report the result under `ctx`.

        Raises:
            NotLeader: This member is not the leader, and no leader is known or forwarding is off.
            ProposalDropped: The proposal was rejected, for example because a limit was reached.
        """
        if len(data) > self.config.max_entry_bytes:
            raise ProposalDropped(
                "the change is too large: a Raft log entry must not exceed"
                f" {self.config.max_entry_bytes} bytes",
                "split the change into smaller writes",
            )
        self._calls.check_capacity()
        if self._leadership is not None:
            index = self._leadership.propose(data)
            self._calls.record_position(ctx, index, self.term)
        else:
            call_id = self._track_forwarded(ctx, is_read=False)
            entry = Entry(0, 0, EntryKind.NORMAL, data)
            self.state.send(MessageType.PROPOSE, self.leader, ctx=call_id, entries=(entry,))
        self._handle_commit_advance()

    def propose_conf(self, change: ConfChange, ctx: bytes) -> None:
        """
        Propose a membership change. Unlike `propose`, this is never forwarded to the leader.

        Raises:
            NotLeader: This member is not the leader.
            ProposalDropped: The change is invalid or cannot be made now.
        """
        if self._leadership is None:
            raise NotLeader(self.leader)
        self._calls.check_capacity()
        try:
            index = self._leadership.propose_conf(change)
        except BadConfChangeError as error:
            raise ProposalDropped(str(error), "check the member list with `lb cluster status`") from None
        self._calls.record_position(ctx, index, self.term)
        self._handle_commit_advance()

    def read_index(self, ctx: bytes) -> None:
        """
        Request a linearizable read, which may be served once `ctx` appears in `Ready.reads`.

        Each call is either confirmed once under its `ctx` or fails. Raises the same errors as
        `propose`.
        """
        self._calls.check_capacity()
        if self._leadership is not None:
            if not self._leadership.reads.enqueue(ReadRequest(self.id, ctx)):
                raise ProposalDropped(
                    "too many reads are waiting for a response from the Raft leader", "try again in a moment"
                )
        else:
            call_id = self._track_forwarded(ctx, is_read=True)
            self.state.send(MessageType.READ_INDEX, self.leader, ctx=call_id)
        self.check_invariants()

    def _track_forwarded(self, ctx: bytes, is_read: bool) -> bytes:
        if self.leader == NO_MEMBER or not self.config.forward:
            raise NotLeader(self.leader)
        deadline = self.state.ticks + CALL_ELECTIONS_MAX * self.config.election_ticks
        return self._calls.track_forwarded(ctx, is_read, deadline)

    def transfer_leadership(self, to: int) -> None:
        """
        Transfer leadership, or ask the leader to. The transfer aborts after an election timeout.
        """
        if self._leadership is not None:
            self._count_drop(self._leadership.transfer_leadership(to))
        elif self.leader != NO_MEMBER:
            self.state.send(MessageType.TRANSFER, self.leader, hint_index=to)
        else:
            self._count_drop(DropReason.WRONG_ROLE)
        self.check_invariants()

    def campaign(self) -> None:
        """Start an election now, as if the election timeout had elapsed."""
        if self._leadership is None and self.can_start_election:
            self._begin_campaign()
        else:
            self._count_drop(DropReason.NOT_PROMOTABLE)
        self.check_invariants()

    # --- Output for the driver ----------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` may have work to return."""
        state = self.state
        return (
            state.outbox.has_work(state.hard_state, state.log)
            or (self._leadership is not None and self._leadership.has_work())
            or self._max_applicable_index() > self._applying_index
            or self._calls.has_results(self.applied_index)
            or self._soft != SoftState(self.role, self.leader)
        )

    def ready(self) -> Ready:
        """Return the next batch of work for the driver. See `Ready`."""
        state = self.state
        if self._leadership is not None:
            self._leadership.flush()
        send_now, persist = state.outbox.take_messages_and_write(state.hard_state, state.log)
        install = state.log.pending_snapshot if persist and persist.snapshot else None
        apply = self._take_entries_to_apply()
        if install is not None:
            assert not apply, "internal error: Raft entries were applied before their snapshot"
            self._applying_index = install.meta.index
        positions, reads, dropped = self._calls.take_results(self.applied_index)
        soft = SoftState(self.role, self.leader)
        changed = soft if soft != self._soft else None
        self._soft = soft
        self.check_invariants()
        return Ready(changed, send_now, persist, apply, install, reads, dropped, positions)

    def _max_applicable_index(self) -> int:
        """
        Return the highest index that may be handed to the driver for applying.

        Entries must be committed and also locally durable, so that a snapshot is never ahead of the
        log. Only one batch is outstanding at a time, which keeps each apply step short.
        """
        if self.state.log.pending_snapshot is not None or self.applied_index < self._applying_index:
            return self._applying_index
        return min(self.commit, self.state.log.stable)

    def _take_entries_to_apply(self) -> tuple[Entry, ...]:
        end = self._max_applicable_index()
        if end <= self._applying_index:
            return ()
        page = self.state.log.entries(self._applying_index + 1, end + 1, self.config.apply_bytes_max)
        self._applying_index = page[-1].index
        return tuple(page)

    def prepare_safe_compaction_index(self, index: int) -> int:
        """
        Return the index, at most `index`, up to which the driver may now discard the log.

        The result never exceeds the snapshot in the log view. For a limited time, it also preserves
        the entries that a follower will need after a snapshot transfer in progress.
        """
        index = min(index, self.applied_index, self.state.log.snapshot_index)
        self.state.members.compact(index)
        return self._leadership.compaction_limit(index) if self._leadership is not None else index

    # --- Rules for all roles ------------------------------------------------------------------

    def _count_drop(self, reason: DropReason | None) -> None:
        if reason is not None:
            self.state.count_dropped_message(reason)

    def _step(self, message: Message) -> DropReason | None:
        """
        Check the address and term, then dispatch. Return the reason if the message is ignored.
        """
        if message.to != self.id:
            return DropReason.WRONG_RECIPIENT
        if message.frm in (self.id, NO_MEMBER):
            return DropReason.FROM_SELF
        if message.term < self.term:
            return self._reject_stale_term(message)
        if message.term > self.term:
            if (
                message.type in VOTE_REQUESTS
                and self._has_recent_leader_contact()
                and message.ctx != TRANSFER
            ):
                return DropReason.IN_LEASE
            if not self._is_future_term_pre_vote(message):
                leader = message.frm if message.type in LEADER_MESSAGES else NO_MEMBER
                self.become_follower(message.term, leader)
        return self._dispatch_current_term_message(message)

    def _dispatch_current_term_message(self, message: Message) -> DropReason | None:
        """Dispatch a message of the current term, or a pre-vote for a later one, by role."""
        if message.type in VOTE_REQUESTS:
            reason = self._handle_vote_request(message)
        elif self._leadership is not None:
            reason = self._leadership.step(message)
        elif message.type in LEADER_MESSAGES:
            reason = self._step_leader_message(message)
        elif message.type in VOTE_REPLIES:
            reason = self._step_vote_reply(message)
        elif message.type in CALL_REPLIES:
            reason = self._handle_forwarded_call_reply(message)
        else:
            reason = self._handle_request_as_non_leader(message)
        return reason

    def _is_future_term_pre_vote(self, message: Message) -> bool:
        """Whether this is a PreVote request or grant, whose term no member has entered yet."""
        return message.type is MessageType.PRE_VOTE or (
            message.type is MessageType.PRE_VOTE_REPLY and not message.reject
        )

    def _has_recent_leader_contact(self) -> bool:
        """Whether the leader was heard from recently, in which case vote requests are ignored."""
        if not self.config.check_quorum or self.leader == NO_MEMBER:
            return False
        if self._leadership is not None:
            return True  # The leader would have stepped down if it had lost its majority.
        return self.state.ticks - self._timer.started_at < self.config.election_ticks

    def _reject_stale_term(self, message: Message) -> DropReason | None:
        """
        Reply to a message from an earlier term only if its sender needs to learn our term.

        A deposed leader must learn that its term is over. A pre-candidate must learn the term too,
        because the cluster may need it and its requests would otherwise fail forever.
        """
        if message.type in LEADER_MESSAGES:
            self.state.send(MessageType.APPEND_REPLY, message.frm, reject=True)
            return None
        if message.type is MessageType.PRE_VOTE:
            self.state.send(MessageType.PRE_VOTE_REPLY, message.frm, reject=True)
            return None
        return DropReason.STALE_TERM

    def _handle_vote_request(self, message: Message) -> DropReason | None:
        """Handle RequestVote or PreVote. Only RequestVote records a vote (sections 5.2, 5.4.1)."""
        state = self.state
        free = state.vote == NO_MEMBER and self.leader == NO_MEMBER
        can_vote = free or state.vote == message.frm or message.term > state.term
        can_vote = can_vote and message.frm != self._follower.divergent_leader
        is_paxos = message.hint_index > 0
        grant = can_vote and (is_paxos or state.log.is_up_to_date(message.log_index, message.log_term))
        if message.type is MessageType.PRE_VOTE:
            term = message.term if grant else state.term
            state.send(MessageType.PRE_VOTE_REPLY, message.frm, term=term, reject=not grant)
            if grant and message.reject:
                # The sender cannot reach a majority, but we may be able to.
                self._timer.use_short_timeout(state.ticks)
            return None
        assert message.term == state.term
        if grant:
            if self.role is Role.PRE_CANDIDATE:
                self.become_follower(state.term, NO_MEMBER)
            state.vote_for(message.frm)
            self._timer.restart(self.state.ticks)
        promise = (
            election.paxos_promise_fields(state.log, message, self.config.max_append_bytes) if grant else {}
        )
        state.send(MessageType.VOTE_REPLY, message.frm, reject=not grant, **promise)
        return None

    def _handle_commit_advance(self) -> None:
        """Act on a new commit index, such as a committed removal, and run `check_invariants`."""
        self._calls.untrack_committed(self.commit)
        members = self.state.members
        has_lost_vote = self.id not in members.active.voters and members.last_change_index <= self.commit
        if self._leadership is not None and has_lost_vote:
            self._leadership.flush()  # Tell the followers that our removal or demotion is committed.
            self._leadership.trigger_successor_election()
            self.become_follower(self.term, NO_MEMBER)
        self.check_invariants()

    # --- Roles --------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: int) -> None:
        if term > self.term:
            self.state.advance_term(term)
            self._fail_pending_calls("the term is over")
        elif self._leadership is not None or self.leader not in (leader, NO_MEMBER):
            self._fail_pending_calls("the leader is none any more")
        self._enter_role(Role.FOLLOWER, leader)

    def become_pre_candidate(self) -> None:
        """Enter the pre-vote phase, which changes neither the term nor the vote."""
        assert self._leadership is None
        self._fail_pending_calls("the leader stopped responding")
        self._enter_role(Role.PRE_CANDIDATE, NO_MEMBER)

    def become_candidate(self) -> None:
        """Enter a new term and vote for ourselves. The vote counts once it is durable."""
        assert self._leadership is None
        self._fail_pending_calls("the leader stopped responding")
        voters = self.conf.voters
        self.state.advance_term(election.next_term(self.config.election, self.term, self.id, voters))
        self.state.vote_for(self.id)
        self._enter_role(Role.CANDIDATE, NO_MEMBER)

    def become_leader(self) -> None:
        """Become leader and append a no-op entry for the new term."""
        assert self.role is Role.CANDIDATE, "internal error: a non-candidate became the Raft leader"
        self._enter_role(Role.LEADER, self.id)
        self._follower.discard_partial_snapshot()
        self._leadership = Leader(self.state, self.config, self._calls)

    def _enter_role(self, role: Role, leader: int) -> None:
        self.role = role
        self.leader = leader
        self._leadership = None
        self._campaign = None
        if leader != NO_MEMBER:
            self._timer.use_normal_timeout()
        self._timer.restart(self.state.ticks)

    def _fail_pending_calls(self, reason: str) -> None:
        """Fail all calls that depended on the leader, whether that was this member or another."""
        if self._leadership is not None:
            self._leadership.fail_pending_reads(reason)
        self._calls.fail_all(self.commit, reason)

    def _forget_leader(self) -> None:
        """Forget a leader that is known to be gone, and shorten the election timeout."""
        self.become_follower(self.term, NO_MEMBER)
        self._timer.use_short_timeout(self.state.ticks)

    # --- Elections ----------------------------------------------------------------------------

    def _begin_campaign(self, *, skip_pre_vote: bool = False, ctx: bytes = b"") -> None:
        """
        Start an election, with a pre-vote first if that is enabled and `skip_pre_vote` is False.

        The pre-vote prevents a partitioned member from increasing its term.
        """
        missed_quorum = self._campaign is not None and not self._campaign.has_quorum_responded
        self._timer.back_off()
        if self.config.pre_vote and not skip_pre_vote:
            self.become_pre_candidate()
        else:
            self.become_candidate()
        self._campaign = election.Campaign(self.state, self.config, self.role, ctx)
        self._campaign.request_votes(missed_quorum=missed_quorum)
        self._count_votes()

    def _count_votes(self) -> None:
        assert self._campaign is not None
        match self._campaign.tally_votes():
            case VoteResult.WON:
                if self.role is Role.PRE_CANDIDATE:
                    self._begin_campaign(skip_pre_vote=True)
                else:
                    self.become_leader()
            case VoteResult.LOST:
                self.become_follower(self.term, NO_MEMBER)
            case VoteResult.PENDING:
                pass

    def _step_vote_reply(self, message: Message) -> DropReason | None:
        if self._campaign is None:
            return DropReason.WRONG_ROLE
        reason = self._campaign.handle_vote_reply(message, self._follower)
        if message.entries or message.chunk:
            # Catching up on a long log can take longer than the election timeout.
            self._timer.restart(self.state.ticks)
        if reason is None:
            self._count_votes()
        return reason

    # --- Following ----------------------------------------------------------------------------

    def _step_leader_message(self, message: Message) -> DropReason | None:
        if self.leader not in (message.frm, NO_MEMBER):
            return DropReason.SECOND_LEADER
        if self._follower.is_from_divergent_leader(message):
            return DropReason.COMMIT_CONFLICT
        if self.role is not Role.FOLLOWER or self.leader == NO_MEMBER:
            self.become_follower(self.term, message.frm)
        self._timer.restart(self.state.ticks)
        if message.type is MessageType.HEARTBEAT and message.reject:
            self._forget_leader()
            return None
        reason = self._follower.step(message)
        if reason is DropReason.COMMIT_CONFLICT:
            self.become_follower(self.term, NO_MEMBER)
        return reason

    def _handle_forwarded_call_reply(self, message: Message) -> DropReason | None:
        """Handle the leader's response to a forwarded call."""
        is_read = message.type is MessageType.READ_INDEX_REPLY
        ctx = self._calls.pop_forwarded(message.ctx, is_read)
        if ctx is None:
            return DropReason.UNKNOWN_CALL
        if message.reject:
            # If the network duplicated the proposal, the leader may have accepted another copy.
            outcome = FailedCallOutcome.NOT_APPLIED if is_read else FailedCallOutcome.UNKNOWN
            self._calls.fail(ctx, outcome, "the leader refused it")
        elif is_read:
            self._calls.confirm_read(ctx, message.log_index)
        else:
            self._calls.record_position(ctx, message.log_index, message.log_term)
        return None

    def _handle_request_as_non_leader(self, message: Message) -> DropReason | None:
        """Start an election on TimeoutNow, and reject requests that only a leader can serve."""
        if message.type is MessageType.TIMEOUT_NOW:
            if not self.can_start_election:
                return DropReason.NOT_PROMOTABLE
            self._begin_campaign(skip_pre_vote=True, ctx=TRANSFER)
        elif kind := REPLY_TYPES.get(message.type):
            self.state.send(kind, message.frm, ctx=message.ctx, reject=True)
        else:
            return DropReason.WRONG_ROLE
        return None

    # --- Invariants ---------------------------------------------------------------------------

    def check_invariants(self) -> None:
        """Assert the invariants. The methods that change state call this automatically."""
        self.state.check_invariants()
        assert self.applied_index <= self._applying_index <= self.commit
        assert (self._leadership is not None) is (self.role is Role.LEADER)
        if self._leadership is not None:
            assert self.leader == self.id
            assert self.vote == self.id, "internal error: the Raft leader did not vote for itself"
            self._leadership.check_invariants()
        elif self.role in CANDIDATES:
            assert self.leader == NO_MEMBER
            assert self.role is Role.PRE_CANDIDATE or self.vote == self.id
        assert (self._campaign is not None) is (self.role in CANDIDATES)
