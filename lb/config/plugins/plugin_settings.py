"""
Validates a plugin's settings (the keys next to `use`) against the plugin's `Config`.

`Config` is a plain dataclass, so that workers need nothing else. This module converts it to a
`Section`, which gives it the same units, errors and hints as the rest of the config file.
"""

import dataclasses
import json
import sys
import types
import typing
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Annotated, Any, Final, Literal

from pydantic import Field, create_model
from pydantic_core import ErrorDetails, ValidationError

from lb.config.plugins.plugin_secrets import FILE_DESCRIPTIONS, PluginSecrets, settings_with_file_form
from lb.config.values.http_types import ClaimValues, HeaderName, Network, Number, Rate, UrlPath
from lb.config.values.quantities import Duration, Percentage, Size
from lb.config.values.secrets import DUMP_PLAINTEXT, NonEmptySecret, UnhashedSecret
from lb.config.values.section import File, Section
from lb.config.values.value_types import (
    AcceptScalarAsList,
    Choice,
    FileName,
    Flag,
    Integer,
    PublicText,
    Text,
    ValueType,
    schema_allowing_env_variable,
)
from lb.plugin import Plugin
from lb.plugin.config_types import ParserTag, Secret, SecretOrEmpty
from lb.plugin.loader import PLUGIN_FAILURES, PluginError, build_config, field_types, format_error

SECRET_CHARS_MAX: Final = 16_384  # Some secrets are long tokens.
INT_MAX: Final = 2**53
RESERVED_KEYS: Final = ("use", "on_error", "id")  # reserved keys of every plugin entry
RESERVED_PREFIXES: Final = ("_", "model_")  # name prefixes that pydantic reserves
VALUE_TYPES: Final[dict[str, ValueType]] = {
    "duration": Duration(),
    "size": Size(),
    "share": Percentage(),
    "rate": Rate(),
    "secret": NonEmptySecret(SECRET_CHARS_MAX),
    "secret_or_empty": UnhashedSecret(SECRET_CHARS_MAX),
    "served": PublicText(multiline=True, allow_empty=True),
    "file": FileName(allow_empty=True),
    "served_file": FileName(),
    "header_name": HeaderName(allow_star=True),
    "network": Network(),
    "url_path": UrlPath(),
    "claim_values": ClaimValues(),
}

SCALAR_TYPES: Final[dict[Any, Any]] = {
    str: Annotated[str, Text(multiline=True, allow_empty=True)],
    int: Annotated[int, Integer(-INT_MAX, INT_MAX)],
    float: Annotated[float, Number()],
    bool: Annotated[bool, Flag()],
}


class NoSettings(Section):
    """The section of a plugin without a `Config`, which accepts no settings."""

    noun = "this plugin"


def build_settings_section(cls: type[Plugin[Any]]) -> type[Section]:
    """Build the section for a plugin's settings. Raises PluginError if `Config` is unusable."""
    if cls.Config is None:
        return NoSettings
    for each in dataclasses.fields(cls.Config):
        if each.name in RESERVED_KEYS:
            raise PluginError(
                f"{cls.Config.__qualname__}.{each.name} cannot be a setting: {each.name} is a"
                " reserved key of every plugin entry",
                "rename the field",
            )
    return _section_from_dataclass(cls.Config, f"plugin {cls.name}")


def check_settings(
    cls: type[Plugin[Any]], raw: Mapping[str, Any], directory: str = ""
) -> dict[str, Any] | list[ErrorDetails]:
    """
    Return a plugin's settings as plain values with defaults, or a list of validation errors.

    Relative file names are resolved against `directory`, and secret files are read.
    The values include secrets. A ValueError from the plugin's `__post_init__` becomes an error for
    the whole table, which has it as its `cause`. Raises PluginError if the `Config` class itself is faulty.
    """
    with _reporting_faulty_config(cls):
        return _validate_settings(cls, raw, directory)


def with_secrets_from_files(
    cls: type[Plugin[Any]], raw: Mapping[str, Any], secrets: PluginSecrets
) -> dict[str, Any]:
    """Return settings as written, but with their secret files read. Raises PluginError."""
    with _reporting_faulty_config(cls):
        build_settings_section(cls)  # This rejects the types that no setting can have.
        return dict(secrets.fill(cls.Config, dict(raw)))


@contextmanager
def _reporting_faulty_config(cls: type[Plugin[Any]]) -> Iterator[None]:
    try:
        yield
    except PluginError:
        raise
    except PLUGIN_FAILURES as error:  # such as unresolvable types, or defaults that raise
        file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
        raise PluginError.from_failure(f"{cls.__name__}.Config cannot be used", error, file) from None


def _validate_settings(
    cls: type[Plugin[Any]], raw: Mapping[str, Any], directory: str
) -> dict[str, Any] | list[ErrorDetails]:
    section = build_settings_section(cls)
    secrets = PluginSecrets(directory)
    settings = secrets.fill(cls.Config, dict(raw))
    if secrets.reader.findings:
        return [_error_details(each.path, each.message, each.hint) for each in secrets.reader.findings]
    try:
        parsed = section.model_validate(settings, context={"folder": directory})
    except ValidationError as error:
        return error.errors(include_url=False, include_input=False)
    values = parsed.model_dump(context=DUMP_PLAINTEXT)
    json.dumps(values)  # Workers receive JSON, so fail now on a default that is not serialisable.
    try:
        build_config(cls, values)
    except ValueError as error:
        return [_error_details((), str(error) or format_error(error), cause=error)]
    return values


