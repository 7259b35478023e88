"""
Faster versions of `dataclass` and `replace`.

`dataclasses` compiles up to six methods for each class, which would take a fifth of an instance's
start. Here only `__init__` is compiled, and all classes share the other methods.

A frozen dataclass is also slow to create, because it sets each field with a separate call. Here only
the type checker enforces `frozen`, so the classes that plugins receive use `dataclasses` instead.
"""

import dataclasses
from collections.abc import Callable
from functools import cache
from operator import attrgetter
from reprlib import recursive_repr
from typing import TYPE_CHECKING, Any

__all__ = ["dataclass", "replace"]

if TYPE_CHECKING:
    from dataclasses import dataclass, replace
else:

    def dataclass(*, frozen: bool = False, slots: bool = False, kw_only: bool = False) -> Any:
        """Like `dataclasses.dataclass`, but `frozen` only makes the class hashable."""
        methods = {"__eq__": _equals, "__hash__": _hash if frozen else None, "__repr__": _repr}

        def decorate(cls: type) -> type:
            for name in methods.keys() - vars(cls).keys():
                setattr(cls, name, methods[name])
            return dataclasses.dataclass(cls, eq=False, repr=False, slots=slots, kw_only=kw_only)

        return decorate

    def replace(value: Any, /, **changes: Any) -> Any:
        """Like `dataclasses.replace`, for classes whose fields are all positional."""
        cls = type(value)
        fields_of, positions = _getter_and_positions(cls)
        fields = [*fields_of(value)]
        for name, new in changes.items():
            fields[positions[name]] = new
        return cls(*fields)

    @cache
    def _getter_and_positions(cls: type) -> tuple[attrgetter, dict[str, int]]:
        names = cls.__match_args__
        assert len(names) == len(dataclasses.fields(cls)) > 1, (
            "internal error: a dataclass field has no place"
        )
        return attrgetter(*names), {name: position for position, name in enumerate(names)}

    def _equals(self: Any, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        compared = _compared_fields(type(self))
        return compared(self) == compared(other)

    def _hash(self: Any) -> int:
        return hash(_compared_fields(type(self))(self))

    @recursive_repr()
    def _repr(self: Any) -> str:
        shown = (
            f"{each.name}={getattr(self, each.name)!r}" for each in dataclasses.fields(self) if each.repr
        )
        return f"{type(self).__qualname__}({', '.join(shown)})"

    @cache
    def _compared_fields(cls: type) -> Callable[[Any], tuple[object, ...]]:
        """Return a function that reads the fields that take part in comparisons, as a tuple."""
        names = [each.name for each in dataclasses.fields(cls) if each.compare]
        if len(names) > 1:  # With fewer names, `attrgetter` does not return a tuple.
            return attrgetter(*names)
        return lambda value: tuple([getattr(value, name) for name in names])
