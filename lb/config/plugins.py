"""
Discovers plugins, runs their code once, and validates their settings.

The validated source code and each entry's complete settings are embedded in the config. Workers run
that copy and never read the plugin directories, so they always run the code that was checked, even
if the files change later.

A plugin is identified by the `name` in its class, not by its file name. The name is read without
executing the file, and only plugins that the config uses are executed.
"""

from __future__ import annotations

import ast
import os
import stat
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Any, Final

from pydantic_core import ErrorDetails

from lb.balance import POLICIES
from lb.config.cross_checks import NOT_SERVED, Finding
from lb.config.diagnostics import Problem, excerpt
from lb.config.migration_hints import BALANCE
from lb.config.plugin_refs import OWN, Use, leads_into, texts_at, uses_in
from lb.config.plugin_settings import check, marked_in, secrets_of, section_for
from lb.config.schema import Config
from lb.config.secrets import without_text
from lb.config.toml_positions import Path as Place
from lb.config.value_types import NAME, NAME_MAX, nearest, shown, without_password
from lb.errors import reason_of
from lb.plugin import Plugin
from lb.plugin.loader import (
    SOURCE_BYTES_MAX,
    PluginError,
    class_of,
    digest_of,
    rehearsed,
)
from lb.renames import PLUGIN_SETTINGS, renamed
from lb.support.safe_open import read_named, read_public

FILES_MAX: Final = 1000  # in all directories together
SERVED: Final = ("served", "header_name", "url_path")  # setting types that clients can see
GROUP: Final = "accord_lb.plugins"  # the entry point group
_PACKAGE = Path(__file__).parent.parent
_OWN_FOLDERS = (_PACKAGE / "_plugins", _PACKAGE.parent / "plugins")
_DECORATORS: Final = {"balancer", "health_check"}


@dataclass(frozen=True, slots=True)
class PluginFile:
    """A plugin source file and the names that it declares."""

    file: str
    source: bytes
    names: tuple[tuple[str, str], ...]  # (kind, name); the kind is plugin, balancer or health_check
    line: int = 0

    @property
    def stem(self) -> str:
        """The file's stem, sanitised for use in a module name."""
        return "".join(each if each.isalnum() else "_" for each in Path(self.file).stem)

    def as_plain(self) -> dict[str, str]:
        """Return the plain values that are sent to workers."""
        return {
            "stem": self.stem,
            "file": self.file,
            "digest": digest_of(self.source),
            "source": self.source.decode(),
        }


@dataclass(slots=True)
class Catalogue:
    """All available plugins by (kind, name), and the errors found while discovering them."""

    files: dict[tuple[str, str], PluginFile] = field(default_factory=dict)
    entries: dict[str, EntryPoint] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    read: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def names(self, sort: str) -> list[str]:
        """Return the sorted names of one kind."""
        entries = list(self.entries) if sort == "plugin" else []
        return sorted([*(name for known, name in self.files if known == sort), *entries])

    def may_have(self, name: str) -> bool:
        """Whether a file that failed to load may define this plugin, judging by its file name."""
        return any(Path(each.file).stem.replace("-", "_") == name.replace("-", "_")
                   for each in self.problems)  # fmt: skip

    def code(self, sort: str, name: str) -> dict[str, str] | None:
        """Return what a worker needs to load a plugin, or None if it is unknown."""
        if sort == "plugin" and name in self.entries:
            entry = self.entries[name]
            version = entry.dist.version if entry.dist else ""
            return {"entry": entry.value, "digest": version, "file": entry.value}
        found = self.files.get((sort, name))
        return None if found is None else found.as_plain()


@dataclass(frozen=True, slots=True)
class Judged:
    """The result of `judge_plugins`. Without errors, `config` includes code and settings."""

    config: Config
    findings: list[Finding] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    files: list[str] = field(default_factory=list)  # the files in `plugins.dirs`
    sources: list[bytes] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def catalogue(folders: list[str], enable: list[str]) -> Catalogue:
    """Discover the bundled plugins, those in `folders`, and the entry points in `enable`."""
    known = Catalogue()
    for folder in _OWN_FOLDERS:
        if folder.is_dir():
            _look_through(folder, known, own=True)
            break
    for index, name in enumerate(folders):
        at: Place = ("plugins", "dirs", index)
        try:
            _refuse_folder(name)
            _look_through(Path(name), known, own=False)
        except PluginError as error:
            known.findings.append(Finding(at, error.message, error.hint))
    _enable(enable, known)
    return known


