"""What has become of a request, and who counts that as a failure."""

from math import inf

import pytest

from lb.balance.verdict import Verdict, fails_deploy, has_failed, is_answer, judge, suggests_backlog
from lb.telemetry.request_record import OUTCOME_DESCRIPTIONS


@pytest.mark.parametrize(
    ("outcome", "status", "waited_s", "timeout_s", "verdict"),
    [
        ("ok", 200, 9, 1, Verdict.SERVED),
        ("ok", 399, 0, inf, Verdict.SERVED),
        ("ok", 400, 9, 1, Verdict.REJECTED),
        ("ok", 498, 0, inf, Verdict.REJECTED),
        ("ok", 429, 0, inf, Verdict.THROTTLED),
        ("ok", 500, 0, inf, Verdict.ERROR),
        ("backend_status", 404, 0, inf, Verdict.REJECTED),
        ("backend_status", 503, 0, inf, Verdict.ERROR),
        ("ok", 504, 0, inf, Verdict.TIMED_OUT),
        ("ok", 503, 0.95, 1, Verdict.TIMED_OUT),
        ("ok", 499, 0.01, 0.01, Verdict.TIMED_OUT),
        ("ok", 499, 0.5, 1, Verdict.CANCELLED),
        ("ok", 408, 0, 0, Verdict.CANCELLED),
        ("client_closed", 499, 0, inf, Verdict.CANCELLED),
        ("client_closed", 499, 0.1, inf, Verdict.ABANDONED),
        ("client_closed", 499, 0.1, 0.2, Verdict.ABANDONED),
        ("client_closed", 499, 0.1, 0.1, Verdict.TIMED_OUT),
        ("client_timeout", 408, 0, inf, Verdict.CANCELLED),
        ("client_timeout", 408, 0.1, 5, Verdict.TIMED_OUT),
        ("backend_timeout", 504, 0.1, inf, Verdict.TIMED_OUT),
        ("backend_timeout", 200, 0, inf, Verdict.BROKEN),
        ("backend_reset", 502, 1, inf, Verdict.BROKEN),
        ("queue_timeout", 503, 1, inf, Verdict.ERROR),
        ("plugin_error", 500, 0, inf, Verdict.ERROR),
        ("denied", 403, 1, inf, Verdict.CANCELLED),
        ("shutdown", 200, 0, inf, Verdict.CANCELLED),
    ],
)
def test_verdict(outcome: str, status: int, waited_s: float, timeout_s: float, verdict: Verdict) -> None:
    assert judge(outcome, status, waited_s, timeout_s) is verdict


@pytest.mark.parametrize("outcome", OUTCOME_DESCRIPTIONS)
def test_every_5xx_has_failed(outcome: str) -> None:
    assert has_failed(judge(outcome, 503), 0.0)


@pytest.mark.parametrize(
    ("verdict", "waited_s", "readers"),
    [
        (Verdict.SERVED, 99, ""),
        (Verdict.REJECTED, 99, ""),
        (Verdict.CANCELLED, 99, ""),
        (Verdict.THROTTLED, 0, "deploy"),
        (Verdict.THROTTLED, 99, "deploy limit"),
        (Verdict.ERROR, 0, "metrics deploy"),
        (Verdict.ERROR, 0.5, "metrics deploy limit"),
        (Verdict.BROKEN, 0, "metrics deploy"),
        (Verdict.BROKEN, 99, "metrics deploy"),
        (Verdict.TIMED_OUT, 0, "metrics deploy"),
        (Verdict.TIMED_OUT, 0.5, "metrics deploy limit"),
        (Verdict.ABANDONED, 0.4, ""),
        (Verdict.ABANDONED, 0.8, "limit"),
        (Verdict.ABANDONED, 0.9, "metrics limit"),
        (Verdict.ABANDONED, 2.9, "metrics limit"),
        (Verdict.ABANDONED, 3, "metrics deploy limit"),
    ],
)
def test_who_counts_a_failure(verdict: Verdict, waited_s: float, readers: str) -> None:
    rules = {"metrics": has_failed, "deploy": fails_deploy, "limit": suggests_backlog}

    assert [name for name, rule in rules.items() if rule(verdict, waited_s)] == readers.split()


def test_only_a_working_backend_gives_an_answer() -> None:
    assert [each for each in Verdict if is_answer(each)] == [Verdict.SERVED, Verdict.REJECTED]
