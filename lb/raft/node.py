"""
The consensus state machine of one member, which a driver advances with `step` and `tick`.

The driver feeds in events and then performs the work that `ready` returns, in the order documented
on `Ready`. `step` applies the rules common to all roles, and only the `become_...` methods change
the role. Persistent state is in `ledger`, leader logic in `leading` and follower logic in
`following`.

Every message is either handled or ignored with a counted reason. Calls end with `check`: a member
that violates an invariant stops and does not try to repair itself.

Lease-based reads (which depend on clocks) and joint consensus are not implemented; see
docs/decisions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from lb.raft import election
from lb.raft.config import Config
from lb.raft.election_timer import Patience
from lb.raft.follower import Following
from lb.raft.leader import Leadership
from lb.raft.log import LogView
from lb.raft.membership import BadChangeError, ConfChange
from lb.raft.messages import (
    NOBODY,
    TRANSFER,
    CallOutcome,
    ConfState,
    Dropped,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    NotLeader,
    Ready,
    Role,
    SoftState,
    Status,
)
from lb.raft.pending import Calls
from lb.raft.quorum import Verdict
from lb.raft.read_index import Read
from lb.raft.state import Ledger, PassedOver

if TYPE_CHECKING:
    import random

__all__ = ["Config", "Node", "PassedOver", "Role"]

# A leader that lasts this many election timeouts without our support has a majority.
DOUBTED_ELECTIONS: Final = 3
CALL_ELECTIONS_MAX: Final = 2  # Timeout of a forwarded call, in election timeouts.

OF_LEADERS: Final = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})

VOTE_REPLIES: Final = frozenset({MessageType.VOTE_REPLY, MessageType.PRE_VOTE_REPLY})
CALL_REPLIES: Final = frozenset({MessageType.PROPOSE_REPLY, MessageType.READ_INDEX_REPLY})
REFUSALS: Final = {
    MessageType.PROPOSE: MessageType.PROPOSE_REPLY,
    MessageType.READ_INDEX: MessageType.READ_INDEX_REPLY,
}
VOTES: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})
CANDIDATES: Final = frozenset({Role.CANDIDATE, Role.PRE_CANDIDATE})


class Node:
    """One cluster member. No method blocks, and the state changes only through method calls."""

    def __init__(
        self,
        config: Config,
        log: LogView,
        hard: HardState,
        conf: ConfState,
        applied: int,
        rng: random.Random,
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
        self.leader = NOBODY
        self.applied_index = applied
        self.ledger = Ledger(config.id, log, hard, conf, config.persists_max)
        self._calls = Calls(config.calls_max, rng)
        self._following = Following(self.ledger, config.snapshot_bytes_max)
        self._leading: Leadership | None = None  # Set while leader.
        self._campaign: election.Campaign | None = None  # Set while (pre-)candidate.
        self._patience = Patience(config.election_ticks, rng)
        self._handed_to_apply = applied
        self._soft: SoftState | None = None  # The last value reported by `ready`.
        self._patience.restart(self.ledger.ticks)
        self.check()

    # --- Status -------------------------------------------------------------------------------

    @property
    def id(self) -> int:
        return self.ledger.id

    @property
    def term(self) -> int:
        return self.ledger.term

    @property
    def vote(self) -> int:
        """The member that we voted for in the current term, or `NOBODY`."""
        return self.ledger.vote

    @property
    def commit(self) -> int:
        """The highest log index known to be committed."""
        return self.ledger.commit

    @property
    def conf(self) -> ConfState:
        return self.ledger.members.in_force

    def conf_at(self, index: int) -> ConfState:
        """Return the configuration as of `index`, as a snapshot taken there must record it."""
        return self.ledger.members.at(index)

    @property
    def promotable(self) -> bool:
        """Whether this member may start an election."""
        ledger = self.ledger
        return ledger.log.restoring is None and ledger.members.may_campaign(self.id, self.commit)

    @property
    def has_forgotten(self) -> bool:
        """Whether this member has lost entries that it acknowledged, and so cannot be trusted."""
        return self.ledger.passed_over[PassedOver.FORGOTTEN] > 0

    @property
    def is_contradicted(self) -> bool:
        """Whether a leader with a majority contradicts entries that are committed here."""
        return self._following.doubted_ticks >= DOUBTED_ELECTIONS * self.config.election_ticks

    def status(self) -> Status:
        ledger = self.ledger
        leading = self._leading
        return Status(
            id=self.id,
            role=self.role,
            term=ledger.term,
            leader=self.leader,
            commit=ledger.commit,
            applied=self.applied_index,
            last=ledger.log.last,
            stable=ledger.log.stable,
            conf=self.conf,
            transferee=leading.transferee if leading else NOBODY,
            peers=leading.status() if leading else {},
            passed_over={why.value: count for why, count in dict(ledger.passed_over).items()},
        )

    # --- Events -------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the logical clock. After a stall, call this once, not once per missed tick."""
        self.ledger.ticks += 1
        self._calls.expire(self.ledger.ticks)
        if self._leading is not None:
            if not self._leading.tick():
                self._leading.resign()
                self.become_follower(self.term, NOBODY)
        elif self.ledger.ticks >= self._patience.ends and self.promotable:
            self._begin_campaign()
        self.check()

    def step(self, message: Message) -> None:
        """Handle a message from another member. Late and duplicate messages are safe."""
        why = self._step(message)
        if why is not None:
            self.ledger.pass_over(why)
        self._settle()

    def persisted(self, seq: int) -> None:
        """Report that every `Persist` up to and including `seq` is durable."""
        self.ledger.acknowledge(seq)
        if self._campaign is not None:
            self._campaign.count_own_vote()
            self._count_votes()
        elif self._leading is not None:
            self._leading.advance_commit()
        self._settle()

    def applied(self, index: int) -> None:
        """Report that the state machine has applied all entries up to `index`."""
        assert index <= self._handed_to_apply, "internal error: a Raft entry was applied too early"
        self.applied_index = max(self.applied_index, index)
        self.check()

    def report_unreachable(self, peer: int) -> None:
        """Report that a message to `peer` could not be sent."""
        if self._leading is not None:
            self._pass_over(self._leading.unreachable(peer))
        self.check()

    def report_gone(self, peer: int) -> None:
        """Report that `peer`'s process has exited. If it was the leader, hold an election early."""
        if self._leading is None and self.leader == peer:
            self._give_up_leader()
        self.check()

    # --- Requests -----------------------------------------------------------------------------

    def propose(self, data: bytes, ctx: bytes) -> None:
        """
        Propose a command. `Ready.placed` and `Ready.dropped` report the result under `ctx`.

        Raises:
            NotLeader: This member is not the leader, and no leader is known or forwarding is off.
            Dropped: The proposal was rejected, for example because a limit was reached.
        """
        if len(data) > self.config.max_entry_bytes:
            raise Dropped(
                "the change is too large: a Raft log entry must not exceed"
                f" {self.config.max_entry_bytes} bytes",
                "split the change into smaller writes",
            )
        self._calls.check_room()
        if self._leading is not None:
            index = self._leading.propose(data)
            self._calls.place(ctx, index, self.term)
        else:
            name = self._forward(ctx, is_read=False)
            entry = Entry(0, 0, EntryKind.NORMAL, data)
            self.ledger.send(MessageType.PROPOSE, self.leader, ctx=name, entries=(entry,))
        self._settle()

    def propose_conf(self, change: ConfChange, ctx: bytes) -> None:
        """
        Propose a membership change. Unlike `propose`, this is never forwarded to the leader.

        Raises:
            NotLeader: This member is not the leader.
            Dropped: The change is invalid or cannot be made now.
        """
        if self._leading is None:
            raise NotLeader(self.leader)
        self._calls.check_room()
        try:
            index = self._leading.propose_conf(change)
        except BadChangeError as error:
            raise Dropped(str(error), "check the member list with `lb cluster status`") from None
        self._calls.place(ctx, index, self.term)
        self._settle()

    def read_index(self, ctx: bytes) -> None:
        """
        Request a linearizable read, which may be served once `ctx` appears in `Ready.reads`.

        Each call is either confirmed once under its `ctx` or fails. Raises the same errors as
        `propose`.
        """
        self._calls.check_room()
        if self._leading is not None:
            if not self._leading.reads.ask(Read(self.id, ctx)):
                raise Dropped(
                    "too many reads are waiting for a response from the Raft leader",
                    "try again in a moment",
                )
        else:
            name = self._forward(ctx, is_read=True)
            self.ledger.send(MessageType.READ_INDEX, self.leader, ctx=name)
        self.check()

    def _forward(self, ctx: bytes, is_read: bool) -> bytes:
        if self.leader == NOBODY or not self.config.forward:
            raise NotLeader(self.leader)
        until = self.ledger.ticks + CALL_ELECTIONS_MAX * self.config.election_ticks
        return self._calls.forward(ctx, is_read, until)

    def transfer(self, to: int) -> None:
        """
        Transfer leadership, or ask the leader to. The transfer aborts after an election timeout.
        """
        if self._leading is not None:
            self._pass_over(self._leading.transfer(to))
        elif self.leader != NOBODY:
            self.ledger.send(MessageType.TRANSFER, self.leader, hint_index=to)
        else:
            self._pass_over(PassedOver.WRONG_ROLE)
        self.check()

    def campaign(self) -> None:
        """Start an election now, as if the election timeout had elapsed."""
        if self._leading is None and self.promotable:
            self._begin_campaign()
        else:
            self._pass_over(PassedOver.NOT_PROMOTABLE)
        self.check()

    # --- Output for the driver ----------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` may have work to return."""
        ledger = self.ledger
        return (
            ledger.outbox.has_work(ledger.hard, ledger.log)
            or (self._leading is not None and self._leading.has_work())
            or self._applicable() > self._handed_to_apply
            or self._calls.has_news(self.applied_index)
            or self._soft != SoftState(self.role, self.leader)
        )

    def ready(self) -> Ready:
        """Return the next batch of work for the driver. See `Ready`."""
        ledger = self.ledger
        if self._leading is not None:
            self._leading.flush()
        now, persist = ledger.outbox.hand_out(ledger.hard, ledger.log)
        install = ledger.log.restoring if persist and persist.snapshot else None
        apply = self._hand_out_to_apply()
        if install is not None:
            assert not apply, "internal error: Raft entries were applied before their snapshot"
            self._handed_to_apply = install.meta.index
        placed, reads, dropped = self._calls.take(self.applied_index)
        soft = SoftState(self.role, self.leader)
        changed = soft if soft != self._soft else None
        self._soft = soft
        self.check()
        return Ready(changed, now, persist, apply, install, reads, dropped, placed)

    def _applicable(self) -> int:
        """
        Return the highest index that may be handed to the driver for applying.

        Entries must be committed and also locally durable, so that a snapshot is never ahead of the
        log. Only one batch is outstanding at a time, which keeps each apply step short.
        """
        if self.ledger.log.restoring is not None or self.applied_index < self._handed_to_apply:
            return self._handed_to_apply
        return min(self.commit, self.ledger.log.stable)

    def _hand_out_to_apply(self) -> tuple[Entry, ...]:
        end = self._applicable()
        if end <= self._handed_to_apply:
            return ()
        page = self.ledger.log.entries(
            self._handed_to_apply + 1, end + 1, self.config.apply_bytes_max
        )
        self._handed_to_apply = page[-1].index
        return tuple(page)

    def compact(self, index: int) -> int:
        """
        Return the index, at most `index`, up to which the driver may now discard the log.

        The result never exceeds the snapshot in the log view. For a limited time, it also preserves
        the entries that a follower will need after a snapshot transfer in progress.
        """
        index = min(index, self.applied_index, self.ledger.log.snapshot_index)
        self.ledger.members.compact(index)
        return self._leading.keep_pinned(index) if self._leading is not None else index

    # --- Rules for all roles ------------------------------------------------------------------

    def _pass_over(self, why: PassedOver | None) -> None:
        if why is not None:
            self.ledger.pass_over(why)

    def _step(self, message: Message) -> PassedOver | None:
        """
        Check the address and term, then dispatch. Return the reason if the message is ignored.
        """
        if message.to != self.id:
            return PassedOver.NOT_FOR_US
        if message.frm in (self.id, NOBODY):
            return PassedOver.FROM_OURSELVES
        if message.term < self.term:
            return self._refuse_stale(message)
        if message.term > self.term:
            if message.type in VOTES and self._in_lease() and message.ctx != TRANSFER:
                return PassedOver.IN_LEASE
            if not self._is_of_a_term_to_come(message):
                leader = message.frm if message.type in OF_LEADERS else NOBODY
                self.become_follower(message.term, leader)
        return self._step_in_term(message)

    def _step_in_term(self, message: Message) -> PassedOver | None:
        """Dispatch a message of the current term, or a pre-vote for a later one, by role."""
        if message.type in VOTES:
            why = self._answer_vote(message)
        elif self._leading is not None:
            why = self._leading.step(message)
        elif message.type in OF_LEADERS:
            why = self._step_of_leader(message)
        elif message.type in VOTE_REPLIES:
            why = self._step_vote_reply(message)
        elif message.type in CALL_REPLIES:
            why = self._step_call_reply(message)
        else:
            why = self._step_request(message)
        return why

    def _is_of_a_term_to_come(self, message: Message) -> bool:
        """Whether this is a PreVote request or grant, whose term no member has entered yet."""
        return message.type is MessageType.PRE_VOTE or (
            message.type is MessageType.PRE_VOTE_REPLY and not message.reject
        )

    def _in_lease(self) -> bool:
        """Whether the leader was heard from recently, in which case vote requests are ignored."""
        if not self.config.check_quorum or self.leader == NOBODY:
            return False
        if self._leading is not None:
            return True  # The leader would have stepped down if it had lost its majority.
        return self.ledger.ticks - self._patience.began < self.config.election_ticks

    def _refuse_stale(self, message: Message) -> PassedOver | None:
        """
        Reply to a message from an earlier term only if its sender needs to learn our term.

        A deposed leader must learn that its term is over. A pre-candidate must learn the term too,
        because the cluster may need it and its requests would otherwise fail forever.
        """
        if message.type in OF_LEADERS:
            self.ledger.send(MessageType.APPEND_REPLY, message.frm, reject=True)
            return None
        if message.type is MessageType.PRE_VOTE:
            self.ledger.send(MessageType.PRE_VOTE_REPLY, message.frm, reject=True)
            return None
        return PassedOver.STALE_TERM

    def _answer_vote(self, message: Message) -> PassedOver | None:
        """Handle RequestVote or PreVote. Only RequestVote records a vote (sections 5.2, 5.4.1)."""
        ledger = self.ledger
        free = ledger.vote == NOBODY and self.leader == NOBODY
        may = free or ledger.vote == message.frm or message.term > ledger.term
        may = may and message.frm != self._following.doubted
        learns = message.hint_index > 0
        grant = may and (learns or ledger.log.as_complete_as(message.log_index, message.log_term))
        if message.type is MessageType.PRE_VOTE:
            term = message.term if grant else ledger.term
            ledger.send(MessageType.PRE_VOTE_REPLY, message.frm, term=term, reject=not grant)
            if grant and message.reject:
                # The sender cannot reach a majority, but we may be able to.
                self._patience.hurry(ledger.ticks)
            return None
        assert message.term == ledger.term
        if grant:
            if self.role is Role.PRE_CANDIDATE:
                self.become_follower(ledger.term, NOBODY)
            ledger.give_vote(message.frm)
            self._patience.restart(self.ledger.ticks)
        promise = (
            election.accepted(ledger.log, message, self.config.max_append_bytes) if grant else {}
        )
        ledger.send(MessageType.VOTE_REPLY, message.frm, reject=not grant, **promise)
        return None

    def _settle(self) -> None:
        """Act on a new commit index, such as a committed removal, and run `check`."""
        self._calls.committed(self.commit)
        members = self.ledger.members
        removed = self.id not in members.in_force.voters and members.changed_at <= self.commit
        if self._leading is not None and removed:
            self._leading.flush()  # Tell the followers that our removal is committed.
            self._leading.name_successor()
            self.become_follower(self.term, NOBODY)
        self.check()

    # --- Roles --------------------------------------------------------------------------------

    def become_follower(self, term: int, leader: int) -> None:
        if term > self.term:
            self.ledger.adopt(term)
            self._lose_leader("the term is over")
        elif self._leading is not None or self.leader not in (leader, NOBODY):
            self._lose_leader("the leader is none any more")
        self._enter(Role.FOLLOWER, leader)

    def become_pre_candidate(self) -> None:
        """Enter the pre-vote phase, which changes neither the term nor the vote."""
        assert self._leading is None
        self._lose_leader("the leader stopped responding")
        self._enter(Role.PRE_CANDIDATE, NOBODY)

    def become_candidate(self) -> None:
        """Enter a new term and vote for ourselves. The vote counts once it is durable."""
        assert self._leading is None
        self._lose_leader("the leader stopped responding")
        voters = self.conf.voters
        self.ledger.adopt(election.next_term(self.config.election, self.term, self.id, voters))
        self.ledger.give_vote(self.id)
        self._enter(Role.CANDIDATE, NOBODY)

    def become_leader(self) -> None:
        """Become leader and append a no-op entry for the new term."""
        assert self.role is Role.CANDIDATE, "internal error: a non-candidate became the Raft leader"
        self._enter(Role.LEADER, self.id)
        self._following.forget_pieces()
        self._leading = Leadership(self.ledger, self.config, self._calls)

    def _enter(self, role: Role, leader: int) -> None:
        self.role = role
        self.leader = leader
        self._leading = None
        self._campaign = None
        if leader != NOBODY:
            self._patience.heard()
        self._patience.restart(self.ledger.ticks)

    def _lose_leader(self, why: str) -> None:
        """Fail all calls that depended on the leader, whether that was this member or another."""
        if self._leading is not None:
            self._leading.end(why)
        self._calls.fail_all(self.commit, why)

    def _give_up_leader(self) -> None:
        """Forget a leader that is known to be gone, and shorten the election timeout."""
        self.become_follower(self.term, NOBODY)
        self._patience.hurry(self.ledger.ticks)

    # --- Elections ----------------------------------------------------------------------------

    def _begin_campaign(self, *, earnest: bool = False, ctx: bytes = b"") -> None:
        """
        Start an election, with a pre-vote first if that is enabled and `earnest` is False.

        The pre-vote prevents a partitioned member from increasing its term.
        """
        unheard = self._campaign is not None and not self._campaign.connected
        self._patience.tried()
        if self.config.pre_vote and not earnest:
            self.become_pre_candidate()
        else:
            self.become_candidate()
        self._campaign = election.Campaign(self.ledger, self.config, self.role, ctx)
        self._campaign.ask(unheard=unheard)
        self._count_votes()

    def _count_votes(self) -> None:
        assert self._campaign is not None
        match self._campaign.verdict():
            case Verdict.WON:
                if self.role is Role.PRE_CANDIDATE:
                    self._begin_campaign(earnest=True)
                else:
                    self.become_leader()
            case Verdict.LOST:
                self.become_follower(self.term, NOBODY)
            case Verdict.PENDING:
                pass

    def _step_vote_reply(self, message: Message) -> PassedOver | None:
        if self._campaign is None:
            return PassedOver.WRONG_ROLE
        why = self._campaign.answer(message, self._following)
        if message.entries or message.chunk:
            # Catching up on a long log can take longer than the election timeout.
            self._patience.restart(self.ledger.ticks)
        if why is None:
            self._count_votes()
        return why

    # --- Following ----------------------------------------------------------------------------

    def _step_of_leader(self, message: Message) -> PassedOver | None:
        if self.leader not in (message.frm, NOBODY):
            return PassedOver.SECOND_LEADER
        if self._following.doubts(message):
            return PassedOver.CONTRADICTS
        if self.role is not Role.FOLLOWER or self.leader == NOBODY:
            self.become_follower(self.term, message.frm)
        self._patience.restart(self.ledger.ticks)
        if message.type is MessageType.HEARTBEAT and message.reject:
            self._give_up_leader()
            return None
        why = self._following.step(message)
        if why is PassedOver.CONTRADICTS:
            self.become_follower(self.term, NOBODY)
        return why

    def _step_call_reply(self, message: Message) -> PassedOver | None:
        """Handle the leader's response to a forwarded call."""
        is_read = message.type is MessageType.READ_INDEX_REPLY
        ctx = self._calls.answered(message.ctx, is_read)
        if ctx is None:
            return PassedOver.UNKNOWN_CALL
        if message.reject:
            # If the network duplicated the proposal, the leader may have accepted another copy.
            outcome = CallOutcome.NOT_DONE if is_read else CallOutcome.UNKNOWN
            self._calls.fail(ctx, outcome, "the leader refused it")
        elif is_read:
            self._calls.confirm(ctx, message.log_index)
        else:
            self._calls.place(ctx, message.log_index, message.log_term)
        return None

    def _step_request(self, message: Message) -> PassedOver | None:
        """Start an election on TimeoutNow, and reject requests that only a leader can serve."""
        if message.type is MessageType.TIMEOUT_NOW:
            if not self.promotable:
                return PassedOver.NOT_PROMOTABLE
            self._begin_campaign(earnest=True, ctx=TRANSFER)
        elif kind := REFUSALS.get(message.type):
            self.ledger.send(kind, message.frm, ctx=message.ctx, reject=True)
        else:
            return PassedOver.WRONG_ROLE
        return None

    # --- Invariants ---------------------------------------------------------------------------

    def check(self) -> None:
        """Assert the invariants. The methods that change state call this automatically."""
        self.ledger.check()
        assert self.applied_index <= self._handed_to_apply <= self.commit
        assert (self._leading is not None) is (self.role is Role.LEADER)
        if self._leading is not None:
            assert self.leader == self.id
            assert self.vote == self.id, "internal error: the Raft leader did not vote for itself"
            self._leading.check()
        elif self.role in CANDIDATES:
            assert self.leader == NOBODY
            assert self.role is Role.PRE_CANDIDATE or self.vote == self.id
        assert (self._campaign is not None) is (self.role in CANDIDATES)