def judge_plugins(
    config: Config, tree: Mapping[str, Any], varied: Collection[Place] | None = None
) -> Judged:
    """
    Validate every plugin entry of an otherwise valid config. `tree` is the config as written.

    For a rollout, `varied` holds the key paths of the values that contained variables.
    """
    uses = list(uses_in(config.plugins, config.listener, config.route))
    others = _others_in(config)
    if not uses and not others and not config.plugins.dirs and not config.plugins.enable:
        return Judged(config)
    known = catalogue(config.plugins.dirs, config.plugins.enable)
    findings, problems = list(known.findings), list(known.problems)
    code: dict[str, dict[str, str]] = {}
    checked: dict[Place, Use] = {}
    served: list[str] = []
    for place, use in uses:
        entry = known.code("plugin", use.use)
        if entry is None:
            if not known.may_have(use.use):
                findings.append(_unknown((*place, "use"), use.use, known.names("plugin"), "plugin"))
            continue
        code[use.use] = entry
        judged = _judge_use(place, use, entry, tree, problems, known.warnings)
        if varied is not None and isinstance(judged, Use):
            cls = class_of(entry, use.use)
            served += (name for _, name in _served_files(cls, use))
            judged = list(_served_by(cls, place, use, varied)) or judged
        if isinstance(judged, Use):
            checked[place] = judged
        else:
            findings += judged
    for place, sort, name in others:
        entry = known.code(sort, name)
        if entry is None:
            what = sort.replace("_", " ")
            findings.append(_unknown(place, name, known.names(sort), what))
        else:
            code[f"{sort}:{name}"] = entry
    if not findings and not problems:
        config = _with_checked(config, checked, code, served)
    # Only used plugins count, so that an upgrade of an unused one leaves the config digest alone.
    sources = [entry["source"].encode() for entry in code.values() if "source" in entry]
    return Judged(config, findings, problems, known.read, sources, known.warnings)


def _judge_use(
    place: Place,
    use: Use,
    entry: Mapping[str, str],
    tree: Mapping[str, Any],
    problems: list[Problem],
    warnings: list[str],
) -> Use | list[Finding]:
    """Return an entry with complete settings, or its errors. Adds to `problems`, `warnings`."""
    odd = [key for key in _written_at(tree, place) if str(key).startswith(OWN)]
    if odd:
        return [Finding((*place, odd[0]), f"{shown(odd[0])} is not a valid key", at_key=True)]
    try:
        cls = class_of(entry, use.use)
        values = check(cls, use.settings)
    except PluginError as error:
        error.file = error.file or entry["file"]
        problem = problem_of(error)
        if problem not in problems:
            problems.append(problem)
        return []
    if isinstance(values, list):
        return [_finding(place, cls, use, each) for each in values]
    try:
        heard = rehearsed(cls, values, entry["file"])
    except PluginError as error:
        where = f" ({error.where})" if error.line else ""
        message = _without_secrets(f"{error.message}{where}", cls, use)
        return [Finding((*place, "use"), message, error.hint)]
    where = ".".join(map(str, place[:2]))
    warnings += [f"{where}: {_without_secrets(each, cls, use)}" for each in heard]
    return use.model_copy(update={"values": values, "secrets": secrets_of(cls)})


def _served_by(
    cls: type[Plugin[Any]], place: Place, use: Use, varied: Collection[Place]
) -> Iterator[Finding]:
    """Find settings through which a rollout would expose variables or private files."""
    served = [each.split(".") for each in marked_in(cls, *SERVED)]
    for path in varied:
        # A single entry written in place of a list has no index.
        at = place if path[: len(place)] == place else place[:-1]
        location = path[len(at) :]
        is_here = path[: len(at)] == at and location and not isinstance(location[0], int)
        if is_here and any(leads_into(location, each) for each in served):
            yield Finding(path, *NOT_SERVED)
    for setting, name in _served_files(cls, use):
        try:
            read_public(name, 0)
        except OSError as error:
            yield Finding((*place, *setting), f"{name}: {reason_of(error)}")


