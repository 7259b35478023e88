"""No order of elections, restarts and membership changes within the bounds breaks the consensus core."""

import pytest

from lb.model import ElectionAlgorithm
from simulator.exhaustive import (
    COMPLETENESS,
    ELECTABLE,
    FOUR_VOTERS,
    NO_ELECTION,
    ONE_ELECTION,
    ONE_LEADER,
    TEST_BOUNDS,
    TWO_ELECTIONS,
    Bounds,
    search,
)
from simulator.mutants import LEADING, Mutant, planted
from simulator.plan import RULES

pytestmark = [pytest.mark.pure_only("the search copies the core's objects"), pytest.mark.timeout(600)]

CAMPAIGN = "lb.raft.election:Campaign"
# Each mutant follows the bounds that reveal it.
MUTANTS = (
    (
        NO_ELECTION,
        Mutant(
            "a change does not wait for the previous one to commit",
            f"{LEADING}.propose_conf",
            (("members.last_change_index > state.commit", "False"),),
            (COMPLETENESS, ONE_LEADER),
        ),
    ),
    (
        FOUR_VOTERS,
        Mutant(
            "a new leader changes the voters before it has committed an entry",
            f"{LEADING}.propose_conf",
            (("not self.has_committed_in_term", "False"),),
            (COMPLETENESS, ONE_LEADER),
        ),
    ),
    (
        TWO_ELECTIONS,
        Mutant(
            "a demoted candidate counts its own vote",
            f"{CAMPAIGN}.tally_votes",
            (("votes, self._voters", "votes, self._voters | {self._state.id}"),),
            (COMPLETENESS, ONE_LEADER),
        ),
    ),
    (
        NO_ELECTION,
        Mutant(
            "a member that has stored its own demotion never campaigns",
            "lb.raft.membership:MembershipHistory.can_campaign",
            (("self.last_change_index > commit and", "False and"),),
            (ELECTABLE,),
        ),
    ),
    (
        NO_ELECTION,
        Mutant(
            "learners count towards a commit",
            f"{LEADING}.advance_commit",
            (("state.members.active.voters", "state.members.active.members"),),
            (COMPLETENESS, ELECTABLE),
        ),
    ),
    (
        ONE_ELECTION,
        Mutant(
            "a promise counts before its entries are copied",
            f"{CAMPAIGN}.tally_votes",
            (("self._last_positions.get(voter, local) <= local", "True"),),
            (COMPLETENESS,),
            only="paxos",
        ),
    ),
)


@pytest.mark.parametrize("election", RULES)
@pytest.mark.parametrize("bounds", TEST_BOUNDS, ids=lambda bounds: "-".join(map(str, bounds)))
def test_invariants_hold_in_every_reachable_state(bounds: Bounds, election: ElectionAlgorithm) -> None:
    result = search(election, bounds)

    assert not result.violated, result
    assert result.states > 1_000, "the search ended too early to mean anything"


@pytest.mark.parametrize(
    ("bounds", "mutant", "election"),
    [
        pytest.param(bounds, mutant, election, id=f"{mutant.name}-{election}")
        for bounds, mutant in MUTANTS
        for election in RULES
        if mutant.shows_with(election)
    ],
)
def test_search_finds_the_mutant(bounds: Bounds, mutant: Mutant, election: ElectionAlgorithm) -> None:
    assert bounds in TEST_BOUNDS
    with planted(mutant):
        result = search(election, bounds)

    assert result.violated in mutant.rules, result
