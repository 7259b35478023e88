"""If one member can exchange messages with a quorum, a leader is elected and writes commit."""

from collections.abc import Iterable, Iterator
from itertools import combinations, permutations

import pytest

from lb.raft.messages import Role
from raft.group import Group
from raft.transcripts import make_group

Links = tuple[tuple[int, int], ...]

TICKS_MAX = 400  # Forty election timeouts.
STEP = 20
QUORUMS = {3: 2, 5: 3}


def subsets(links: Iterable[Links]) -> Iterator[set[tuple[int, int]]]:
    """Yield every subset of the items, each of which is one or more links that fail together."""
    links = tuple(links)
    for count in range(len(links) + 1):
        for chosen in combinations(links, count):
            yield {link for each in chosen for link in each}


def has_hub(size: int, cuts: set[tuple[int, int]]) -> bool:
    """Return whether some member has two-way links to a quorum, counting itself."""
    members = range(1, size + 1)
    ways = {one: sum(not cuts & {(one, other), (other, one)} for other in members) for one in members}
    return max(ways.values()) >= QUORUMS[size]


def commits(group: Group) -> bool:
    """Return whether a write that is periodically proposed to the leader commits."""
    for _ in range(TICKS_MAX // STEP):
        leaders = [each.up for each in group.members.values() if each.up.role is Role.LEADER]
        before = {leader.id: leader.commit for leader in leaders}
        for leader in leaders:
            group.ask(leader.id, lambda node: node.propose(b"x", b"x"))
        group.run(STEP)
        if any(leader.commit > before[leader.id] for leader in leaders):
            return True
    return False


ONE_WAY_OF_THREE = list(subsets((link,) for link in permutations((1, 2, 3), 2)))
BOTH_WAYS_OF_FIVE = list(subsets((pair, pair[::-1]) for pair in combinations((1, 2, 3, 4, 5), 2)))


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["raft", "paxos"])
@pytest.mark.parametrize(
    ("size", "networks"), [(3, ONE_WAY_OF_THREE), (5, BOTH_WAYS_OF_FIVE[::16])], ids=["three", "five"]
)
def test_writes_commit_despite_broken_links(
    rule: str, size: int, networks: list[set[tuple[int, int]]]
) -> None:
    members = [str(number) for number in range(1, size + 1)]
    for seed, cuts in enumerate(networks, 1):
        if not has_hub(size, cuts):
            continue
        group = make_group([*members, f"seed={seed}", f"election={rule}"])
        for number in group.members:
            group.start(number)
        group.do(1, lambda node: node.campaign())
        group.settle()
        group.cuts = cuts
        group.run(STEP)  # Wait until the leader has checked its quorum.

        assert commits(group), f"cut: {sorted(cuts)}, seed {seed}"