def _served_files(cls: type[Plugin[Any]], use: Use) -> Iterator[tuple[list[str], str]]:
    """Yield the key path and the file name of each `PublicFile` setting."""
    for each in marked_in(cls, "served_file"):
        for name in texts_at(use.settings, each.split(".")):
            yield each.split("."), name


def _without_secrets(message: str, cls: type[Plugin[Any]], use: Use) -> str:
    """Redact secrets from a plugin's message, which may quote an invalid value."""
    message = without_password(message)
    for path in secrets_of(cls):
        for text in texts_at(use.settings, path.split(".")):
            message = without_text(message, text)
    return message


def _finding(place: Place, cls: type[Plugin[Any]], use: Use, error: ErrorDetails) -> Finding:
    """Convert a pydantic error for a plugin setting, as `judge` does for other keys."""
    context = error.get("ctx", {})
    location = tuple(part for part in error["loc"] if part != "[key]")
    path = (*place, *location, *context.get("at", ()))
    if len(location) == 1 and (new := _new_setting(cls, use, str(location[0]))):
        return Finding(path, renamed(str(location[0]), new), f"write {new}", at_key=True)
    match error["type"]:
        case "accord":
            at_key = not location or error["loc"][-1] == "[key]"
            message = _without_secrets(context["message"], cls, use)
            secret = any(leads_into(location, path.split(".")) for path in secrets_of(cls))
            return Finding(path, message, context["hint"], at_key=at_key, secret=secret)
        case "extra_forbidden":
            key = str(location[-1])
            hint = nearest(key, [*section_for(cls).model_fields, "use", "on_error"])
            return Finding(path, f'unknown key "{key}" in plugin {cls.name}', hint, at_key=True)
        case "missing":
            return Finding(
                place, f"plugin {cls.name} requires {location[-1]}", "add it", at_key=True
            )
        case "model_type" | "dict_type" | "model_attributes_type":
            return Finding(path, "this value must be a table", f"write {location[-1]} = {{ ... }}")
        case _:
            return Finding(path, f"{error['msg'][:1].lower()}{error['msg'][1:]}")


def _new_setting(cls: type[Plugin[Any]], use: Use, key: str) -> str | None:
    """Return the new name of a bundled plugin's setting, if `key` is used in its old meaning."""
    new, known = PLUGIN_SETTINGS.get(f"{cls.name}.{key}"), section_for(cls).model_fields
    # `fault.delay` used to be a percentage and is now a duration.
    has_old_meaning = key not in known or str(use.settings.get(key)).endswith("%")
    return new if new in known and has_old_meaning else None


def _unknown(place: Place, name: str, names: list[str], what: str) -> Finding:
    if what == "balancer":
        names = [*POLICIES, *names]
    known = BALANCE.get(name, "") if what == "balancer" else ""
    hint = known or nearest(name, names) or f"available: {', '.join(names)}"
    return Finding(place, f"unknown {what} {shown(name)}", hint)


def _others_in(config: Config) -> list[tuple[Place, str, str]]:
    """Return (key path, kind, name) of each plugin balancer and health check in use."""
    found: list[tuple[Place, str, str]] = []
    for name, upstream in config.upstream.items():
        if upstream.balance_plugin:
            found.append((("upstream", name, "balance"), "balancer", upstream.balance_plugin))
        if upstream.health is not None and upstream.health.type_plugin:
            place = ("upstream", name, "health", "type")
            found.append((place, "health_check", upstream.health.type_plugin))
    return found


def _with_checked(
    config: Config, checked: Mapping[Place, Use], code: dict[str, dict[str, str]], served: list[str]
) -> Config:
    def uses(place: Place, before: list[Use]) -> list[Use]:
        return [checked[(*place, index)] for index in range(len(before))]

    plugins = config.plugins
    return config.model_copy(
        update={
            "plugins": plugins.model_copy(
                update={
                    "code": code,
                    "public_only": served,
                    "use": uses(("plugins", "use"), plugins.use),
                }
            ),
            "listener": {
                name: each.model_copy(
                    update={"plugins": uses(("listener", name, "plugins"), each.plugins)}
                )
                for name, each in config.listener.items()
            },
            "route": {
                name: each.model_copy(
                    update={"plugins": uses(("route", name, "plugins"), each.plugins)}
                )
                for name, each in config.route.items()
            },
        }
    )


