"""
Validates a plugin's settings (the keys next to `use`) against the plugin's `Config`.

`Config` is a plain dataclass, so that workers need nothing else. This module converts it to a
`Section`, which gives it the same units, errors and hints as the rest of the config file.
"""

from __future__ import annotations

import dataclasses
import json
import sys
import types
import typing
import warnings
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Annotated, Any, Final, Literal

from pydantic import Field, create_model
from pydantic_core import ErrorDetails, ValidationError

from lb.config.http_types import HeaderName, Network, Number, Rate, UrlPath
from lb.config.secrets import REVEALED, PlainSecret
from lb.config.section import Section
from lb.config.value_types import (
    Choice,
    Duration,
    Flag,
    Kind,
    OrOne,
    Served,
    Share,
    Size,
    Text,
    Whole,
)
from lb.plugin import Plugin
from lb.plugin.config_types import Marked
from lb.plugin.loader import FAILURES, PluginError, configure, described, hints_of, line_in

SECRET_CHARS_MAX: Final = 16_384  # Some secrets are long tokens.
WHOLE_MAX: Final = 2**53
OURS: Final = ("use", "on_error")  # reserved keys of every plugin entry
NO_KEYS: Final = ("_", "model_")  # name prefixes that pydantic reserves
KINDS: Final[dict[str, Kind]] = {
    "duration": Duration(),
    "size": Size(),
    "share": Share(),
    "rate": Rate(),
    "secret": PlainSecret(SECRET_CHARS_MAX),
    "served": Served(lines=True, empty=True),
    "served_file": Text(),
    "header_name": HeaderName(),
    "network": Network(),
    "url_path": UrlPath(),
}

PLAIN: Final[dict[Any, Any]] = {
    str: Annotated[str, Text(lines=True, empty=True)],
    int: Annotated[int, Whole(-WHOLE_MAX, WHOLE_MAX)],
    float: Annotated[float, Number()],
    bool: Annotated[bool, Flag()],
}


class NoSettings(Section):
    """The section of a plugin without a `Config`, which accepts no settings."""

    noun = "this plugin"


def section_for(cls: type[Plugin[Any]]) -> type[Section]:
    """Build the section for a plugin's settings. Raises PluginError if `Config` is unusable."""
    if cls.Config is None:
        return NoSettings
    for each in dataclasses.fields(cls.Config):
        if each.name in OURS:
            raise PluginError(
                f"{cls.Config.__qualname__}.{each.name} cannot be a setting: {each.name} is a"
                " reserved key of every plugin entry",
                "rename the field",
            )
    return _section(cls.Config, f"plugin {cls.name}")


def check(
    cls: type[Plugin[Any]], written: Mapping[str, Any]
) -> dict[str, Any] | list[ErrorDetails]:
    """
    Return a plugin's settings as plain values with defaults, or a list of validation errors.

    The values include secrets. A ValueError from the plugin's `__post_init__` becomes an error for
    the whole table. Raises PluginError if the `Config` class itself is faulty.
    """
    try:
        return _checked(cls, written)
    except PluginError:
        raise
    except FAILURES as error:  # such as unresolvable types, or defaults that raise
        file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
        raise PluginError(
            f"{cls.__name__}.Config cannot be used: {described(error)}",
            file=file,
            line=line_in(error, file),
        ) from None


def _checked(
    cls: type[Plugin[Any]], written: Mapping[str, Any]
) -> dict[str, Any] | list[ErrorDetails]:
    section = section_for(cls)
    try:
        read = section.model_validate(dict(written))
    except ValidationError as error:
        return error.errors(include_url=False, include_input=False)
    values = read.model_dump(context=REVEALED)
    json.dumps(values)  # Workers receive JSON, so fail now on a default that is not serialisable.
    try:
        configure(cls, values)
    except ValueError as error:
        message = str(error) or described(error)
        context = {"message": message, "hint": "", "at": ()}
        return [{"type": "accord", "loc": (), "msg": message, "input": None, "ctx": context}]
    return values


