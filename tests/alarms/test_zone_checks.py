"""A zone counts as unreachable only if several of its machines are silent, and none responds."""

import pytest

from lb.alarms.zone_checks import Witness, zone_findings

SILENT = [Witness("b", "10.0.2.1", responds=False), Witness("b", "10.0.2.2", responds=False)]


@pytest.mark.parametrize(
    ("witnesses", "own_zone", "lost"),
    [
        (SILENT, "a", ["b"]),
        ([*SILENT, Witness("a", "10.0.1.1", responds=True)], "", ["b"]),
        ([*SILENT, Witness("b", "10.0.2.3", responds=True)], "a", []),
        ([SILENT[0], SILENT[0]], "a", []),
        (SILENT, "b", []),
        (SILENT, "", []),
    ],
)
def test_lost_zones(witnesses: list[Witness], own_zone: str, lost: list[str]) -> None:
    assert [each.subject for each in zone_findings(witnesses, own_zone)] == lost
