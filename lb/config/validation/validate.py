"""
Validates a tree of plain values into a `Config`, or reports readable errors.

So that one run finds every error, invalid values are removed and the cross-table checks run on the
rest. Errors that only result from such a removal are suppressed.
"""

import copy
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, get_args, get_origin

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from lb.config.sections.schema import Config
from lb.config.sites.expansion import expand_sites
from lb.config.sites.output import Expansion
from lb.config.source.diagnostics import PROBLEMS_MAX, ConfigErrors, Problem
from lb.config.source.findings import ConfigFinding, errors_in
from lb.config.source.sites_origins import without_nesting
from lb.config.source.sources import ConfigFiles, SortKey
from lb.config.source.toml_positions import Path
from lb.config.validation.check_runner import CheckTable, Stage, Subject, run_checks
from lb.config.validation.migration_hints import KEY_HINTS, TABLE_EXAMPLES, VALUE_HINTS
from lb.config.validation.table_cache import TableCache
from lb.config.values.secrets import Secret
from lb.config.values.section import Section, config_keys, find_section_type
from lb.config.values.value_errors import quote_value
from lb.config.values.value_types import FileName, ValueType
from lb.support.error_text import did_you_mean

FINDINGS_MAX = 1000  # Further errors are only counted.
SALVAGE_ROUNDS_MAX = 4
# Plugin settings that name files without being called `file` or `*_file`, as in the examples.
SERVED_PLUGIN_FILES = ("page",)


def validate_config(
    files: ConfigFiles,
    directory: str,
    checks: CheckTable,
    find_more: Callable[[], list[ConfigFinding]] = list,
    tables: TableCache | None = None,
    sites: TableCache | None = None,
) -> Config:
    """
    Return the validated `Config`, or raise ConfigErrors, including those in `files.problems`.

    Sites are expanded first, so `files.tree` is flat afterwards.
    Relative file names in the config are resolved against `directory`. If the config is invalid,
    `find_more` adds the errors that the caller would otherwise find only in a later run. `tables` and
    `sites` spare validating what an earlier call has validated.
    """
    expansion = _expand_sites(files, directory, sites, find_more)
    findings = [*expansion.errors, *run_checks(checks, Stage.AS_WRITTEN, Subject(Config(), files))]
    config: Config | None = None
    rest: Config | None = None
    omitted = 0
    validate = Config.model_validate if tables is None else tables.validate
    try:
        rest = config = validate(files.tree, context={"folder": directory})
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)
        findings += _convert_errors(files.tree, details[:FINDINGS_MAX])
        omitted = max(0, len(details) - FINDINGS_MAX)
        if not omitted:
            rest = _config_from_valid_values(files.tree)
    if rest is not None:
        subject = Subject(
            rest, files, expansion, has_errors=config is None or bool(files.problems or findings)
        )
        findings += run_checks(checks, Stage.VALID_TABLES, subject)
        if not (subject.has_errors or findings):
            findings += run_checks(checks, Stage.CROSS_CHECKED, subject)
    if findings or files.problems:
        raise build_config_errors(files, findings + find_more(), omitted)
    assert config is not None, "internal error: the config failed to load without an error"
    return config


def validate_sections(files: ConfigFiles, sections: dict[str, Any], directory: str) -> Config:
    """Validate some sections of `files.tree`, without cross-table checks. Raises ConfigErrors."""
    try:
        return Config.model_validate(sections, context={"folder": directory})
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)
    raise build_config_errors(files, list(_convert_errors(sections, details[:FINDINGS_MAX])))


def _expand_sites(
    files: ConfigFiles,
    directory: str,
    cache: TableCache | None,
    find_more: Callable[[], list[ConfigFinding]],
) -> Expansion:
    """Replace the sites in `files.tree` with flat tables. Raises ConfigErrors if a site is malformed."""
    if "site" not in files.tree:
        return Expansion(files.tree)
    context = {"folder": directory}
    validate = Config.model_validate if cache is None else cache.validate
    sections = {key: files.tree[key] for key in ("site", "site_defaults") if key in files.tree}
    try:
        written = validate(sections, context=context)
    except ValidationError as error:
        details = error.errors(include_url=False, include_input=False)
    else:
        expansion = expand_sites(files.tree, written.site, written.site_defaults)
        files.use_expanded_tree(expansion.tree, expansion.origins)
        return expansion
    # The other tables can still be checked, except for listeners, whose TLS may depend on the sites.
    try:
        others = {key: value for key, value in files.tree.items() if key not in (*sections, "listener")}
        Config.model_validate(others, context=context)
    except ValidationError as error:
        details += error.errors(include_url=False, include_input=False)
    findings = list(_convert_errors(files.tree, details[:FINDINGS_MAX]))
    raise build_config_errors(files, findings + find_more(), max(0, len(details) - FINDINGS_MAX))


