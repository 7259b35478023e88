"""
Leader election by the Raft or the Paxos algorithm. The rest of the package is common to both.

A leader must hold every entry that may be committed. In Raft the voters enforce this: they reject a
candidate whose log is less up-to-date than their own (section 5.4.1). In Paxos the candidate
enforces it. Voters promise to follow any ballot higher than the previous ones, and send the entries
that they have accepted above the candidate's commit index. A promise counts only once the
candidate's log is as up-to-date as the voter's. Both algorithms therefore elect under the same
condition, and the same safety argument covers both.

Ballots are terms. Paxos assigns them to members round-robin, so two simultaneous candidates never
split the vote: the higher ballot wins. A voter still votes only once per term, because two
configurations may assign the same ballot to different members.

A voter need not know which algorithm is in use. A Paxos candidate sets `hint_index` in its request
to the first entry that it wants.
"""

from collections.abc import Collection
from typing import Any

from lb.model import ElectionAlgorithm
from lb.raft.config import Config
from lb.raft.follower import Follower
from lb.raft.log import Compacted, Log
from lb.raft.membership import VOTERS_MAX
from lb.raft.messages import Message, MessageType, Role
from lb.raft.progress import make_snapshot_chunk
from lb.raft.quorum import VoteResult, quorum_size, tally_votes
from lb.raft.state import DropReason, RaftState


def next_term(algorithm: ElectionAlgorithm, term: int, member: int, voters: Collection[int]) -> int:
    """Return the first term after `term` in which `member` may be a candidate."""
    if algorithm == "raft":
        return term + 1
    slot = sorted({*voters, member}).index(member)
    return term + 1 + (slot - term - 1) % VOTERS_MAX


def paxos_promise_fields(log: Log, request: Message, bytes_max: int) -> dict[str, Any]:
    """
    Return the message fields of a Paxos promise: our last log position and missing entries.

    The entries start at the index that the vote `request` specifies and are limited to
    `bytes_max`; the candidate requests the rest separately. If they have been compacted, a snapshot
    chunk is returned instead. The result is empty if the candidate uses Raft elections or its log
    is already up-to-date.
    """
    if not request.hint_index or log.is_up_to_date(request.log_index, request.log_term):
        return {}
    promise: dict[str, Any] = {"hint_index": log.last, "hint_term": log.last_term}
    before = min(request.hint_index - 1, log.last)
    try:
        promise |= {"log_index": before, "log_term": log.term(before)}
        promise["entries"] = tuple(log.entries(before + 1, log.last + 1, bytes_max))
    except Compacted:
        promise["chunk"] = make_snapshot_chunk(
            log.pending_snapshot or log.snapshot, request.hint_term, bytes_max
        )
    return promise


class Campaign:
    """One election or pre-vote round: the votes received and the voters' last log positions."""

    __slots__ = ("_config", "_ctx", "_last_positions", "_state", "_votes", "role", "term")

    def __init__(self, state: RaftState, config: Config, role: Role, ctx: bytes = b"") -> None:
        """Start a pre-vote if `role` is PRE_CANDIDATE, otherwise a real election."""
        self._state = state
        self._config = config
        self._ctx = ctx
        self._votes: dict[int, bool] = {}
        # (last term, last index) of each voter whose log was more up-to-date than ours.
        self._last_positions: dict[int, tuple[int, int]] = {}
        self.role = role
        self.term = state.term
        if role is Role.PRE_CANDIDATE:
            self.term = next_term(config.election, state.term, state.id, self._voters)
            self._votes[state.id] = True

    @property
    def _voters(self) -> frozenset[int]:
        return self._state.members.active.voters

    @property
    def has_quorum_responded(self) -> bool:
        """Whether a majority has responded, counting rejections as well as votes."""
        responded = self._voters.intersection({*self._votes, self._state.id})
        return len(responded) >= quorum_size(self._voters)

    # --- Requesting votes ---------------------------------------------------------------------

    def request_votes(self, *, missed_quorum: bool = False) -> None:
        """
        Send RequestVote (or PreVote) to every voter that has not responded.

        `missed_quorum` tells the voters that the previous round did not reach a majority.
        """
        for voter in sorted(self._voters - {self._state.id, *self._votes}):
            self._request_vote(voter, self._state.commit + 1, missed_quorum=missed_quorum)

    def _request_vote(self, voter: int, first: int, offset: int = 0, *, missed_quorum: bool = False) -> None:
        log = self._state.log
        is_pre_vote = self.role is Role.PRE_CANDIDATE
        is_paxos = self._config.election == "paxos"
        self._state.send(
            MessageType.PRE_VOTE if is_pre_vote else MessageType.VOTE,
            voter,
            term=self.term,
            log_index=log.last,
            log_term=log.last_term,
            hint_index=first if is_paxos else 0,
            hint_term=offset if is_paxos else 0,
            reject=is_pre_vote and missed_quorum,
            ctx=self._ctx,
        )

    # --- Counting votes -----------------------------------------------------------------------

    def count_own_vote(self) -> None:
        """Count the candidate's own vote once it is durable, as for any other voter."""
        durable = self._state.outbox.durable
        if (durable.term, durable.vote) == (self.term, self._state.id):
            self._votes[self._state.id] = True

    def tally_votes(self) -> VoteResult:
        """Tally the votes, leaving out voters whose logs are still more up-to-date than ours."""
        log = self._state.log
        if log.pending_snapshot is not None:
            return VoteResult.PENDING
        local = (log.last_term, log.last)
        votes = {
            voter: granted
            for voter, granted in self._votes.items()
            if self._last_positions.get(voter, local) <= local
        }
        return tally_votes(votes, self._voters)

    # --- Responses ----------------------------------------------------------------------------

    def handle_vote_reply(self, message: Message, follower: Follower) -> DropReason | None:
        """Record a vote response and its entries. Return the reason if it was ignored."""
        is_pre_vote = message.type is MessageType.PRE_VOTE_REPLY
        if is_pre_vote is not (self.role is Role.PRE_CANDIDATE):
            return DropReason.WRONG_ROLE
        if is_pre_vote and not message.reject and message.term != self.term:
            return DropReason.STALE_RESPONSE
        # A duplicate response is identical, because a vote never changes within a term.
        self._votes.setdefault(message.frm, not message.reject)
        if message.hint_index and not is_pre_vote and not message.reject:
            return self._copy_missing_entries(message, follower)
        return None

    def _copy_missing_entries(self, message: Message, follower: Follower) -> DropReason | None:
        """Copy missing entries from the most up-to-date log among the voters that promised."""
        log = self._state.log
        end = self._last_positions[message.frm] = (message.hint_term, message.hint_index)
        if end < max(self._last_positions.values()) or end <= (log.last_term, log.last):
            return None
        source = max(self._last_positions, key=lambda voter: self._last_positions[voter])
        if message.chunk and message.frm != source:
            # Equal logs can have different snapshots, whose chunks would displace each other for ever.
            return None
        before = self._voters
        reason = follower.receive_chunk(message) if message.chunk else follower.copy_accepted_entries(message)
        if reason is not None:
            return reason
        if self._voters != before:
            self.request_votes()  # The new configuration may have voters that we have not asked.
        if end > (log.last_term, log.last) and (message.entries or message.chunk):
            verified = 0 if message.chunk else message.log_index + len(message.entries)
            first = max(verified, self._state.commit) + 1
            self._request_vote(message.frm, first, follower.snapshot_offset)
        return None
