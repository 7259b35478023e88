"""The rule that chooses between two cookie secrets, and their file format."""

from itertools import combinations

import pytest

from lb.storage.cookie_secret import CookieSecret, parse_cookie_secret, replacement_for

A, B = "a" * 64, "b" * 64


def test_latest_replacement_wins_and_otherwise_the_oldest_secret() -> None:
    ascending = [
        CookieSecret(0, 20, B),
        CookieSecret(0, 10, A),
        CookieSecret(0, 10, B),
        CookieSecret(30, 30, B),
        CookieSecret(40, 40, A),
    ]
    for loser, winner in combinations(ascending, 2):
        assert winner.supersedes(loser)
        assert not loser.supersedes(winner)


def test_replacement_wins_although_the_clock_went_back() -> None:
    current = CookieSecret(500, 500, B)
    assert replacement_for(current, 100, A).supersedes(current)


def test_secret_is_in_its_file_but_not_in_its_repr() -> None:
    secret = CookieSecret(1, 2, A)
    assert parse_cookie_secret(secret.encode()) == secret
    assert A not in repr(secret)


@pytest.mark.parametrize("text", ["", "0 0 ", f"0 0 {A[1:]}", f"-1 0 {A}", f"{'9' * 17} 0 {A}"])
def test_damaged_secret_is_not_used(text: str) -> None:
    assert parse_cookie_secret(text) is None
