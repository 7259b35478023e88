"""
`lb.support.fast_dataclass` behaves like `dataclasses`, except in how it enforces immutability.
"""

from __future__ import annotations

import dataclasses

import pytest

from lb.support.fast_dataclass import dataclass, replace


@dataclass(frozen=True, slots=True)
class Place:
    index: int
    term: int = 1
    more: tuple[int, ...] = dataclasses.field(default=())


@dataclass(frozen=True, slots=True, kw_only=True)
class Named:
    index: int
    term: int


def test_values_compare_and_hash_by_their_fields() -> None:
    assert Place(1, 2) == Place(1, 2) != Place(2, 2)
    assert len({Place(1, 2), Place(1, 2), Place(2, 2)}) == 2


def test_replace_copies_the_other_fields() -> None:
    before = Place(1, 2, (3,))
    assert replace(before, term=5) == Place(1, 5, (3,))
    assert before == Place(1, 2, (3,))


def test_field_without_a_slot_is_not_silently_lost() -> None:
    with pytest.raises(AssertionError, match="place"):
        replace(Named(index=1, term=2), term=3)
