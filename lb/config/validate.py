"""
Validates a tree of plain values into a `Config`, or reports readable errors.

So that one run finds every error, invalid values are removed and the cross-table checks run on the
rest. Errors that only result from such a removal are suppressed.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import replace
from functools import cache
from typing import Any, get_args, get_origin

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from lb.config.cross_checks import NOT_SERVED, Finding, check, dangling
from lb.config.diagnostics import PROBLEMS_MAX, ConfigErrors, Problem
from lb.config.migration_hints import KEYS, TABLES
from lb.config.schema import Config, Section
from lb.config.secrets import Secret
from lb.config.section import keys_of, section_in
from lb.config.sources import ConfigFiles, Order
from lb.config.toml_positions import Path
from lb.config.value_types import FileName, Kind, nearest, shown
from lb.renames import new_config_key, renamed

FINDINGS_MAX = 1000  # Further errors are only counted.
SALVAGE_ROUNDS_MAX = 4
# Plugin settings that name files without being called `file` or `*_file`: those of `maintenance`.
SERVED_PLUGIN_FILES = ("page",)


def judge(files: ConfigFiles, folder: str) -> Config:
    """
    Return the validated `Config`, or raise ConfigErrors, including those in `files.problems`.

    Relative file names in the config are resolved against the directory `folder`.
    """
    findings = list(dangling(files.tree))
    config: Config | None = None
    rest: Config | None = None
    unread = 0
    try:
        rest = config = Config.model_validate(files.tree, context={"folder": folder})
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)
        findings += _findings(files.tree, details[:FINDINGS_MAX])
        unread = max(0, len(details) - FINDINGS_MAX)
        if not unread:
            rest = _salvage(files.tree)
    sound = config is not None and not files.problems and not findings
    if rest is not None:
        findings += check(rest, files.tree, sound=sound)
    if findings or files.problems:
        raise errors_of(files, findings, unread)
    assert config is not None, "internal error: the config failed to load without an error"
    return config


def errors_of(files: ConfigFiles, findings: list[Finding], unread: int = 0) -> ConfigErrors:
    """Sort and deduplicate errors, and locate the first ones. `unread` adds to the total."""
    found: dict[tuple[Order, str], Problem | Finding] = {
        (files.order_of(problem), problem.message): problem for problem in files.problems
    }
    for each in findings:
        if each.path not in files.unresolved:  # Otherwise an unset variable is the cause.
            found.setdefault((files.order(each.path, at_key=each.at_key), each.message), each)
    first = sorted(found.items(), key=lambda item: item[0])[:PROBLEMS_MAX]
    problems = [
        each
        if isinstance(each, Problem)
        else files.problem(
            each.path,
            each.message,
            each.hint,
            at_key=each.at_key,
            quoted=not (each.secret or is_secret(each.path)),
        )
        for _, each in first
    ]
    return ConfigErrors(map(files.without_variables, problems), len(found) + unread)


def section_at(path: Sequence[str | int]) -> type[Section]:
    """Return the innermost section class along a key path."""
    section: type[Section] = Config
    steps = iter(path)
    for part in steps:
        _, inner, named = _found(section, str(part))
        section = inner or section
        if named:
            next(steps, None)  # Skip the NAME in `listener.NAME`, which is not a schema key.
    return section


def is_secret(path: Path) -> bool:
    """Whether a key path is at or below a secret setting."""
    return _is(path, lambda kind: isinstance(kind, Secret))


def secrets_in(tree: Any, path: Path = ()) -> Iterator[str]:
    """Yield the values in `tree` that the schema marks as secrets."""
    inner = tree.items() if isinstance(tree, dict) else enumerate(tree)
    for key, value in inner:
        if isinstance(value, dict | list):
            yield from secrets_in(value, (*path, key))
        elif isinstance(value, str) and value and is_secret((*path, key)):
            yield value


def files_in(tree: Any, folder: str, path: Path = ()) -> Iterator[str]:
    """Yield the files that a config names, except those that are served to clients."""
    inner = tree.items() if isinstance(tree, dict) else enumerate(tree)
    for key, value in inner:
        place = (*path, key)
        if place[2:3] in (("files",), ("error_pages",)):
            continue
        if isinstance(value, dict | list):
            yield from files_in(value, folder, place)
        elif isinstance(value, str) and value and (is_file_name(place) or is_plugin_file(place)):
            yield os.path.join(folder, value)


def is_file_name(path: Path) -> bool:
    """Whether the schema declares the value at `path` to be the name of a file or directory."""
    return _is(path, lambda kind: isinstance(kind, FileName))


def is_plugin_file(path: Path, *, served: bool = False) -> bool:
    """
    Whether the value at `path` is a plugin setting that names a file, based on its key.

    Files that are meant for clients, such as a maintenance page, count only if `served` is true.
    """
    if path[:2] != ("plugins", "use") and path[2:3] != ("plugins",):
        return False
    keys = [part for part in path[2 if path[0] == "plugins" else 3 :] if isinstance(part, str)]
    key = keys[0] if keys else ""
    return key == "file" or key.endswith("_file") or (served and key in SERVED_PLUGIN_FILES)


def leaks(files: ConfigFiles, own: Set[str]) -> Iterator[Finding]:
    """Find variables through which a rollout would leak values. `own` are local secrets."""
    for path, values in files.rolled_variables.items():
        if _is(path, lambda kind: isinstance(kind, Kind) and kind.served):
            yield Finding(path, *NOT_SERVED)
        elif not own.isdisjoint(values):
            yield Finding(
                path,
                "this environment variable contains one of the instance's own secrets, which a"
                " rollout must not use",
                "use a different variable",
            )


def _is(path: Path, what: Callable[[object], bool]) -> bool:
    section: type[Section] = Config
    steps = iter(path)
    for part in steps:
        marks, inner, named = _found(section, str(part))
        if any(map(what, marks)):
            return True
        section = inner or section
        if named:
            next(steps, None)
    return False


@cache
def _found(section: type[Section], key: str) -> tuple[list[object], type[Section] | None, bool]:
    """Return a key's type annotations, its nested section, and whether that is keyed by name."""
    field = section.model_fields.get(key)
    if field is None:
        return [], None, False
    inner = section_in(field.annotation)
    marks = list(_marks((*field.metadata, field.annotation)))
    return marks, inner, inner is not None and get_origin(field.annotation) is dict


