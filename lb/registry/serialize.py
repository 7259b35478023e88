"""
Converts dataclasses to and from JSON-compatible ("plain") values, using their type hints.

Fields that have their default value are omitted. Adding a field with a default therefore does not
change how older values are read or written, and different versions compute the same hash for the
same state. Defaults and field names must never change; `tests/registry/recorded.json` pins them.
"""

from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from enum import StrEnum
from functools import cache
from operator import attrgetter
from types import NoneType
from typing import Annotated, Any, Literal, cast, get_args, get_origin, get_type_hints

from lb.support.json_types import JsonDict

Converter = Callable[[Any], Any]
Codec = tuple[Converter | None, Converter | None]  # (encoder, decoder); None means no conversion.


def to_dict(value: Any) -> JsonDict:
    """Convert a dataclass instance to a dict, omitting fields that have their default value."""
    cls: Any = type(value)
    return cast(JsonDict, _make_encoder(cls, full=False)(value))


def to_full_dict(value: Any) -> Any:
    """
    Convert a dataclass instance to a dict with all of its fields, for external consumers.

    The result is `Any` so that a caller can use it as the `TypedDict` that has those fields.
    """
    cls: Any = type(value)
    return _make_encoder(cls, full=True)(value)


def from_dict[T](cls: type[T], data: JsonDict) -> T:
    """
    Build an instance of `cls` from the result of `to_dict`.

    Malformed input raises KeyError, TypeError, ValueError or AttributeError.
    """
    return cast(T, _make_decoder(cast(Any, cls))(data))


@cache
def _make_encoder(cls: type, *, full: bool) -> Converter:
    required, optional = [], []
    for name, default, (write, _) in _field_codecs(cls, full=full):
        if full or default is MISSING:
            required.append((name, write))
        else:
            optional.append((name, default, write))

    def write_fields(value: Any) -> JsonDict:
        data = {}
        for name, write in required:
            given = getattr(value, name)
            data[name] = given if write is None else write(given)
        for name, default, write in optional:
            given = getattr(value, name)
            if given is not default and given != default:
                data[name] = given if write is None else write(given)
        return data

    return write_fields


@cache
def _make_decoder(cls: type) -> Converter:
    readers = {name: read for name, _, (_, read) in _field_codecs(cls, full=False)}

    def read_fields(data: JsonDict) -> Any:
        given = {}
        for name, value in data.items():
            read = readers[name]
            given[name] = value if read is None else read(value)
        return cls(**given)

    return read_fields


def _field_codecs(cls: type, *, full: bool) -> list[tuple[str, Any, Codec]]:
    """Return the name, default value and (encoder, decoder) of each field."""
    hints = get_type_hints(cls, include_extras=True)
    found = []
    for each in fields(cls):
        default = each.default if each.default_factory is MISSING else each.default_factory()
        found.append((each.name, default, _codec_for(hints[each.name], full)))
    return found


def _codec_for(hint: Any, full: bool) -> Codec:
    origin, args = get_origin(hint), get_args(hint)
    if NoneType in args:
        return _optional_codec(args, full)
    if origin is tuple:
        return _tuple_codec(args, full)
    if origin in (Mapping, Annotated):
        return _mapping_codec(hint, full)
    if is_dataclass(hint):
        return _make_encoder(cast(type, hint), full=full), _make_decoder(cast(type, hint))
    if hasattr(hint, "from_dict"):
        return hint.to_dict, hint.from_dict
    is_enum = isinstance(hint, type) and issubclass(hint, StrEnum)  # Serialised as a string.
    return None, hint if is_enum else None


def _mapping_codec(hint: Any, full: bool) -> Codec:
    if get_origin(hint) is Mapping:
        write, read = _codec_for(get_args(hint)[1], full)
        return write and _map_values(write), _map_values(read) if read else dict
    mapping, name = get_args(hint)  # Keyed by an attribute of its values, so stored as a list.
    item_type, key = get_args(mapping)[1], attrgetter(name)
    write, read = _make_encoder(item_type, full=full), _make_decoder(item_type)
    return (
        lambda found: [*map(write, found.values())],
        lambda data: {key(value): value for value in map(read, data)},
    )


def _map_values(convert: Converter) -> Converter:
    return lambda found: {key: convert(value) for key, value in found.items()}


def _optional_codec(args: tuple[Any, ...], full: bool) -> Codec:
    literals = [literal for each in args if get_origin(each) is Literal for literal in get_args(each)]
    [item_type] = [each for each in args if each is not NoneType and get_origin(each) is not Literal]
    write, read = _codec_for(item_type, full)
    return (
        write and (lambda value: None if value is None else write(value)),
        read and (lambda data: data if data is None or data in literals else read(data)),
    )


def _tuple_codec(args: tuple[Any, ...], full: bool) -> Codec:
    if args[-1] is Ellipsis:
        write, read = _codec_for(args[0], full)
        return (
            write and (lambda value: [*map(write, value)]),
            (lambda data: tuple(map(read, data))) if read else tuple,
        )
    codecs = [_codec_for(each, full) for each in args]

    def convert(values: Any, direction: int) -> list[Any]:
        pairs = zip(values, codecs, strict=True)
        return [do(value) if (do := codec[direction]) else value for value, codec in pairs]

    return lambda value: convert(value, 0), lambda data: tuple(convert(data, 1))
