"""
Converts parsed JSON to dataclasses, by field name.

Unknown fields are ignored and absent ones get their defaults, so that two versions can exchange
values. Types are not checked: use this only for data from the instance's own processes.
"""

from collections.abc import Callable
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from types import UnionType
from typing import Any, cast, get_args, get_origin, get_type_hints


def from_json[T](kind: type[T], data: object) -> T:
    """
    Convert `data`, which may be modified, to an instance of `kind`.

    Raises:
        TypeError: A field without a default is absent, or `kind` has a container whose item type is
            unknown. The latter is true of every data class in a compiled module.
    """
    value: T = _converter(cast("Any", kind))(data)
    return value


def prepare_converter(kind: type) -> None:
    """Build what `from_json` needs for `kind` now, so that forked processes share it."""
    _converter(kind)


def non_default_fields(value: Any) -> dict[str, Any]:
    """Return those fields of a data class instance that `from_json` needs in order to restore it."""
    defaults = _defaults(cast("Any", type(value)))
    return {name: found for name, default in defaults if (found := getattr(value, name)) != default}


@cache
def _defaults(kind: Any) -> list[tuple[str, object]]:
    return [
        (each.name, each.default if each.default_factory is MISSING else each.default_factory())
        for each in fields(kind)
    ]


@cache
def _converter(kind: Any) -> Callable[[Any], Any]:
    if isinstance(kind, type) and is_dataclass(kind):
        return _dataclass_converter(kind)
    if kind in (list, tuple, dict):
        raise TypeError(
            f"internal error: the items of a bare `{kind.__name__}` cannot be converted; declare their"
            " type, in a module that is not compiled"
        )
    origin = get_origin(kind)
    if origin not in (UnionType, list, tuple, dict):
        return _identity
    read = _converter(get_args(kind)[1 if origin is dict else 0])
    if read is _identity:
        return tuple if origin is tuple else _identity
    converters: dict[object, Callable[[Any], Any]] = {
        UnionType: lambda data: None if data is None else read(data),  # Always `X | None`.
        list: lambda data: list(map(read, data)),
        tuple: lambda data: data if isinstance(data, tuple) else tuple(map(read, data)),  # A tuple is done.
        dict: lambda data: {key: read(value) for key, value in data.items()},
    }
    return converters[origin]


def _dataclass_converter(kind: Any) -> Callable[[Any], Any]:
    hints = get_type_hints(kind)
    readers = {each.name: _converter(hints[each.name]) for each in fields(kind)}
    converters = [(name, read) for name, read in readers.items() if read is not _identity]

    def make(data: dict[str, Any]) -> Any:
        for name in data.keys() - readers.keys():
            del data[name]
        for name, read in converters:
            if name in data:
                data[name] = read(data[name])
        return kind(**data)

    return make


def _identity(data: Any) -> Any:
    return data