def _marks(sorts: Iterable[Any]) -> Iterator[object]:
    """Yield types with their metadata and arguments, without descending into sections."""
    for each in sorts:
        yield each
        yield from getattr(each, "__metadata__", ())
        yield from _marks(get_args(each))


def _findings(tree: dict[str, Any], errors: Sequence[ErrorDetails]) -> Iterator[Finding]:
    """Convert pydantic errors. A default that conflicts with an upstream is reported there."""
    found = [(each["loc"], _finding(tree, each)) for each in errors]
    alone = {finding.message for location, finding in found if location[0] == "upstream_defaults"}
    for location, finding in found:
        if finding.path[:1] != ("upstream_defaults",) or finding.message in alone:
            yield finding
        else:
            own, shared = _resolve(tree, location)[0], ".".join(map(str, finding.path))
            yield replace(
                finding,
                path=own,
                hint=f"{finding.hint}; {shared} also applies to this upstream",
                at_key=True,
            )


def _finding(tree: dict[str, Any], error: ErrorDetails) -> Finding:
    location, kind, context = error["loc"], error["type"], error.get("ctx", {})
    at = tuple(int(part) if part.isdigit() else part for part in context.get("at", ()))
    path, value = _written(tree, (*location, *at))
    section = section_at(path[:-1] if kind == "extra_forbidden" else path)
    match kind:
        case "accord":
            on_key = location[-1] == "[key]"
            return Finding(path, context["message"], context["hint"], at_key=on_key)
        case "extra_forbidden":
            return _unknown_key(path, section, value)
        case "missing":
            needed = location[-1]
            example = section.model_fields[str(needed)].examples or [""]
            hint = f"add {needed} = {shown(example[0])}"
            return Finding(path, f"{section.noun} requires {needed}", hint, at_key=True)
        case "too_short":
            return Finding(path, f"{section.noun} requires at least one {location[-1]}", "add one")
        case "model_type" | "dict_type" | "model_attributes_type":
            return Finding(path, f"{shown(value)} is not a table", _table_hint(path, section))
        case _:
            return Finding(path, f"{error['msg'][:1].lower()}{error['msg'][1:]}")