def _error_details(
    location: tuple[str | int, ...], message: str, hint: str = "", cause: ValueError | None = None
) -> ErrorDetails:
    context = {"message": message, "hint": hint, "at": (), "cause": cause}
    return {"type": "accord", "loc": location, "msg": message, "input": None, "ctx": context}


def secret_setting_paths(cls: type[Plugin[Any]]) -> list[str]:
    """Return the dotted paths of secret settings. `*` matches any list index or table key."""
    return annotated_setting_paths(cls, "secret")


def annotated_setting_paths(cls: type[Plugin[Any]], *kinds: str) -> list[str]:
    """Return the paths of settings marked with any of `kinds`, in the format of `secret_setting_paths`."""
    marks = [ParserTag(type_) for type_ in kinds]
    return [] if cls.Config is None else list(_walk_annotated_paths(cls.Config, marks, ""))


def _walk_annotated_paths(type_: Any, marks: list[ParserTag], path: str) -> Iterator[str]:
    origin, inner = typing.get_origin(type_), typing.get_args(type_)
    if origin is Annotated and any(mark in inner for mark in marks):
        yield path
    elif isinstance(type_, type) and dataclasses.is_dataclass(type_):
        for name, hint in field_types(type_).items():
            yield from _walk_annotated_paths(hint, marks, f"{path}.{name}" if path else name)
    elif origin in (list, dict):
        yield from _walk_annotated_paths(inner[-1], marks, f"{path}.*")
    else:
        for each in inner:
            yield from _walk_annotated_paths(each, marks, path)


@lru_cache(maxsize=256)
def _section_from_dataclass(config: type, noun: str) -> type[Section]:
    hints = field_types(config)
    fields: dict[str, Any] = {}
    for each in dataclasses.fields(config):
        if each.name.startswith(RESERVED_PREFIXES):
            raise PluginError(
                f"{config.__qualname__}.{each.name} is not a valid setting name",
                f"setting names must not start with {' or '.join(RESERVED_PREFIXES)}",
            )
        hint = hints[each.name]
        if each.default == "" and hint in (Secret, Secret | None):
            hint = SecretOrEmpty  # The default shows that the plugin expects an empty value.
        type_ = _to_pydantic_type(hint, f"{config.__qualname__}.{each.name}", noun)
        info: dict[str, Any] = {"description": str(each.metadata.get("description", ""))}
        if keywords := each.metadata.get("schema"):
            info["json_schema_extra"] = {"allOf": [schema_allowing_env_variable(keywords)]}
        if each.default_factory is not dataclasses.MISSING:
            info["default_factory"] = each.default_factory
        elif each.default is not dataclasses.MISSING:
            info["default"] = each.default
        fields[each.name] = (type_, Field(**info))
    for name, shape in settings_with_file_form(config).items():
        # `PluginSecrets` replaces this key before validation, so the plugin never receives it.
        description = FILE_DESCRIPTIONS[shape].format(name)
        fields[f"{name}_file"] = (File | None, Field(default=None, description=description, exclude=True))
    with warnings.catch_warnings():
        # A setting named `copy` or `json` shadows a pydantic method, which is unused here.
        warnings.simplefilter("ignore", UserWarning)
        model = create_model(config.__qualname__, __base__=Section, **fields)
    model.noun = noun
    return model


def _to_pydantic_type(type_: Any, where: str, noun: str) -> Any:
    """Map a type that a plugin declares to the annotated type that validates it."""
    inner = typing.get_args(type_)
    if typing.get_origin(type_) is Annotated:
        marks = [mark for mark in inner[1:] if isinstance(mark, ParserTag)]
        if marks:
            return Annotated[inner[0], VALUE_TYPES[marks[0].parser]]
        return _to_pydantic_type(inner[0], where, noun)
    if isinstance(type_, type) and dataclasses.is_dataclass(type_):
        return _section_from_dataclass(type_, noun)
    found = SCALAR_TYPES.get(type_) or _generic_to_pydantic_type(type_, where, noun)
    if found is None:
        raise PluginError(
            f"{where} has a type that cannot be set in a config file",
            "use str, int, float, bool, a Literal of strings, a list, dict[str, ...], a dataclass,"
            " or a type from lb.plugin",
        )
    return found


def _generic_to_pydantic_type(type_: Any, where: str, noun: str) -> Any:
    """Like `_to_pydantic_type`, for optional, list, dict and Literal types. Return None for others."""
    origin, inner = typing.get_origin(type_), typing.get_args(type_)
    if origin in (typing.Union, types.UnionType) and types.NoneType in inner and len(inner) == 2:
        known = next(each for each in inner if each is not types.NoneType)
        return _to_pydantic_type(known, where, noun) | None
    if origin is list:
        return Annotated[list[_to_pydantic_type(inner[0], where, noun)], AcceptScalarAsList()]  # type: ignore[misc]
    if origin is dict and inner[0] is str:
        return dict[str, _to_pydantic_type(inner[1], where, noun)]  # type: ignore[misc]
    if origin is Literal and all(isinstance(each, str) for each in inner):
        return Annotated[str, Choice(tuple(inner))]
    return None
