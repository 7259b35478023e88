"""Exactly one converted member forms the new cluster, and it has every committed entry."""

import random
from dataclasses import replace

import pytest

from lb.cluster.conversion.election import Ballot, Candidate, ConvertedLog, choose, missing_voters

VOTERS = {"a": 1, "b": 2, "c": 3}


def ballot(member: int, term: int, index: int) -> Ballot:
    own = Candidate(member, "abcdefg"[member - 1], "", term, index)
    return Ballot("old", own, own)


def test_a_later_term_beats_a_longer_log() -> None:
    longer, later = ballot(1, 2, 90), ballot(2, 3, 10)

    assert choose(longer, [later]).choice == later.own
    assert choose(later, [longer]).choice == later.own
    assert choose(longer, [replace(later, cluster="other")]).choice == longer.own


def test_a_majority_suffices_only_if_its_logs_are_intact() -> None:
    own = ballot(1, 3, 10)
    log, backer = ConvertedLog(own, VOTERS), choose(ballot(2, 3, 9), [own])

    assert missing_voters(log, [ballot(2, 3, 9)], ()) == ["b", "c"]
    assert missing_voters(log, [backer], ()) == []
    assert missing_voters(log, [replace(backer, is_intact=False)], ()) == ["c"]
    assert missing_voters(log, [], ["b"]) == ["c"]
    assert missing_voters(log, [], ["b", "c"]) == []
    assert missing_voters(log, [choose(ballot(4, 3, 9), [own])], ()) == ["b", "c"]  # A learner.


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_one_member_wins_whoever_can_reach_whom(size: int) -> None:
    for seed in range(300):
        rng = random.Random(seed)
        ballots = {each: ballot(each, rng.randint(1, 2), rng.randint(1, 3)) for each in range(1, size + 2)}
        voters = {ballots[each].own.name: each for each in range(1, size + 1)}
        # An entry is committed if a majority has it.
        committed = sorted(ballots[each].own.rank[:2] for each in voters.values())[(size - 1) // 2]
        winners: set[int] = set()
        for turn in range(200):
            member = rng.choice(list(ballots))
            if member in winners:
                continue
            reach = 0.4 if turn < 40 else 1.0
            seen = [each for key, each in ballots.items() if key != member and rng.random() < reach]
            own = ballots[member] = choose(ballots[member], seen)
            if own.choice == own.own and not missing_voters(ConvertedLog(own, voters), seen, ()):
                winners.add(member)

        assert len(winners) == 1, seed
        assert ballots[winners.pop()].own.rank[:2] >= committed, seed