def _to_problem(files: ConfigFiles, finding: ConfigFinding) -> Problem:
    path, message = finding.path, finding.message
    # An upstream's `tls` is called `backend_tls` if a site has set it.
    if finding.at_key and path[2:] == ("tls",) and files.written_path(path)[-1] == "backend_tls":
        message = f"backend_{message}"
    quoted = not (finding.secret or is_secret_setting(path))
    problem = files.make_problem(path, message, finding.hint, at_key=finding.at_key, quoted=quoted)
    return replace(problem, cause=finding.cause)


def build_config_errors(
    files: ConfigFiles, findings: Iterable[ConfigFinding], omitted: int = 0
) -> ConfigErrors:
    """Sort and deduplicate errors, and locate the first ones. `omitted` adds to the total."""
    found: dict[tuple[SortKey, str], Problem | ConfigFinding] = {
        (files.problem_sort_key(problem), problem.message): problem for problem in files.problems
    }
    for each in errors_in(findings):
        if files.written_path(each.path) not in files.unresolved:  # Otherwise an unset variable is the cause.
            found.setdefault((files.sort_key(each.path, at_key=each.at_key), each.message), each)
    first = [found[key] for key in sorted(found)[:PROBLEMS_MAX]]
    problems = [files.redact_variables(x if isinstance(x, Problem) else _to_problem(files, x)) for x in first]
    origins = {
        problem: each
        for problem, each in zip(problems, first, strict=True)
        if isinstance(each, ConfigFinding)
    }
    return ConfigErrors(problems, len(found) + omitted, origins)


def section_class_at_path(path: Sequence[str | int]) -> type[Section]:
    """Return the innermost section class along a key path."""
    return _follow_key_path(path)[0]


def _follow_key_path(path: Sequence[str | int]) -> tuple[type[Section], list[object]]:
    """Return the innermost section class along a key path, and the type annotations of all its keys."""
    section: type[Section] = Config
    annotations: list[object] = []
    steps = iter(path)
    for part in steps:
        metadata, inner, named = _lookup_field(section, str(part))
        annotations += metadata
        section = inner or section
        if named:
            next(steps, None)  # Skip the NAME in `listener.NAME`, which is not a schema key.
    return section, annotations


def is_secret_setting(path: Path) -> bool:
    """Whether a key path is at or below a secret setting."""
    return _has_annotation(path, lambda kind: isinstance(kind, Secret))


def find_secrets(tree: Any) -> Iterator[str]:
    """Yield the values in `tree` that the schema marks as secrets."""
    return (value for path, value in non_empty_strings(tree) if is_secret_setting(path))


def find_referenced_files(tree: Any, directory: str) -> Iterator[str]:
    """Yield the files that a config names, except those that are served to clients."""
    for path, value in non_empty_strings(tree):
        is_served = without_nesting(path)[2:3] in (("files",), ("error_pages",))
        if not is_served and (is_file_setting(path) or is_plugin_file_setting(path)):
            yield os.path.join(directory, value)


def non_empty_strings(tree: Any, path: Path = ()) -> Iterator[tuple[Path, str]]:
    """Yield the key path and the value of each string in a tree of tables and lists."""
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
        if isinstance(value, dict | list):
            yield from non_empty_strings(value, (*path, key))
        elif isinstance(value, str) and value:
            yield (*path, key), value


def is_file_setting(path: Path) -> bool:
    """Whether the schema declares the value at `path` to be the name of a file or directory."""
    return _has_annotation(path, lambda kind: isinstance(kind, FileName))


def is_plugin_file_setting(path: Path, *, served: bool = False) -> bool:
    """
    Whether the value at `path` is a plugin setting that names a file, based on its key.

    Files that are meant for clients, such as a maintenance page, count only if `served` is true.
    """
    path = without_nesting(path)
    if path[:2] != ("plugins", "use") and path[2:3] != ("plugins",):
        return False
    keys = [part for part in path[2 if path[0] == "plugins" else 3 :] if isinstance(part, str)]
    key = keys[0] if keys else ""
    # The `_file` form of a secret may be in a nested table, as in `request.set_file`.
    has_suffix = any(each.endswith("_file") for each in (key, *keys[-1:]))
    return key == "file" or has_suffix or (served and key in SERVED_PLUGIN_FILES)


