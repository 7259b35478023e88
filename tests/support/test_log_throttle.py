"""The log throttle allows one message per key and interval, and counts the others."""

from lb.support.log_throttle import KEYS_MAX, LogThrottle


def test_one_message_is_allowed_per_interval_and_the_others_are_counted() -> None:
    throttle = LogThrottle(60)

    assert [throttle.allow(now) for now in (0, 1, 59.9, 60)] == [True, False, False, True]
    assert throttle.suppressed == 2
    assert throttle.allow(120)
    assert throttle.suppressed == 0


def test_keys_are_throttled_separately() -> None:
    throttle = LogThrottle(60)

    assert [throttle.allow(0, key) for key in "abab"] == [True, True, False, False]


def test_reset_allows_the_next_message_and_reports_an_earlier_one() -> None:
    throttle = LogThrottle(60)
    assert throttle.would_allow(0)
    assert not throttle.reset()
    throttle.allow(0)

    assert (throttle.would_allow(59), throttle.would_allow(60)) == (False, True)
    assert throttle.reset()
    assert throttle.allow(1)


def test_only_expired_keys_are_forgotten() -> None:
    throttle = LogThrottle(60)
    for key in range(KEYS_MAX - 1):
        throttle.allow(0, key)
    throttle.allow(30, "recent")
    throttle.allow(60, "new")

    assert len(throttle._keys) == 2
    assert not throttle.allow(60, "recent")