def _unknown_key(path: Path, section: type[Section], value: object) -> Finding:
    key = str(path[-1])
    if new := new_config_key(path):
        return Finding(path, renamed(key, new), f"write {new}", at_key=True)
    if key in section.later:
        return Finding(path, f'"{key}" is not yet supported', "remove it", at_key=True)
    hint = KEYS.get(section.noun, {}).get(key) or nearest(key, [*keys_of(section), *section.later])
    if not hint:
        # The key may belong in a nested table, such as header_size in limits.
        for name, field in section.model_fields.items():
            inner = section_in(field.annotation)
            if inner and key in inner.model_fields and get_origin(field.annotation) is not dict:
                hint = f'did you mean "{name}.{key}"?'
    if not hint and len(path) == 3 and _goes_on(value, section):
        hint = f'put a name that contains a dot in quotes: [{path[0]}."{path[1]}.{key}"]'
    return Finding(path, f'unknown key "{key}" in {section.noun}', hint, at_key=True)


def _goes_on(value: object, section: type[Section]) -> bool:
    """Whether an unknown key looks like the rest of a dotted name: [route.www.example]."""
    if not isinstance(value, dict):
        return False
    keys = keys_of(section)
    return not value or any(key in keys or isinstance(value[key], dict) for key in value)


def _table_hint(path: Path, section: type[Section]) -> str:
    if len(path) == 1 and path[0] in {"listener", "route", "upstream"}:
        return f"write [{path[0]}.NAME]"
    return f"write {path[-1]} = {TABLES.get(section.noun, '{ ... }')}"


def _resolve(tree: Any, location: Sequence[str | int]) -> tuple[Path, Any]:
    """
    Follow a pydantic error location through the tree, and return the path and value reached.

    Parts that the file lacks are skipped: union tags, the index of a single value written in place
    of a list, and the `address` of a backend written as a string.
    """
    path: Path = ()
    for part in location:
        match tree, part:
            case dict(), _ if part in tree:
                tree = tree[part]
            case list(), int() if part < len(tree):
                tree = tree[part]
            case _:
                continue
        path = (*path, part)
    return path, tree


def _written(tree: dict[str, Any], location: Sequence[str | int]) -> tuple[Path, Any]:
    """Resolve a location to where it was written, which may be `upstream_defaults`."""
    own = _resolve(tree, location)
    if location[:1] == ("upstream",) and "upstream_defaults" in tree:
        shared = _resolve(tree, ("upstream_defaults", *location[2:]))
        if len(shared[0]) >= len(own[0]) > 1:  # That path has no name, so equal length is deeper.
            return shared
    return own


def _salvage(tree: dict[str, Any]) -> Config | None:
    """Build a `Config` from the valid values only, or return None."""
    rest = copy.deepcopy(tree)
    for _ in range(SALVAGE_ROUNDS_MAX):
        try:
            return Config.model_validate(rest)
        except ValidationError as error:
            for each in error.errors(include_url=False):
                at = each.get("ctx", {}).get("at", ())
                _remove(rest, _written(rest, (*each["loc"], *at))[0])
    return None


def _remove(tree: dict[str, Any], path: Path) -> None:
    """Remove a value. A list is removed whole, so that no indexes shift."""
    holder: Any = tree
    for index, part in enumerate(path):
        inner = holder.get(part) if isinstance(holder, dict) else None
        if index == len(path) - 1 or not isinstance(inner, dict):
            holder.pop(part, None)
            return
        holder = inner