def secrets_of(cls: type[Plugin[Any]]) -> list[str]:
    """Return the dotted paths of secret settings. `*` matches any list index or table key."""
    return marked_in(cls, "secret")


def marked_in(cls: type[Plugin[Any]], *sorts: str) -> list[str]:
    """Return the paths of settings marked with any of `sorts`, in the format of `secrets_of`."""
    marks = [Marked(sort) for sort in sorts]
    return [] if cls.Config is None else list(_marked_in(cls.Config, marks, ""))


def _marked_in(sort: Any, marks: list[Marked], path: str) -> Iterator[str]:
    origin, inner = typing.get_origin(sort), typing.get_args(sort)
    if origin is Annotated and any(mark in inner for mark in marks):
        yield path
    elif isinstance(sort, type) and dataclasses.is_dataclass(sort):
        for name, hint in hints_of(sort).items():
            yield from _marked_in(hint, marks, f"{path}.{name}" if path else name)
    elif origin in (list, dict):
        yield from _marked_in(inner[-1], marks, f"{path}.*")
    else:
        for each in inner:
            yield from _marked_in(each, marks, path)


@lru_cache(maxsize=256)
def _section(config: type, noun: str) -> type[Section]:
    hints = hints_of(config)
    fields: dict[str, Any] = {}
    for each in dataclasses.fields(config):
        if each.name.startswith(NO_KEYS):
            raise PluginError(
                f"{config.__qualname__}.{each.name} is not a valid setting name",
                f"setting names must not start with {' or '.join(NO_KEYS)}",
            )
        sort = _kind_of(hints[each.name], f"{config.__qualname__}.{each.name}", noun)
        about = str(each.metadata.get("about", ""))
        if each.default_factory is not dataclasses.MISSING:
            fields[each.name] = (
                sort,
                Field(default_factory=each.default_factory, description=about),
            )
        elif each.default is not dataclasses.MISSING:
            fields[each.name] = (sort, Field(default=each.default, description=about))
        else:
            fields[each.name] = (sort, Field(description=about))
    with warnings.catch_warnings():
        # A setting named `copy` or `json` shadows a pydantic method, which is unused here.
        warnings.simplefilter("ignore", UserWarning)
        made = create_model(config.__qualname__, __base__=Section, **fields)
    made.noun = noun
    return made


def _kind_of(sort: Any, where: str, noun: str) -> Any:
    """Map a type that a plugin declares to the annotated type that validates it."""
    inner = typing.get_args(sort)
    if typing.get_origin(sort) is Annotated:
        marks = [mark for mark in inner[1:] if isinstance(mark, Marked)]
        if marks:
            return Annotated[inner[0], KINDS[marks[0].sort]]
        return _kind_of(inner[0], where, noun)
    if isinstance(sort, type) and dataclasses.is_dataclass(sort):
        return _section(sort, noun)
    found = PLAIN.get(sort) or _kind_of_several(sort, where, noun)
    if found is None:
        raise PluginError(
            f"{where} has a type that cannot be set in a config file",
            "use str, int, float, bool, a Literal of strings, a list, dict[str, ...], a dataclass,"
            " or a type from lb.plugin",
        )
    return found


def _kind_of_several(sort: Any, where: str, noun: str) -> Any:
    """Like `_kind_of`, for optional, list, dict and Literal types. Return None for others."""
    origin, inner = typing.get_origin(sort), typing.get_args(sort)
    if origin in (typing.Union, types.UnionType) and types.NoneType in inner and len(inner) == 2:
        known = next(each for each in inner if each is not types.NoneType)
        return _kind_of(known, where, noun) | None
    if origin is list:
        return Annotated[list[_kind_of(inner[0], where, noun)], OrOne()]  # type: ignore[misc]
    if origin is dict and inner[0] is str:
        return dict[str, _kind_of(inner[1], where, noun)]  # type: ignore[misc]
    if origin is Literal and all(isinstance(each, str) for each in inner):
        return Annotated[str, Choice(tuple(inner))]
    return None
