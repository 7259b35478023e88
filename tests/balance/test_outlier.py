"""Outlier detection: ejection limits and ejection duration."""

import random

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.balance.outlier import (
    EJECT_MAX_S,
    EJECTION_RESET_S,
    JITTER,
    TRIAL_DELAY_S,
    Ejection,
    Ejections,
    ejection_refusal_reason,
)
from lb.model import Outlier
from lb.support.typed_json import from_json

RULE = Outlier(errors=3, eject=10.0, ejected_max=0.5)
NO_JITTER = random.Random()
NO_JITTER.uniform = lambda a, b: a  # type: ignore[method-assign]


@pytest.mark.parametrize(
    ("pool", "ejected", "share", "words"),
    [
        ("a b", "", 0.5, ""),
        ("a b c d", "b", 0.5, ""),
        ("a b c d", "a b", 0.5, ""),  # A backend does not count against itself.
        ("a b c d", "b c", 0.5, "outlier.ejected_max is reached: 2 of 4 backends are already ejected"),
        ("a b c", "b", 0.5, "outlier.ejected_max is reached: 1 of 3 backends are already ejected"),
        ("a b c d e f g h i j", "", 0.01, ""),  # One ejection is always allowed.
        ("a b", "", 0.0, "outlier.ejected_max is 0%"),
        ("a", "", 1.0, "it is the last healthy backend"),
        ("a b", "b", 1.0, "it is the last healthy backend"),
        ("a b-", "", 1.0, "it is the last healthy backend"),  # b fails its health check.
        ("a b- c", "", 0.5, ""),
        ("b c", "", 0.5, "it receives no traffic"),
        ("a b c d", "x y z", 0.5, ""),  # The ejected backends have left the pool.
    ],
)
def test_ejection_limits(pool: str, ejected: str, share: float, words: str) -> None:
    well = {name.rstrip("-"): not name.endswith("-") for name in pool.split()}
    assert ejection_refusal_reason("a", well, ejected.split(), share) == words


def eject(ejections: Ejections, now: float, *, jitter: random.Random = NO_JITTER) -> Ejection:
    made = ejections.eject("a", "connect", 0, rule=RULE, pool={"a": True, "b": True}, now=now, rng=jitter)
    assert isinstance(made, Ejection)
    return made


def test_repeated_ejections_last_longer() -> None:
    ejections = Ejections()
    lasted = []
    now = 0.0
    for _ in range(40):
        made = eject(ejections, now)
        lasted.append(made.until - made.since)
        now = made.until
    assert lasted[:3] == [10.0, 20.0, 30.0]
    assert lasted[-1] == EJECT_MAX_S


def test_a_late_report_changes_nothing() -> None:
    ejections = Ejections()
    made = eject(ejections, 0.0)
    assert eject(ejections, 9.9) is made


def test_ejection_count_is_kept_until_it_expires() -> None:
    ejections = Ejections()
    eject(ejections, 0.0)
    assert ejections.uneject("a", 10.0) is not None
    assert eject(ejections, 20.0).count == 2
    ejections.uneject("a", 40.0)
    assert eject(ejections, 40.0 + EJECTION_RESET_S).count == 1
    ejections.uneject("a", 1000.0)
    assert eject(ejections, 1001.0).count == 2
    assert ejections.uneject("b", 50.0) is None


def test_failed_trial_ejects_again_regardless_of_the_cap() -> None:
    ejections = Ejections()
    made = eject(ejections, 0.0)
    again = ejections.eject("a", "status", 1, rule=RULE, pool={"a": True}, now=made.until, rng=NO_JITTER)
    assert isinstance(again, Ejection)
    assert (again.count, again.cause, again.slot) == (2, "status", 1)


def test_reporting_worker_runs_the_first_trial() -> None:
    made = eject(Ejections(), 0.0)
    assert not made.is_trial_due(0, 9.9)
    assert made.is_trial_due(0, 10.0)
    assert not made.is_trial_due(1, 10.0)
    assert made.is_trial_due(1, 10.0 + TRIAL_DELAY_S)


def test_ejections_survive_serialization() -> None:
    ejections = Ejections()
    eject(ejections, 0.0)
    ejections.uneject("a", 10.0)
    eject(ejections, 11.0)
    again = from_json(Ejections, orjson.loads(orjson.dumps(ejections)))
    assert again.active == ejections.active
    again.uneject("a", 31.0)
    assert eject(again, 32.0).count == 3


def test_removed_backends_are_forgotten() -> None:
    ejections = Ejections()
    eject(ejections, 0.0)
    assert not ejections.forget_endpoints_except({"a", "b"})
    assert ejections.forget_endpoints_except({"b"})
    assert ejections.active == {}
    assert eject(ejections, 1.0).count == 1


Events = st.lists(
    st.tuples(st.sampled_from("abcdef"), st.sampled_from(["fail", "end"]), st.floats(0.0, 30.0)), max_size=60
)


@given(Events, st.floats(0.0, 1.0), st.sets(st.sampled_from("abcdef")), st.integers())
def test_ejection_cap_holds_and_one_backend_remains(
    events: list[tuple[str, str, float]], share: float, ill: set[str], seed: int
) -> None:
    rule = Outlier(ejected_max=share)
    pool = {name: name not in ill for name in "abcdef"}
    ejections, rng, now = Ejections(), random.Random(seed), 0.0
    for address, what, later in events:
        now += later
        if what == "end":
            ejections.uneject(address, now)
            continue
        made = ejections.eject(address, "connect", 0, rule=rule, pool=pool, now=now, rng=rng)
        if isinstance(made, Ejection) and made.since == now:
            seconds = made.until - now
            longest = min(rule.eject * made.count, EJECT_MAX_S)
            assert longest - 1e-6 <= seconds <= longest * (1 + JITTER) + 1e-6
        out = ejections.active
        assert len(out) <= max(1, int(share * len(pool) + 1e-9))
        assert not out or any(well and name not in out for name, well in pool.items())
        assert share or not out


@pytest.mark.parametrize(
    ("cause", "pauses"), [("status", [1, 2, 3]), ("timeout", [1, 5, 9]), ("abandoned", [1, 5, 9])]
)
def test_default_ejection_starts_brief_and_does_so_again_after_a_recovery(
    cause: str, pauses: list[int]
) -> None:
    ejections, now, rng = Ejections(), 0.0, random.Random(1)
    for _ in range(2):
        for pause in pauses:
            ejection = ejections.eject(
                "a", cause, 0, rule=Outlier(), pool={"a": True, "b": True}, now=now, rng=rng
            )
            assert isinstance(ejection, Ejection)
            assert pause <= ejection.until - now <= 1.25 * pause
            assert ejection.until < ejection.any_trial_at <= ejection.until + min(5, 1.25 * pause)
            now = ejection.until
        ejections.uneject("a", now)
        now += 31


@pytest.mark.parametrize(
    ("started", "now", "is_trial"), [(5.0, 15.0, True), (4.9, 15.0, False), (5.0, 14.9, False)]
)
def test_trial_starts_during_the_ejection_and_ends_after_it(
    started: float, now: float, is_trial: bool
) -> None:
    assert eject(Ejections(), 5.0).is_decided_by(started, now) is is_trial


def test_removed_backend_loses_its_count_of_ejections() -> None:
    ejections = Ejections()
    eject(ejections, 0.0)
    ejections.uneject("a", 10.0)

    assert not ejections.forget_endpoints_except({"b"})
    assert eject(ejections, 11.0).count == 1
