"""
Faster versions of `dataclass` and `replace`, at a third of the cost, for frequently made values.

Each cluster write creates about fifty such values on every member. A frozen dataclass is slow
because it sets each field with a separate call, so here only the type checker enforces `frozen`.
"""

from __future__ import annotations

import dataclasses
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any

__all__ = ["dataclass", "replace"]

if TYPE_CHECKING:
    from dataclasses import dataclass, replace
else:

    def dataclass(*, frozen: bool = False, **options: Any) -> Any:
        """Like `dataclasses.dataclass`, but `frozen` only makes the class hashable."""
        return dataclasses.dataclass(unsafe_hash=frozen, **options)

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
