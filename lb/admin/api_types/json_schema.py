"""Generates JSON Schemas (draft 2020-12, as in OpenAPI 3.1) from the types in `api_types`."""

from collections.abc import Mapping, Sequence
from inspect import cleandoc
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NotRequired, Required, Union, get_args, get_origin, get_type_hints

from lb.support.json_types import JsonDict

SCALARS: dict[object, JsonDict] = {
    str: {"type": "string"},
    int: {"type": "integer", "format": "int64"},  # Go and Java clients default to 32 bits.
    float: {"type": "number", "format": "double"},  # A 32-bit float cannot hold a Unix time.
    bool: {"type": "boolean"},
    NoneType: {"type": "null"},
    Any: {},
}


class SchemaKeywords:
    """Schema keywords for a field, as `Annotated` metadata. Unlike a dict, this is hashable."""

    def __init__(self, **keywords: object) -> None:
        self.keywords = keywords


class AlsoAccepts(SchemaKeywords):
    """A further type that a request may use for a field. The schema shows only the preferred type."""

    def __init__(self, hint: object) -> None:
        super().__init__()
        self.hint = hint


def schema_for(hint: Any, components: JsonDict) -> JsonDict:
    """
    Return the schema for a type hint.

    Args:
        hint: A JSON scalar type, a list, a dict, a union, a `Literal` of strings or a `TypedDict`.
            In `Annotated`, a string is the description and `SchemaKeywords` adds constraints.
        components: The named schemas. Each `TypedDict` is added under its class name, and the
            result refers to it with `$ref`.
    """
    origin, args = get_origin(hint), get_args(hint)
    if origin in (Annotated, Required, NotRequired):
        schema = schema_for(args[0], components)
        for each in args[1:]:
            schema = schema | ({"description": each} if isinstance(each, str) else each.keywords)
        return schema
    if origin in (Union, UnionType):
        return {"anyOf": [schema_for(each, components) for each in args]}
    if origin in (list, Sequence):
        return {"type": "array", "items": schema_for(args[0], components)}
    if origin in (dict, Mapping):
        return {"type": "object", "additionalProperties": schema_for(args[1], components) or True}
    if origin is Literal:
        return {"type": "string", "enum": list(args)}
    return SCALARS[hint] if hint in SCALARS else _add_component(hint, components)


def _add_component(cls: Any, components: JsonDict) -> JsonDict:
    """Add the schema of a `TypedDict` to `components`, and return a reference to it."""
    name = cls.__name__
    if name not in components:
        hints = get_type_hints(cls, include_extras=True)
        components[name] = {
            "type": "object",
            "description": cleandoc(cls.__doc__ or ""),
            "properties": {key: schema_for(hint, components) for key, hint in hints.items()},
            "required": [key for key in hints if key in cls.__required_keys__],
            # Handlers reject unknown request fields, but later versions may add response fields.
            "additionalProperties": not cls.__module__.endswith(".request_bodies"),
        }
    return {"$ref": f"#/components/schemas/{name}"}
