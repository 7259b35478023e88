"""Conclusions drawn from the status that members report."""

from __future__ import annotations

from lb.cluster.member_monitor import describe_clock_skew


def test_clock_skew_is_reported() -> None:
    news = {"c": {"at": 4_600.0}, "b": {"at": 940.0}, "d": {"at": 998.0}, "old": {}}

    told = describe_clock_skew(news, 1_000.0)

    assert "b is 60 s behind, c is 3600 s ahead;" in told
    assert describe_clock_skew({"d": news["d"], "old": {}}, 1_000.0) == ""
