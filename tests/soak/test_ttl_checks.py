"""Test the lease and lock checkers: valid histories pass, and each violation is detected."""

import pytest

from soak.ttl_checks import Held, Lease, LeaseExpiry, check_leases, check_locks

LEASES = [Lease("u/a", 10, 5.0), Lease("u/a", 20, 25.0), Lease("u/b", 11, 99.0)]


@pytest.mark.parametrize(
    ("end", "wrong"),
    [
        (LeaseExpiry("u/a", 15, 6.0), False),
        (LeaseExpiry("u/a", 15, 4.0), True),
        (LeaseExpiry("u/a", 15, 22.0), False),  # A late event for the expiry of the first lease.
        (LeaseExpiry("u/a", 21, 22.0), True),
        (LeaseExpiry("u/a", 21, 26.0), False),
        (LeaseExpiry("u/c", 21, 0.0), False),
    ],
)
def test_early_lease_expiry_is_detected(end: LeaseExpiry, wrong: bool) -> None:
    assert bool(list(check_leases(LEASES, [end, end]))) is wrong


@pytest.mark.parametrize(
    ("second", "wrong"),
    [
        (Held("x", 8, 3.0, 4.0), False),
        (Held("x", 8, 1.5, 4.0), True),
        (Held("y", 8, 1.5, 4.0), False),
        (Held("x", 7, 3.0, 4.0), True),
        (Held("x", 6, 3.0, 4.0), True),  # A later holder has the smaller token.
    ],
)
def test_overlapping_holders_and_decreasing_tokens_are_detected(second: Held, wrong: bool) -> None:
    assert bool(list(check_locks([Held("x", 7, 1.0, 2.0), second]))) is wrong
