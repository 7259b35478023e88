"""Conclusions drawn from the status that members report."""

from harness.peer_reports import status_report
from lb.cluster.membership.member_monitor import describe_clock_skew


def test_clock_skew_is_reported() -> None:
    clocks = {"c": 4_600.0, "b": 940.0, "d": 998.0}
    reports = {name: status_report(wall_time=at) for name, at in clocks.items()}

    assert "b is 60 s behind, c is 3600 s ahead;" in describe_clock_skew(reports, 1_000.0)
    assert "each of b, d is 60 s behind, c is" in describe_clock_skew(reports | {"d": reports["b"]}, 1_000.0)
    assert describe_clock_skew({"d": reports["d"]}, 1_000.0) == ""
