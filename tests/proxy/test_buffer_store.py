"""Choosing memory or disk to buffer data for slow clients, within limits."""

from __future__ import annotations

import pytest

from lb.proxy.bodies.buffer_store import Amount, Medium, place_of_next

NONE = Amount(0, 0)


@pytest.mark.parametrize(
    ("held", "all_held", "on_disk", "place"),
    [
        (NONE, NONE, False, Medium.MEMORY),
        (Amount(9, 0), Amount(99, 0), False, Medium.MEMORY),
        (Amount(10, 0), Amount(10, 0), False, Medium.DISK),  # its own memory allowance is full
        (NONE, Amount(100, 0), False, Medium.DISK),  # the worker's memory allowance is full
        (Amount(5, 5), Amount(5, 5), True, Medium.DISK),  # order is kept
        (Amount(10, 20), Amount(10, 20), True, Medium.NOWHERE),
        # new data must not overtake data on disk
        (Amount(5, 20), Amount(5, 20), True, Medium.NOWHERE),
        (Amount(10, 5), Amount(10, 200), True, Medium.NOWHERE),  # the worker's disk is full
        (NONE, Amount(100, 200), False, Medium.NOWHERE),
    ],
)
def test_next_buffer_medium_is_chosen_by_limits(
    held: Amount, all_held: Amount, on_disk: bool, place: Medium
) -> None:
    allowed, all_allowed = Amount(10, 20), Amount(100, 200)
    assert place_of_next(held, allowed, all_held, all_allowed, on_disk=on_disk) is place
