"""Mutants of the Paxos election: the meaning, contents and counting of promises."""

from simulator.mutants import CORE, DURABLE, PROMISES, STAYS, Mutant
from simulator.plan import LAGGING_SEEDS

ELECTION = "lb.raft.election"
CAMPAIGN = f"{ELECTION}:Campaign"
FOLLOWING = "lb.raft.follower:Follower"

PAXOS_MUTANTS = (
    Mutant(
        "a promise counts though the candidate lacks what the voter has",
        f"{CAMPAIGN}.tally_votes",
        ((" if self._last_positions.get(voter, local) <= local", ""),),
        STAYS,
        first=LAGGING_SEEDS[0],
    ),
    Mutant(
        "a voter promises and keeps to itself what it has accepted",
        f"{ELECTION}:paxos_promise_fields",
        (("if not request.hint_index or", "if True or"),),
        STAYS,
        first=LAGGING_SEEDS[0],
    ),
    Mutant(
        "to have learned from one voter is enough",
        f"{CAMPAIGN}.tally_votes",
        (
            (
                "self._last_positions.get(voter, local) <= local",
                "min(self._last_positions.values(), default=local) <= local",
            ),
        ),
        STAYS,
        first=LAGGING_SEEDS[67],
    ),
    Mutant(
        "the first page is taken for all",
        f"{ELECTION}:paxos_promise_fields",
        (
            (
                "    return promise",
                '    for entry in promise.get("entries", ()):\n'
                '        promise |= {"hint_index": entry.index, "hint_term": entry.term}\n'
                "    return promise",
            ),
        ),
        STAYS,
        first=LAGGING_SEEDS[0],
    ),
    Mutant(
        "accepted entries are appended after the local tail",
        f"{CAMPAIGN}.request_votes",
        (("self._state.commit + 1", "self._state.log.last + 1"),),
        ("no gaps", PROMISES, *STAYS),
        (
            (
                f"{FOLLOWING}.copy_accepted_entries",
                "not state.log.matches(message.log_index, message.log_term)",
                "message.log_index > state.log.last",
            ),
        ),
        first=LAGGING_SEEDS[10],
    ),
    Mutant(
        "two members have the same ballots, and a voter follows both",
        f"{ELECTION}:next_term",
        (("index(member)", "index(member) * 0"),),
        ("one vote a term", "election safety", PROMISES),
        (
            ("lb.raft.node:Node._handle_vote_request", "can_vote = free or", "can_vote = True or"),
            (
                "lb.raft.state:RaftState.vote_for",
                'assert self.vote in (NO_MEMBER, to), "internal error: voted twice in one Raft term"',
                "",
            ),
        ),
        first=LAGGING_SEEDS[0],
    ),
    Mutant(
        "entries accepted by a quorum are committed without a new ballot",
        f"{CAMPAIGN}._copy_missing_entries",
        (
            (
                "    if self._voters != before:",
                "    self._state.commit_to(log.last)\n    if self._voters != before:",
            ),
        ),
        ("own term first", *STAYS),
        first=LAGGING_SEEDS[0],
    ),
    Mutant(
        "a quorum is counted among members as they were",
        f"{CAMPAIGN}._copy_missing_entries",
        (("if self._voters != before:", "if False:"),),
        ("liveness", *STAYS),
        (
            (
                f"{CAMPAIGN}.tally_votes",
                "tally_votes(votes, self._voters)",
                "tally_votes(votes, self._state.members._history[0][1].voters)",
            ),
        ),
        first=LAGGING_SEEDS[30],
    ),
    Mutant(
        "a candidate leads while the state that it learned is still being written",
        f"{CAMPAIGN}.tally_votes",
        (("if log.pending_snapshot is not None:", "if False:"),),
        (CORE, DURABLE),
        first=LAGGING_SEEDS[80],
    ),
    Mutant(
        "who would promise has promised",
        f"{CAMPAIGN}.handle_vote_reply",
        (("if is_pre_vote is not (self.role is Role.PRE_CANDIDATE):", "if False:"),),
        STAYS,
        first=LAGGING_SEEDS[10],
    ),
)
