"""Voters that work, but cannot reach each other."""

from dataclasses import replace

import pytest

from lb.cluster.log.status import ClusterStatus, MemberStatus
from lb.cluster.membership.broken_links import LASTING_S, BrokenLinks
from lb.cluster.membership.calls import IdentityReport, InstanceReport, ReplicationProgress, StatusReport


def report(*unreached: str, **contacts_ms: int) -> StatusReport:
    progress = {name: ReplicationProgress(1, ago) for name, ago in contacts_ms.items()}
    return StatusReport(
        IdentityReport(""), InstanceReport(), 0.0, progress=progress, unreached_voters=unreached
    )


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ({"b": report(), "c": report()}, ()),
        ({"b": report(), "c": report("b")}, (("b", "c"),)),
        ({"b": report(c=100)}, (("a", "c"),)),
        ({"b": report("c", c=60_000)}, ()),
        (
            {"b": report("c"), "c": replace(report("a", "b"), identity=IdentityReport("c", halted="halted"))},
            (),
        ),
    ],
    ids=["intact", "between others", "own", "dead voter", "halted voter"],
)
def test_only_a_lasting_gap_between_working_voters_counts(
    reports: dict[str, StatusReport], expected: object
) -> None:
    links = BrokenLinks()
    for now, found in ((0.0, ()), (LASTING_S - 1, ()), (LASTING_S, expected)):
        links.observe("a", set("abc"), reports, now)
        assert links.found == found


@pytest.mark.parametrize(
    ("voters", "broken", "tolerance"),
    [("abc", [], 1), ("abc", ["bc"], 0), ("abcde", ["ab"], 2), ("abcde", ["ab", "ac"], 1)],
)
def test_failure_tolerance_counts_broken_links(voters: str, broken: list[str], tolerance: int) -> None:
    members = tuple(MemberStatus(name, "", "voter", 0) for name in voters)
    links = tuple(map(tuple, broken))
    status = ClusterStatus("g", "leader", "a", 1, 1, 1, 1, True, "ok", members=members, broken_links=links)

    assert status.failure_tolerance == tolerance
