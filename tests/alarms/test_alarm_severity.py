"""When an alarm is less severe than others of its kind."""

from dataclasses import replace

import pytest

from alarms.test_member_view import OUTAGE, status
from lb.alarms.severity import lower_severities

WORKS, FAILS = (("shop",), ()), (("shop",), ("shop",))
Reports = dict[str, tuple[tuple[str, ...], tuple[str, ...]]]


@pytest.mark.parametrize(
    ("live", "holder", "reports", "has_clients", "expected"),
    [
        ("abc", "a", {"a": WORKS, "b": FAILS}, False, "warning"),
        ("abc", "", {"a": WORKS}, False, "warning"),
        ("abc", "a", {"a": WORKS}, True, "critical"),
        ("abc", "c", {"a": WORKS}, False, "critical"),
        ("abc", "a", {"a": FAILS, "b": WORKS}, False, "critical"),
        ("abc", "a", {"a": ((), ())}, False, "critical"),
        ("abc", "a", {}, False, "critical"),
        ("bc", "b", {"a": WORKS}, False, "critical"),
    ],
)
def test_an_outage_is_critical_unless_it_is_known_to_spare_the_clients(
    live: str, holder: str, reports: Reports, has_clients: bool, expected: str
) -> None:
    cluster = replace(status(live, holder), upstream_reports=reports)

    [finding] = lower_severities([OUTAGE], cluster, "c", (), lambda _: has_clients)

    assert finding.severity == expected
