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

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from lb.model import ElectionRule
from lb.raft.config import Config
from lb.raft.follower import Following
from lb.raft.log import Compacted, Log
from lb.raft.membership import VOTERS_MAX
from lb.raft.messages import Message, MessageType, Role
from lb.raft.progress import chunk_of
from lb.raft.quorum import Verdict, size, tally
from lb.raft.state import Ledger, PassedOver


def next_term(rule: ElectionRule, term: int, member: int, voters: Collection[int]) -> int:
    """Return the first term after `term` in which `member` may be a candidate."""
    if rule == "raft":
        return term + 1
    turn = sorted({*voters, member}).index(member)
    return term + 1 + (turn - term - 1) % VOTERS_MAX


def accepted(log: Log, asked: Message, bytes_max: int) -> dict[str, Any]:
    """
    Return the message fields of a Paxos promise: our last log position and missing entries.

    The entries start at the index that the vote request `asked` specifies and are limited to
    `bytes_max`; the candidate requests the rest separately. If they have been compacted, a snapshot
    chunk is returned instead. The result is empty if the candidate uses Raft elections or its log
    is already up-to-date.
    """
    if not asked.hint_index or log.as_complete_as(asked.log_index, asked.log_term):
        return {}
    promise: dict[str, Any] = {"hint_index": log.last, "hint_term": log.last_term}
    before = min(asked.hint_index - 1, log.last)
    try:
        promise |= {"log_index": before, "log_term": log.term(before)}
        promise["entries"] = tuple(log.entries(before + 1, log.last + 1, bytes_max))
    except Compacted:
        promise["chunk"] = chunk_of(log.restoring or log.snapshot, asked.hint_term, bytes_max)
    return promise


class Campaign:
    """One election or pre-vote round: the votes received and the voters' last log positions."""

    __slots__ = ("_config", "_ctx", "_ends", "_ledger", "_votes", "role", "term")

    def __init__(self, ledger: Ledger, config: Config, role: Role, ctx: bytes = b"") -> None:
        """Start a pre-vote if `role` is PRE_CANDIDATE, otherwise a real election."""
        self._ledger = ledger
        self._config = config
        self._ctx = ctx
        self._votes: dict[int, bool] = {}
        # (last term, last index) of each voter whose log was more up-to-date than ours.
        self._ends: dict[int, tuple[int, int]] = {}
        self.role = role
        self.term = ledger.term
        if role is Role.PRE_CANDIDATE:
            self.term = next_term(config.election, ledger.term, ledger.id, self._voters)
            self._votes[ledger.id] = True

    @property
    def _voters(self) -> frozenset[int]:
        return self._ledger.members.in_force.voters

    @property
    def connected(self) -> bool:
        """Whether a majority has responded, counting rejections as well as votes."""
        answered = self._voters.intersection({*self._votes, self._ledger.id})
        return len(answered) >= size(self._voters)

    # --- Requesting votes ---------------------------------------------------------------------

    def ask(self, *, unheard: bool = False) -> None:
        """
        Send RequestVote (or PreVote) to every voter that has not responded.

        `unheard` tells the voters that the previous round did not reach a majority.
        """
        for voter in sorted(self._voters - {self._ledger.id, *self._votes}):
            self._ask(voter, self._ledger.commit + 1, unheard=unheard)

    def _ask(self, voter: int, first: int, offset: int = 0, *, unheard: bool = False) -> None:
        log = self._ledger.log
        in_advance = self.role is Role.PRE_CANDIDATE
        learns = self._config.election == "paxos"
        self._ledger.send(
            MessageType.PRE_VOTE if in_advance else MessageType.VOTE,
            voter,
            term=self.term,
            log_index=log.last,
            log_term=log.last_term,
            hint_index=first if learns else 0,
            hint_term=offset if learns else 0,
            reject=in_advance and unheard,
            ctx=self._ctx,
        )

    # --- Counting votes -----------------------------------------------------------------------

    def count_own_vote(self) -> None:
        """Count the candidate's own vote once it is durable, as for any other voter."""
        sure = self._ledger.outbox.sure
        if (sure.term, sure.vote) == (self.term, self._ledger.id):
            self._votes[self._ledger.id] = True

    def verdict(self) -> Verdict:
        """Tally the votes, leaving out voters whose logs are still more up-to-date than ours."""
        log = self._ledger.log
        if log.restoring is not None:
            return Verdict.PENDING
        here = (log.last_term, log.last)
        votes = {who: yes for who, yes in self._votes.items() if self._ends.get(who, here) <= here}
        return tally(votes, self._voters)

    # --- Responses ----------------------------------------------------------------------------

    def answer(self, message: Message, following: Following) -> PassedOver | None:
        """Record a vote response and its entries. Return the reason if it was ignored."""
        is_pre_vote = message.type is MessageType.PRE_VOTE_REPLY
        if is_pre_vote is not (self.role is Role.PRE_CANDIDATE):
            return PassedOver.WRONG_ROLE
        if is_pre_vote and not message.reject and message.term != self.term:
            return PassedOver.STALE_ANSWER
        # A duplicate response is identical, because a vote never changes within a term.
        self._votes.setdefault(message.frm, not message.reject)
        if message.hint_index and not is_pre_vote and not message.reject:
            return self._learn(message, following)
        return None

    def _learn(self, message: Message, following: Following) -> PassedOver | None:
        """Copy missing entries from the most up-to-date log among the voters that promised."""
        log = self._ledger.log
        end = self._ends[message.frm] = (message.hint_term, message.hint_index)
        if end < max(self._ends.values()) or end <= (log.last_term, log.last):
            return None
        before = self._voters
        why = following.take_piece(message) if message.chunk else following.take_accepted(message)
        if why is not None:
            return why
        if self._voters != before:
            self.ask()  # The new configuration may have voters that we have not asked.
        if end > (log.last_term, log.last) and (message.entries or message.chunk):
            verified = 0 if message.chunk else message.log_index + len(message.entries)
            first = max(verified, self._ledger.commit) + 1
            self._ask(message.frm, first, following.offset)
        return None