def _written_at(tree: Any, place: Place) -> Mapping[str, Any]:
    """Return the table written at a key path, or an empty one if the value is not a table."""
    for part in place:
        if isinstance(tree, dict):
            tree = tree.get(part)
        elif isinstance(tree, list) and isinstance(part, int) and part < len(tree):
            tree = tree[part]
    return tree if isinstance(tree, dict) else {}


# Plugin directories.


def _look_through(folder: Path, known: Catalogue, *, own: bool) -> None:
    try:
        names = sorted(each.name for each in os.scandir(folder) if each.name.endswith(".py"))
    except OSError as error:
        raise PluginError(f"{folder} cannot be read: {error.strerror}") from None
    for name in names:
        if name.startswith(("_", ".", "test_")):
            continue
        if len(known.read) >= FILES_MAX:
            raise PluginError(f"there are more than {FILES_MAX} plugins")
        file = str(folder / name)
        if not own:
            known.read.append(file)
        try:
            found = read(file, own=own)
        except PluginError as error:
            known.problems.append(problem_of(error))
            continue
        if not found.names:
            known.warnings.append(f"{file} does not define a plugin")
        for each in found.names:
            if each in known.files:
                first = known.files[each]
                sort, called = each
                message = f"{sort.replace('_', ' ')} {called} is defined twice"
                again = PluginError(message, f"first defined in {first.file}", file, found.line)
                known.problems.append(problem_of(again))
            else:
                known.files[each] = found


def read(file: str, *, own: bool = False) -> PluginFile:
    """Read a plugin file and find its names without executing it. Raises PluginError."""
    try:
        source = read_named(
            file, SOURCE_BYTES_MAX, None if own else partial(_refuse_if_open, file, "file")
        )
        if len(source) > SOURCE_BYTES_MAX:
            raise PluginError(
                f"the plugin file is larger than {SOURCE_BYTES_MAX // 1024} KiB", file=file
            )
        source.decode()
        tree = ast.parse(source, file)
    except OSError as error:
        raise PluginError(f"the plugin file cannot be read: {error.strerror}", file=file) from None
    except UnicodeDecodeError:
        raise PluginError(
            "the plugin file contains invalid UTF-8", "save it as UTF-8", file
        ) from None
    except (SyntaxError, ValueError) as error:
        line = getattr(error, "lineno", None) or 0
        said = getattr(error, "msg", None) or str(error)
        raise PluginError(f"invalid Python: {said}", file=file, line=line) from None
    except (RecursionError, MemoryError):
        raise PluginError(
            "the code is nested too deeply for Python to parse", "reduce the nesting", file
        ) from None
    names = list(_names_in(tree))
    plugins = [each for each in names if each[0] == "plugin"]
    _refuse_names(tree, names, file)
    if len(plugins) > 1:
        raise PluginError(
            f"the file defines two plugins, {plugins[0][1]} and {plugins[1][1]}",
            "put each plugin in its own file",
            file,
            plugins[1][2],
        )
    line = plugins[0][2] if plugins else 0
    return PluginFile(file, source, tuple((sort, name) for sort, name, _ in names), line)


def _names_in(tree: ast.Module) -> Iterator[tuple[str, str, int]]:
    """Yield (kind, name, line) for each plugin, balancer and health check in a module."""
    plugins = _plugins_in(tree)
    for node in tree.body:
        if node in plugins:
            for statement in node.body:
                name, line = _name_in(statement)
                if name:
                    yield "plugin", name, line
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            for mark in node.decorator_list:
                if isinstance(mark, ast.Call) and mark.args:
                    called = ast.unparse(mark.func).rpartition(".")[2]
                    if called in _DECORATORS and isinstance(mark.args[0], ast.Constant):
                        yield called, str(mark.args[0].value), mark.lineno