def is_sent_to_clients(path: Path) -> bool:
    """Whether the schema declares that clients can see the value at `path`."""
    return _has_annotation(path, lambda kind: isinstance(kind, ValueType) and kind.sent_to_clients)


def iter_file_settings(value: object, path: Path, *, is_file: bool = False) -> Iterator[tuple[Path, str]]:
    """Yield the key path and absolute name of each file in a validated section, including defaults."""
    if isinstance(value, Section):
        for key, names_files in _fields_that_may_name_files(type(value)):
            yield from iter_file_settings(getattr(value, key), (*path, key), is_file=names_files)
    elif isinstance(value, dict | list | tuple):
        for part, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from iter_file_settings(inner, (*path, part), is_file=is_file)
    elif is_file and isinstance(value, str) and os.path.isabs(value):  # Otherwise it is a keyword.
        yield path, value


@cache
def _fields_that_may_name_files(section: type[Section]) -> list[tuple[str, bool]]:
    """Return the keys that are file names (True) or nested sections (False)."""
    found = []
    for key in section.model_fields:
        metadata, inner, _ = _lookup_field(section, key)
        is_file = any(isinstance(kind, FileName) for kind in metadata)
        if is_file or inner is not None:
            found.append((key, is_file))
    return found


def _has_annotation(path: Path, predicate: Callable[[object], bool]) -> bool:
    return any(map(predicate, _follow_key_path(path)[1]))


@cache
def _lookup_field(section: type[Section], key: str) -> tuple[list[object], type[Section] | None, bool]:
    """Return a key's type annotations, its nested section, and whether that is keyed by name."""
    field = section.model_fields.get(key)
    if field is None:
        return [], None, False
    inner = find_section_type(field.annotation)
    metadata = list(_flatten_annotations((*field.metadata, field.annotation)))
    return metadata, inner, inner is not None and get_origin(field.annotation) is dict


def _flatten_annotations(types: Iterable[Any]) -> Iterator[object]:
    """Yield types with their metadata and arguments, without descending into sections."""
    for each in types:
        yield each
        yield from getattr(each, "__metadata__", ())
        yield from _flatten_annotations(get_args(each))


def _convert_errors(tree: dict[str, Any], errors: Sequence[ErrorDetails]) -> Iterator[ConfigFinding]:
    """Convert pydantic errors. A default that conflicts with an upstream is reported there."""
    found = [(each["loc"], _convert_error(tree, each)) for each in errors]
    default_errors = {finding.message for location, finding in found if location[0] == "upstream_defaults"}
    for location, finding in found:
        if finding.path[:1] != ("upstream_defaults",) or finding.message in default_errors:
            yield finding
        else:
            own, shared = _key_path_and_value_at(tree, location)[0], ".".join(map(str, finding.path))
            yield replace(
                finding, path=own, hint=f"{finding.hint}; {shared} also applies to this upstream", at_key=True
            )


def _is_upstream_name(tree: dict[str, Any], value: object) -> bool:
    upstreams = tree.get("upstream")
    return isinstance(upstreams, dict) and isinstance(value, str) and value in upstreams


def _convert_error(tree: dict[str, Any], error: ErrorDetails) -> ConfigFinding:
    location, kind, context = error["loc"], error["type"], error.get("ctx", {})
    at = tuple(int(part) if part.isdecimal() else part for part in context.get("at", ()))
    path, value = _locate_in_section_or_defaults(tree, (*location, *at))
    section = section_class_at_path(path[:-1] if kind == "extra_forbidden" else path)
    match kind:
        case "accord":
            on_key = location[-1] == "[key]"
            hint = context["hint"] or VALUE_HINTS.get(str(location[-1]), "")
            if location[-1] == "fallback" and _is_upstream_name(tree, value):
                hint = f"for a standby, write failover = {quote_value(value)} next to backends"
            return ConfigFinding(path, context["message"], hint, at_key=on_key)
        case "extra_forbidden":
            return _unknown_key_finding(path, section, value)
        case "missing":
            needed = location[-1]
            example = section.model_fields[str(needed)].examples or [""]
            hint = f"add {needed} = {quote_value(example[0])}"
            return ConfigFinding(path, f"{section.noun} requires {needed}", hint, at_key=True)
        case "too_short":
            return ConfigFinding(path, f"{section.noun} requires at least one {location[-1]}", "add one")
        case "model_type" | "dict_type" | "model_attributes_type":
            return _not_a_table_finding(path, section, value)
        case _:
            return ConfigFinding(path, f"{error['msg'][:1].lower()}{error['msg'][1:]}")


