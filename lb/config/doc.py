"""Key documentation for `lb config doc`, the JSON Schema, and display of the active config."""

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches
from textwrap import wrap
from typing import Any, Literal, get_args, get_origin

from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from lb.config import toml_writer as toml
from lb.config.migration_hints import KEYS
from lb.config.schema import Backend, Config, RouteCache, Section, Target, Use
from lb.config.section import keys_of, section_in
from lb.config.value_types import Choice, Kind
from lb.errors import OperatorError

WIDTH = 88
REQUIRED = "none (required)"
HOST_NAME = "the host name"
INCLUDE = (
    'Additional config files or glob patterns, relative to this file, such as "conf.d/*.toml".'
    " Each table must be defined in only one file."
)


def describe(key: str) -> str:
    """
    Return the documentation of a key such as `listener.timeouts.idle`.

    The key may include a name: `listener.web.timeouts.idle`. For a table the result lists its keys,
    and for an empty key the top-level tables. Raises OperatorError if the key is unknown.
    """
    if key == "include":
        return f"include\n  {INCLUDE}\n  type: list; each item: string"
    section: type[Section] = Config
    field: FieldInfo | None = None
    seen: list[str] = []
    parts = [part for part in key.split(".") if part]
    while parts:
        part = parts.pop(0)
        if part in section.later:
            return f"{key}\n  Not yet supported."
        field = keys_of(section).get(part)
        if field is None:
            raise _unknown(key, part, section)
        seen.append(part)
        inner = section_in(field.annotation)
        if inner is None:
            if parts:
                raise _unknown(key, parts[0], section)
            return "\n".join(_key_lines(".".join(seen), field))
        known = {*keys_of(inner), *inner.later}
        if get_origin(field.annotation) is dict and parts and parts[0] not in known:
            del parts[0]  # Skip the name of a listener, route or upstream.
        section = inner
    return "\n".join(_section_lines(".".join(seen), section, field))


def keys() -> list[str]:
    """List every key in the form that `describe` accepts, for shell completion and tests."""
    return [*_keys("", Config), "include"]


def json_schema() -> dict[str, Any]:
    """Return a JSON Schema of the file, for editors."""
    schema = Config.model_json_schema()
    schema["title"] = "lb.toml"
    for section in _sections(Config):
        place = schema if section is Config else schema["$defs"][section.__name__]
        for field in section.model_fields.values():
            if field.alias:
                place["properties"].pop(field.alias, None)
        for name, field in keys_of(section).items():
            kind = _kind(field)
            if kind is not None and "default" in place["properties"][name]:
                # pydantic emits plain seconds and bytes, but the file requires units.
                place["properties"][name]["default"] = kind.written(field.default)
    schema["properties"]["include"] = {
        "description": INCLUDE,
        "anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}],
    }
    # Short forms: a string for a backend or plugin, and a boolean for a route's cache.
    for section, short in ((Backend, "string"), (Use, "string"), (RouteCache, "boolean")):
        table = schema["$defs"][section.__name__]
        schema["$defs"][section.__name__] = {"anyOf": [{"type": short}, table]}
    return schema


def show(config: Config) -> str:
    """Render a config as TOML, with defaults and without secrets."""
    return toml.write(without_secrets(config))


def without_secrets(config: Config) -> dict[str, Any]:
    """Return a config as plain values, omitting secrets that are empty or come from a file."""
    plain = config.model_dump(mode="json")
    for table in (plain["cluster"] or {}, *plain["admin"]["tokens"]):
        for key in ("secret", "token", "store_password"):
            if key in table and (table.get(f"{key}_file") or not table[key]):
                del table[key]
    return plain


def _keys(prefix: str, section: type[Section]) -> Iterator[str]:
    for name, field in keys_of(section).items():
        yield prefix + name
        inner = section_in(field.annotation)
        if inner is not None and name != "upstream_defaults":  # It repeats the keys of an upstream.
            yield from _keys(f"{prefix}{name}.", inner)


def _sections(section: type[Section]) -> Iterator[type[Section]]:
    yield section
    for field in section.model_fields.values():
        inner = section_in(field.annotation)
        if inner is not None:
            yield from _sections(inner)


