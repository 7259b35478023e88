"""The soak's checks of the PHP site notice wrong runs, and no fault excuses them."""

from dataclasses import replace

import pytest

from soak.__main__ import InjectedFault, evaluate
from soak.clients import Failure
from soak.faults import FAULTS
from soak.php_site import UPSTREAM, Visit, audit

LINE = "one ann 2000"
POST = Visit("one", "POST", LINE, 10.0, 11.0, is_acknowledged=True)
UNANSWERED, GET = replace(POST, is_acknowledged=False), replace(POST, method="GET")
DENIED = replace(UNANSWERED, line="")


def excuses(failure: Failure) -> list[str]:
    """Return the faults that explain a failure if they overlap it."""
    return [each.name for each in FAULTS if not evaluate([InjectedFault(each, 5.0, 20.0)], [failure])[1]]


@pytest.mark.parametrize(
    ("visit", "runs"), [(POST, [LINE]), (UNANSWERED, [LINE]), (UNANSWERED, []), (DENIED, [])]
)
def test_correct_runs_pass(visit: Visit, runs: list[str]) -> None:
    assert list(audit([visit], ["other bob 0", *runs])) == []


@pytest.mark.parametrize(
    ("visit", "runs"),
    [
        pytest.param(POST, [], id="lost"),
        pytest.param(POST, [LINE, LINE], id="twice"),
        pytest.param(UNANSWERED, [LINE, LINE], id="twice without a response"),
        pytest.param(POST, ["one bob 2000"], id="another user"),
        pytest.param(GET, [LINE, "one forged 2000"], id="another user in a retry"),
        pytest.param(UNANSWERED, ["one ann 100"], id="part of the body"),
        pytest.param(DENIED, [LINE], id="despite a rule"),
    ],
)
def test_no_fault_explains_a_wrong_run(visit: Visit, runs: list[str]) -> None:
    [failure] = audit([visit], runs)

    assert excuses(failure) == []


def test_only_a_killed_pool_explains_a_repeated_get_or_a_failed_post() -> None:
    [repeated] = audit([GET], [LINE, LINE])

    assert excuses(repeated) == excuses(Failure(10.0, 11.0, "POST", "502", UPSTREAM)) == ["a PHP pool killed"]
    assert excuses(Failure(10.0, 11.0, "GET", "401", UPSTREAM)) == [], "a session was lost"