def _unknown_key_finding(path: Path, section: type[Section], value: object) -> ConfigFinding:
    key = str(path[-1])
    if key in section.planned_keys:
        return ConfigFinding(path, f'"{key}" is not yet supported', "remove it", at_key=True)
    hint = KEY_HINTS.get(section.noun, {}).get(key) or did_you_mean(
        key, [*config_keys(section), *section.planned_keys]
    )
    if key == "include" and len(path) > 1:
        hint = "move include to the top of the file, before the first [table]"
    if not hint:
        # The key may belong in a nested table, such as header_size in limits.
        for name, field in section.model_fields.items():
            inner = find_section_type(field.annotation)
            if inner and key in inner.model_fields and get_origin(field.annotation) is not dict:
                hint = f'did you mean "{name}.{key}"?'
    if not hint and len(path) > 3 and key in config_keys(section_class_at_path(path[:-2])):
        hint = f"move it out of {path[-2]}" if isinstance(path[-2], str) else ""
    if not hint and len(path) == 3 and _looks_like_dotted_name(value, section):
        hint = f'put a name that contains a dot in quotes: [{path[0]}."{path[1]}.{key}"]'
    return ConfigFinding(path, f'unknown key "{key}" in {section.noun}', hint, at_key=True)


def _looks_like_dotted_name(value: object, section: type[Section]) -> bool:
    """Whether an unknown key looks like the rest of a dotted name: [route.www.example]."""
    if not isinstance(value, dict):
        return False
    keys = config_keys(section)
    return not value or any(key in keys or isinstance(value[key], dict) for key in value)


def _not_a_table_finding(path: Path, section: type[Section], value: object) -> ConfigFinding:
    if path == ("notify",):  # The value is probably the webhook's secret URL.
        hint = 'write [notify], and url = "..." on the next line'
        return ConfigFinding(path, "notify is not a table", hint, secret=True)
    return ConfigFinding(path, f"{quote_value(value)} is not a table", _table_hint(path, section))


def _table_hint(path: Path, section: type[Section]) -> str:
    if len(path) == 1 and path[0] in {"site", "listener", "route", "upstream"}:
        return f"write [{path[0]}.NAME]"
    return f"write {path[-1]} = {TABLE_EXAMPLES.get(section.noun, '{ ... }')}"


def _key_path_and_value_at(tree: Any, location: Sequence[str | int]) -> tuple[Path, Any]:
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


def _locate_in_section_or_defaults(tree: dict[str, Any], location: Sequence[str | int]) -> tuple[Path, Any]:
    """Resolve a location to where it was written, which may be `upstream_defaults`."""
    own = _key_path_and_value_at(tree, location)
    if location[:1] == ("upstream",) and "upstream_defaults" in tree:
        shared = _key_path_and_value_at(tree, ("upstream_defaults", *location[2:]))
        if len(shared[0]) >= len(own[0]) > 1:  # That path has no name, so equal length is deeper.
            return shared
    return own


def _config_from_valid_values(tree: dict[str, Any]) -> Config | None:
    """Build a `Config` from the valid values only, or return None."""
    rest = copy.deepcopy(tree)
    for _ in range(SALVAGE_ROUNDS_MAX):
        try:
            return Config.model_validate(rest)
        except ValidationError as error:
            for each in error.errors(include_url=False):
                at = each.get("ctx", {}).get("at", ())
                _remove_value(rest, _locate_in_section_or_defaults(rest, (*each["loc"], *at))[0])
    return None


def _remove_value(tree: dict[str, Any], path: Path) -> None:
    """Remove a value. A list is removed whole, so that no indexes shift."""
    parent: Any = tree
    for index, part in enumerate(path):
        inner = parent.get(part) if isinstance(parent, dict) else None
        if index == len(path) - 1 or not isinstance(inner, dict):
            parent.pop(part, None)
            return
        parent = inner
