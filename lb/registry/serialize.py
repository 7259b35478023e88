"""
Converts dataclasses to and from JSON-compatible ("plain") values, using their type hints.

Fields that have their default value are omitted. Adding a field with a default therefore does not
change how older values are read or written, and different versions compute the same hash for the
same state. Defaults and field names must never change; `tests/registry/recorded.json` pins them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from enum import StrEnum
from functools import cache
from operator import attrgetter
from types import NoneType
from typing import Annotated, Any, Literal, TypeVar, cast, get_args, get_origin, get_type_hints

Plain = dict[str, Any]
Turn = Callable[[Any], Any]
Turns = tuple[Turn | None, Turn | None]  # (encoder, decoder); None means no conversion.
T = TypeVar("T")


def to_plain(value: Any) -> Plain:
    """Convert a dataclass instance to a dict, omitting fields that have their default value."""
    kind: Any = type(value)
    return cast(Plain, _writer(kind, whole=False)(value))


def whole_plain(value: Any) -> Plain:
    """Convert a dataclass instance to a dict with all of its fields, for external consumers."""
    kind: Any = type(value)
    return cast(Plain, _writer(kind, whole=True)(value))


def from_plain(kind: type[T], plain: Plain) -> T:
    """
    Build an instance of `kind` from the result of `to_plain`.

    Malformed input raises KeyError, TypeError, ValueError or AttributeError.
    """
    return cast(T, _reader(cast(Any, kind))(plain))


@cache
def _writer(kind: type, *, whole: bool) -> Turn:
    always, perhaps = [], []
    for name, default, (write, _) in _fields(kind, whole=whole):
        if whole or default is MISSING:
            always.append((name, write))
        else:
            perhaps.append((name, default, write))

    def write_fields(value: Any) -> Plain:
        plain = {}
        for name, write in always:
            given = getattr(value, name)
            plain[name] = given if write is None else write(given)
        for name, default, write in perhaps:
            given = getattr(value, name)
            if given is not default and given != default:
                plain[name] = given if write is None else write(given)
        return plain

    return write_fields


@cache
def _reader(kind: type) -> Turn:
    readers = {name: read for name, _, (_, read) in _fields(kind, whole=False)}

    def read_fields(plain: Plain) -> Any:
        given = {}
        for name, value in plain.items():
            read = readers[name]
            given[name] = value if read is None else read(value)
        return kind(**given)

    return read_fields


def _fields(kind: type, *, whole: bool) -> list[tuple[str, Any, Turns]]:
    """Return the name, default value and (encoder, decoder) of each field."""
    hints = get_type_hints(kind, include_extras=True)
    found = []
    for each in fields(kind):
        default = each.default if each.default_factory is MISSING else each.default_factory()
        found.append((each.name, default, _turns(hints[each.name], whole)))
    return found


def _turns(hint: Any, whole: bool) -> Turns:
    origin, inside = get_origin(hint), get_args(hint)
    if NoneType in inside:
        return _turns_of_optional(inside, whole)
    if origin is tuple:
        return _turns_of_tuple(inside, whole)
    if origin in (Mapping, Annotated):
        return _turns_of_mapping(hint, whole)
    if is_dataclass(hint):
        return _writer(cast(type, hint), whole=whole), _reader(cast(type, hint))
    if hasattr(hint, "from_plain"):
        return hint.to_plain, hint.from_plain
    is_word = isinstance(hint, type) and issubclass(hint, StrEnum)  # Serialised as a string.
    return None, hint if is_word else None


def _turns_of_mapping(hint: Any, whole: bool) -> Turns:
    if get_origin(hint) is Mapping:
        write, read = _turns(get_args(hint)[1], whole)
        return write and _by_key(write), _by_key(read) if read else dict
    mapping, name = get_args(hint)  # Keyed by an attribute of its values, so stored as a list.
    one, key = get_args(mapping)[1], attrgetter(name)
    write, read = _writer(one, whole=whole), _reader(one)
    return (
        lambda found: [*map(write, found.values())],
        lambda plain: {key(value): value for value in map(read, plain)},
    )


def _by_key(turn: Turn) -> Turn:
    return lambda found: {key: turn(value) for key, value in found.items()}


def _turns_of_optional(inside: tuple[Any, ...], whole: bool) -> Turns:
    words = [word for each in inside if get_origin(each) is Literal for word in get_args(each)]
    [one] = [each for each in inside if each is not NoneType and get_origin(each) is not Literal]
    write, read = _turns(one, whole)
    return (
        write and (lambda value: None if value is None else write(value)),
        read and (lambda plain: plain if plain is None or plain in words else read(plain)),
    )


def _turns_of_tuple(inside: tuple[Any, ...], whole: bool) -> Turns:
    if inside[-1] is Ellipsis:
        write, read = _turns(inside[0], whole)
        return (
            write and (lambda value: [*map(write, value)]),
            (lambda plain: tuple(map(read, plain))) if read else tuple,
        )
    turns = [_turns(each, whole) for each in inside]

    def turn(values: Any, way: int) -> list[Any]:
        pairs = zip(values, turns, strict=True)
        return [do(value) if (do := both[way]) else value for value, both in pairs]

    return lambda value: turn(value, 0), lambda plain: tuple(turn(plain, 1))