def _plugins_in(tree: ast.Module) -> list[ast.ClassDef]:
    """
    Return the classes that derive from `Plugin`.

    If there are none, return every class with a base, which may be a plugin from another module.
    """
    classes = [each for each in tree.body if isinstance(each, ast.ClassDef) and each.bases]
    names, found = {"Plugin"}, []
    for each in classes:
        if names.intersection(map(_base_name, each.bases)):
            names.add(each.name)
            found.append(each)
    return found or classes


def _refuse_names(tree: ast.Module, names: list[tuple[str, str, int]], file: str) -> None:
    """Raise PluginError for an invalid name, or for a plugin class without a name."""
    for sort, name, line in names:
        if not NAME.fullmatch(name):
            raise PluginError(
                f"{shown(name)} is not a valid {sort.replace('_', ' ')} name",
                f'a name must have 1 to {NAME_MAX} letters, digits, "_", "-" or "."',
                file,
                line,
            )
    for node in () if names else tree.body:
        # A base class needs no name, but if the file declares no name, this is the plugin.
        if isinstance(node, ast.ClassDef) and "Plugin" in map(_base_name, node.bases):
            raise PluginError(
                f"the class of plugin {node.name} does not set `name` to a string literal",
                'add name = "..." to the class',
                file,
                node.lineno,
            )


def _base_name(base: ast.expr) -> str:
    """Return a base class's name without its module and type arguments."""
    if isinstance(base, ast.Subscript):
        base = base.value
    return ast.unparse(base).rpartition(".")[2]


def _name_in(statement: ast.stmt) -> tuple[str, int]:
    """Return the value and line of a `name = "..."` assignment, or ("", 0)."""
    targets: list[ast.expr] = []
    value: ast.expr | None = None
    if isinstance(statement, ast.Assign):
        targets, value = statement.targets, statement.value
    elif isinstance(statement, ast.AnnAssign):
        targets, value = [statement.target], statement.value
    names = [each.id for each in targets if isinstance(each, ast.Name)]
    if "name" in names and isinstance(value, ast.Constant) and isinstance(value.value, str):
        return value.value, statement.lineno
    return "", 0


def _refuse_folder(name: str) -> None:
    try:
        status = os.stat(name)
    except OSError as error:
        raise PluginError(f"{name} cannot be read: {error.strerror}", file=name) from None
    if not stat.S_ISDIR(status.st_mode):
        raise PluginError(f"{name} is not a directory", file=name)
    _refuse_if_open(name, "directory", status)


def _refuse_if_open(name: str, what: str, status: os.stat_result) -> None:
    """Reject code that another user could have written, as it runs with our privileges."""
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise PluginError(
            f"this {what} is writable by other users, who could run code with the privileges of lb",
            f"chmod go-w {name}",
            name,
        )
    if status.st_uid not in (0, os.geteuid()):
        raise PluginError(
            f"this {what} is owned by another user, who could run code with the privileges of lb",
            f"change the owner of {name} to root or to the user that runs lb",
            name,
        )


def _enable(names: list[str], known: Catalogue) -> None:
    there = {each.name: each for each in entry_points(group=GROUP)} if names else {}
    for index, name in enumerate(names):
        at: Place = ("plugins", "enable", index)
        if name not in there:
            hint = nearest(name, list(there)) or "install the package that provides it"
            known.findings.append(
                Finding(at, f"no installed package provides plugin {shown(name)}", hint)
            )
        elif ("plugin", name) in known.files:
            where = known.files["plugin", name].file
            known.findings.append(
                Finding(at, f"plugin {name} is defined twice", f"also defined in {where}")
            )
        else:
            known.entries[name] = there[name]


def problem_of(error: PluginError) -> Problem:
    """Convert a PluginError to a `Problem` that quotes the source line."""
    source = ""
    if error.line:
        try:
            text = Path(error.file).read_text(errors="replace")
            source = text.split("\n")[error.line - 1]
        except (OSError, IndexError):
            source = ""
    start = len(source) - len(source.lstrip()) + 1
    line, at = excerpt(source, start)
    width = max(1, len(source.strip()))
    column = start if error.line else 0
    return Problem(error.file, error.line, column, error.message, line, width, error.hint, at)