def _key_lines(key: str, field: FieldInfo) -> Iterator[str]:
    yield key
    yield from _wrapped(field.description or "")
    yield f"  type: {_type_words(field)}"
    default = _default(field)
    yield f"  default: {default}" if default else "  default: none"
    for example in field.examples or ():
        yield f"  example: {key.rpartition('.')[2]} = {toml.value(example)}"
    if isinstance(field.json_schema_extra, dict) and field.json_schema_extra.get("restart"):
        yield "  Changing this key requires a restart."


def _section_lines(key: str, section: type[Section], field: FieldInfo | None) -> Iterator[str]:
    named = field is not None and get_origin(field.annotation) is dict
    yield f"[{key}.NAME]" if named else key or "lb.toml"
    yield from _wrapped((field and field.description) or (section.__doc__ or "").strip())
    for example in (field and field.examples) or ():
        yield f"  example: {key.rpartition('.')[2]} = {toml.value(example)}"
    yield "  keys:"
    width = max(len(name) for name in keys_of(section))
    for name, inner in keys_of(section).items():
        yield f"    {name:<{width}}  {inner.description}"


def _wrapped(text: str) -> list[str]:
    return wrap(text, WIDTH, initial_indent="  ", subsequent_indent="  ")


def _default(field: FieldInfo) -> str:
    """Render a field's default as TOML, or return an empty string if it has none."""
    if field.is_required():
        return REQUIRED
    if field.default is None:
        return ""
    if field.default is PydanticUndefined:
        return HOST_NAME
    if isinstance(field.default, Section):
        return toml.value(field.default.model_dump(mode="json"))
    kind = _kind(field)
    plain = field.default if kind is None else kind.write(field.default)
    return toml.value(plain)


def _type_words(field: FieldInfo) -> str:
    if Target in get_args(field.annotation):
        return "name, or table of names and percentages"
    kind = _kind(field)
    if kind is not None:
        return kind.describe()
    for annotation in (field.annotation, *get_args(field.annotation)):
        arguments = get_args(annotation)
        if get_origin(annotation) is Literal:
            return Choice(arguments).describe()
        if get_origin(annotation) is list:
            return f"list; each item: {_words_in(arguments[0])}"
        if get_origin(annotation) is dict:
            return f"table; keys: {_words_in(arguments[0])}; values: {_words_in(arguments[1])}"
    return _words_in(field.annotation)


def _words_in(annotation: Any) -> str:
    found = [each.describe() for each in _kinds_in(annotation)]
    return " or ".join(dict.fromkeys(found)) or "table"


def _kind(field: FieldInfo) -> Kind | None:
    """Find a scalar field's `Kind`, in its metadata or inside a `... | None` union."""
    direct = [each for each in field.metadata if isinstance(each, Kind)]
    for argument in get_args(field.annotation):
        direct += [each for each in getattr(argument, "__metadata__", ()) if isinstance(each, Kind)]
    return direct[0] if direct and get_origin(field.annotation) not in {list, dict} else None


def _kinds_in(annotation: Any) -> Iterator[Kind]:
    yield from (each for each in getattr(annotation, "__metadata__", ()) if isinstance(each, Kind))
    for argument in get_args(annotation):
        yield from _kinds_in(argument)


def _unknown(key: str, part: str, section: type[Section]) -> OperatorError:
    known = keys()
    near = get_close_matches(part, [each.rpartition(".")[2] for each in known], n=1)
    here = get_close_matches(part, list(keys_of(section)), n=1)
    whole = [each for each in known if near and each.rpartition(".")[2] == near[0]]
    hint = 'run "lb config doc" to list all keys'
    nouns = [section.noun, "a route", "an upstream", "a listener"]
    habit = next((noun for noun in nouns if part in KEYS.get(noun, {})), None)
    if habit:
        hint = f"in {habit}, {KEYS[habit][part]}"
    elif here:
        hint = f'did you mean "{here[0]}"?'
    elif whole:
        hint = f"did you mean {' or '.join(whole[:3])}?"
    return OperatorError(f'unknown config key "{key}"', hint)
