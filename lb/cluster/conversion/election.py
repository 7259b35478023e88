"""
Chooses the one member whose converted log the new cluster starts from.

A converted member never votes in the old cluster again. Once a majority of the old voters is converted, the
old cluster can commit nothing more, and the newest of their logs has every acknowledged change. This is the
argument of a Raft election, so a dead voter delays nothing.

Each member backs the newest log that it has seen, and stores that choice before others can read it. It
withdraws from a candidate only after that candidate has backed another member, which is final. Two members
can therefore never both count a majority.

The new cluster's ID shows which cluster it succeeds, because no other cluster has the acknowledged changes.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import field, replace
from hashlib import sha256
from typing import Final

from lb.support.fast_dataclass import dataclass

MARK_LENGTH: Final = 12  # The number of characters of a cluster ID that identify its predecessor.


@dataclass(frozen=True, slots=True)
class Candidate:
    """A member of the old cluster, with the term and the index of its log's last entry."""

    member: int
    name: str
    address: str
    term: int
    index: int

    @property
    def rank(self) -> tuple[int, int, int]:
        """Orders logs by how new they are. The ID breaks ties."""
        return self.term, self.index, self.member


@dataclass(frozen=True, slots=True)
class Ballot:
    """
    What a converted member tells the others.

    Attributes:
        cluster: The old cluster's ID.
        choice: The candidate that it backs, at first itself.
        is_intact: Its log has lost no entry that it has acknowledged, as far as is known.
    """

    cluster: str
    own: Candidate
    choice: Candidate
    is_intact: bool = True


@dataclass(frozen=True, slots=True)
class ConvertedLog:
    """
    What remains of a converted log until its member has joined the new cluster.

    Attributes:
        voters: The member IDs of the voters after the log's last entry, by name.
        addresses: The addresses of all other members, by name.
        is_removed: The old cluster has removed this member.
    """

    ballot: Ballot
    voters: Mapping[str, int] = field(default_factory=dict)
    addresses: Mapping[str, str] = field(default_factory=dict)
    is_removed: bool = False


def choose(own: Ballot, others: Iterable[Ballot]) -> Ballot:
    """Return this member's ballot after it has seen those of the members that respond."""
    ballots = [own, *(each for each in others if each.cluster == own.cluster)]
    has_given_up = {each.own.member: each.choice != each.own for each in ballots}
    if own.choice != own.own and not has_given_up.get(own.choice.member):
        return own  # The candidate may have counted this member already.
    return replace(own, choice=max((each.choice for each in ballots), key=lambda each: each.rank))


def missing_voters(log: ConvertedLog, others: Iterable[Ballot], without_log: Collection[str]) -> list[str]:
    """
    Return the names of the voters that this member, as a candidate, still waits for. None means that it wins.

    Args:
        without_log: The names of the instances that respond, but have no old log. They may have acknowledged
            entries, so they count only if no voter at all is missing.
    """
    backers = {each.own.member: each for each in (log.ballot, *others) if each.choice == log.ballot.own}
    votes = sum(member in backers and backers[member].is_intact for member in log.voters.values())
    if 2 * votes > len(log.voters):
        return []
    absent = (name for name, member in log.voters.items() if member not in backers)
    return sorted(name for name in absent if name not in without_log)


def successor_id(old: str, random_id: str) -> str:
    """Turn a new cluster ID into one for a cluster that continues the converted cluster `old`."""
    return random_id[:-MARK_LENGTH] + _mark(old)


def is_successor(cluster: str, old: str) -> bool:
    """Return whether the cluster with the ID `cluster` was formed from a converted log of `old`."""
    return cluster.endswith(_mark(old))


def _mark(cluster: str) -> str:
    return sha256(cluster.encode()).hexdigest()[:MARK_LENGTH]
