"""Which of the queued requests goes first while clients give up."""

from math import inf

import pytest

from lb.balance import queue_order
from lb.balance.overload import patience
from lb.balance.record_table import RECORD_WORDS


@pytest.mark.parametrize(
    ("turns", "give_ups", "is_reversed"), [(0, 2, False), (0, 3, True), (100, 9, False), (100, 11, True)]
)
def test_the_newest_request_goes_first_once_a_tenth_of_the_clients_give_up(
    turns: int, give_ups: int, is_reversed: bool
) -> None:
    words = [0.0] * RECORD_WORDS
    for _ in range(turns):
        queue_order.record_turn(words, 100.0)
    for _ in range(give_ups):
        queue_order.record_give_up(words, 100.0)

    assert queue_order.is_newest_first(words, 109.0) is is_reversed
    assert not queue_order.is_newest_first(words, 111.0)


def test_a_request_goes_first_after_twice_the_average_patience() -> None:
    words = [0.0] * RECORD_WORDS
    assert patience.first_after_s(words) == inf

    patience.record_give_up(words, 2.0)
    assert patience.first_after_s(words) == 4

    patience.record_departure(words, 18.0)
    assert patience.first_after_s(words) == 6


def test_a_trial_admits_a_request_once_it_has_outlasted_the_clients_that_left_the_queue() -> None:
    words = [0.0] * RECORD_WORDS
    patience.record_give_up(words, 9.0)
    assert patience.admitted_after_s(words, 3.0) == inf

    patience.record_departure(words, 5.0)
    patience.record_departure(words, 1.0)
    assert (patience.admitted_after_s(words, 3.0), patience.admitted_after_s(words, 10.0)) == (6, 12)

    patience.forget_departures(words)
    assert patience.admitted_after_s(words, 3.0) == inf
