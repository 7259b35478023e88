"""
Majority calculations for elections, commitment and read confirmation.

Only members listed in `voters` are counted, so learners never are.
"""

from collections.abc import Collection, Mapping
from enum import Enum


class VoteResult(Enum):
    """The result of an election so far."""

    WON = "won"
    LOST = "lost"
    PENDING = "pending"


def quorum_size(voters: Collection[object]) -> int:
    """Return the size of a majority. Any two majorities share at least one voter."""
    return len(voters) // 2 + 1


def tally_votes(votes: Mapping[int, bool], voters: Collection[int]) -> VoteResult:
    """Tally an election. A voter that is missing from `votes` may still vote either way."""
    yes = sum(votes.get(voter, False) for voter in voters)
    no = sum(not votes.get(voter, True) for voter in voters)
    if yes >= quorum_size(voters):
        return VoteResult.WON
    if len(voters) - no < quorum_size(voters):
        return VoteResult.LOST
    return VoteResult.PENDING


def quorum_index(numbers: Mapping[int, int], voters: Collection[int]) -> int:
    """Return the highest value that a majority has reached. A missing voter counts as 0."""
    if not voters:
        return 0
    ascending = sorted(numbers.get(voter, 0) for voter in voters)
    return ascending[len(voters) - quorum_size(voters)]
