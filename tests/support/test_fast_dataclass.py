"""
`lb.support.fast_dataclass` behaves like `dataclasses`, except in how it enforces immutability.
"""

import dataclasses
import itertools
from typing import Any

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


def declare(decorator: Any, fields: dict[str, Any], *, frozen: bool, **members: Any) -> Any:
    namespace = {"__annotations__": dict.fromkeys(fields, object), **members}
    namespace |= {name: dataclasses.field(**options) for name, options in fields.items()}
    return decorator(frozen=frozen, slots=True)(type("Value", (), namespace))


@pytest.mark.parametrize(
    "fields", [{}, {"a": {}}, {"a": {}, "b": {}}, {"a": {"compare": False}, "secret": {"repr": False}}]
)
def test_shared_methods_agree_with_the_generated_ones(fields: dict[str, Any]) -> None:
    def results(decorator: Any) -> list[object]:
        cls, other = (declare(decorator, fields, frozen=True) for _ in range(2))
        arguments = list(itertools.product((1, 2), repeat=len(fields)))
        values = [kind(*each) for kind in (cls, other) for each in arguments]
        return [*map(repr, values), *map(hash, values), *(a == b for a in values for b in values)]

    assert results(dataclass) == results(dataclasses.dataclass)


def test_a_class_that_is_not_frozen_is_not_hashable() -> None:
    with pytest.raises(TypeError, match="unhashable"):
        hash(declare(dataclass, {}, frozen=False)())


def test_a_class_keeps_its_own_methods() -> None:
    assert repr(declare(dataclass, {"secret": {}}, frozen=True, __repr__=lambda _: "hidden")(1)) == "hidden"


def test_replace_copies_the_other_fields() -> None:
    before = Place(1, 2, (3,))
    assert replace(before, term=5) == Place(1, 5, (3,))
    assert before == Place(1, 2, (3,))


def test_field_without_a_slot_is_not_silently_lost() -> None:
    with pytest.raises(AssertionError, match="place"):
        replace(Named(index=1, term=2), term=3)
