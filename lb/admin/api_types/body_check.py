"""
Checks a request body against its type in `request_bodies`, from which its published schema also comes.

The check covers the names and JSON types of fields, at any depth. The handlers and the registry check the
values, because they can give better hints. Unlike pydantic, this check stops at the first fault, so a body
with 100,000 faults costs no more than a valid one.
"""

from functools import cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    Required,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from lb.admin.api_types.json_schema import AlsoAccepts
from lb.admin.api_types.problem_details import BadRequest
from lb.config.values.value_types import whole_float_to_int
from lb.support.error_text import did_you_mean, truncate_for_error
from lb.support.json_types import JsonDict

_TYPE_NAMES: Final[dict[type, str]] = {
    str: "a string",
    int: "an integer",
    bool: "true or false",
    list: "a list",
    dict: "an object",
}


def check_body[T](body: JsonDict, kind: type[T]) -> T:
    """
    Return `body` as a `kind`, with whole floats such as `3.0` converted where an integer is declared.

    Raises:
        BadRequest: A field is unknown, missing or of the wrong type.
    """
    return cast("T", _check_fields(body, kind, ""))


def _check_fields(given: JsonDict, kind: Any, prefix: str) -> JsonDict:
    declared = _fields_of(kind)
    for name in given:
        if name not in declared:
            shown = truncate_for_error(name)
            hint = did_you_mean(shown, declared) or f"valid fields: {', '.join(declared)}"
            raise BadRequest(f'unknown field "{prefix}{shown}"', hint)
    if missing := kind.__required_keys__ - given.keys():
        raise BadRequest(f'the field "{prefix}{min(missing)}" is required')
    return {name: _check_value(value, declared[name], prefix + name) for name, value in given.items()}


def _check_value(given: object, hint: Any, path: str) -> object:
    forms = _forms_of(hint)
    if object in forms:
        return given
    value: Any = whole_float_to_int(given)
    form = forms.get(type(value))
    if form is None:
        expected = " or ".join(_TYPE_NAMES[each] for each in forms if each is not NoneType)
        raise BadRequest(f'the field "{path}" must be {expected}')
    origin, args = get_origin(form), get_args(form)
    if origin is Literal and value not in args:
        raise BadRequest(f'the field "{path}" must be one of {", ".join(args)}')
    if origin is list:
        return [_check_value(each, args[0], f"{path}[{index}]") for index, each in enumerate(value)]
    if origin is dict:
        return {key: _check_value(value[key], args[1], f"{path}.{truncate_for_error(key)}") for key in value}
    return _check_fields(value, form, f"{path}.") if is_typeddict(form) else value


@cache
def _fields_of(kind: Any) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


@cache
def _forms_of(hint: Any) -> dict[type, Any]:
    """Return the alternatives that a type hint allows, by the Python type of their JSON values."""
    origin, args = get_origin(hint), get_args(hint)
    if origin in (Annotated, Required):
        args = (args[0], *(each.hint for each in args[1:] if isinstance(each, AlsoAccepts)))
    elif origin not in (Union, UnionType):
        return {_json_type(hint): hint}
    return {json_type: form for each in args for json_type, form in _forms_of(each).items()}


def _json_type(hint: Any) -> Any:
    if is_typeddict(hint):
        return dict
    origin = get_origin(hint)
    return str if origin is Literal else origin or hint
