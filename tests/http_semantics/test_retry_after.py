"""How the Retry-After of Accord's own errors grows."""

from lb.http.retry_after import OUTAGE_GAP_MAX_S, outage_start, retry_after_s


def test_a_client_that_follows_the_header_doubles_its_pauses_up_to_a_minute() -> None:
    started, last_error, now, pauses = 0.0, 0.0, 100.0, []
    for _ in range(9):
        started, last_error = outage_start(started, last_error, now), now
        pauses.append(retry_after_s(started, now))
        now += pauses[-1] + 0.01

    assert pauses == [1, 2, 4, 8, 16, 32, 60, 60, 60]


def test_an_error_long_after_the_last_one_starts_a_new_outage() -> None:
    now = 200.0 + OUTAGE_GAP_MAX_S + 1

    assert retry_after_s(outage_start(100.0, 200.0, now), now) == 1


def test_a_start_that_another_worker_has_just_recorded_gives_one_second() -> None:
    assert retry_after_s(101.5, 100.0) == 1
