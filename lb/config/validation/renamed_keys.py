"""
The keys and values that were renamed after 1.0.0rc6, and the errors that give their new spelling.

An old name is never accepted in a config file or a rollout.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from lb.config.source.diagnostics import PROBLEMS_MAX, ConfigErrors, Problem
from lb.config.source.rollout import StoredRollout
from lb.config.source.sources import ConfigFiles
from lb.config.source.toml_positions import Path
from lb.telemetry.access_log_format import rename_log_template

Table = dict[str, Any]

# The new names, by the kind of table and the old name. A key stays in its table.
RENAMED_KEYS: Final[Mapping[str, Mapping[str, str]]] = {
    "": {"node": "instance"},
    "cluster": {"listen": "address", "voter": "role"},
    "listener": {
        "limits.headers": "limits.header_count",
        "limits.request_line": "limits.request_line_size",
        "limits.body_rate": "limits.body_rate_min",
    },
    "upstream": {
        "hash_key": "hash_by",
        "keepalive.idle": "keepalive.idle_timeout",
        "drain.soft": "drain.soft_timeout",
        "drain.force": "drain.timeout",
    },
}
# The same for the settings of the built-in plugins.
RENAMED_SETTINGS: Final[Mapping[str, Mapping[str, str]]] = {
    "basic_auth": {"allow": "exempt", "max_concurrent": "concurrent_max"},
    "compress": {"max_concurrent": "concurrent_max"},
    "forward_auth": {"max_concurrent": "concurrent_max"},
    "maintenance": {"allow": "exempt"},
    "mirror": {"max_concurrent": "concurrent_max", "share": "sample", "strip": "strip_headers"},
    "rate_limit": {"allow": "exempt", "key": "by"},
}
_RENAMED_VALUES: Final = {
    "server_name": ('"host"', '"{host}"'),
    "format": ("{node}", "{instance}"),
    "fields": ('"node"', '"instance"'),
}
_ROLES: Final = {"true": "voter", "false": "learner", "auto": "auto"}  # By the value of `cluster.voter`.
_EXEMPT_NOTE: Final = "; it exempts these clients, whereas allow in the ip_filter plugin keeps all others out"


class RenamedKeys(ConfigErrors):
    """A config that uses old names. It lists all edits, so that one pass over the files is enough."""

    listed_max = 10_000


class Edit(NamedTuple):
    """A necessary change: in `table`, which is at `path`, the dotted key `old` becomes `new = value`."""

    path: Path
    table: Table
    old: str
    new: str
    value: Any


def find_old_names(files: ConfigFiles) -> list[Problem]:
    """Return an error for each old name in `files`, in reading order. The sites must not be expanded yet."""
    tree = files.tree
    problems = [_to_problem(files, each) for each in (*_key_edits(tree), *_plugin_edits(tree))]
    return sorted(problems, key=files.problem_sort_key)


def describe_old_names(rollout: str) -> str:
    """Return the edits that the text of a rollout needs, on one line, or "" if it needs none."""
    files = ConfigFiles({})
    files.apply_rollout(StoredRollout(0, "", rollout))
    return "; ".join(f"line {each.line}: {each.message}" for each in find_old_names(files)[:PROBLEMS_MAX])


def rename_running_config(config: Table) -> Table:
    """
    Rename the keys of a config that a running controller has serialised, in place, and return it.

    That controller may be the previous version's. Plugin entries keep their settings, because the
    config also has the plugins' code.
    """
    for _, table, old, new, value in list(_key_edits(config)):
        *parents, key = old.split(".")
        parent = _get(table, parents)
        del parent[key]
        parent[new.rpartition(".")[2]] = value
    return config


def _to_problem(files: ConfigFiles, edit: Edit) -> Problem:
    path, _, old, new, value = edit
    keys = old.split(".")
    if old == new:
        before, after = _RENAMED_VALUES[old]
        return files.make_problem(
            (*path, *keys), f"{before} in {old} was renamed to {after}", f"write {after}"
        )
    if not path:
        return files.make_problem((old,), f"[{old}] was renamed to [{new}]", f"write [{new}]", at_key=True)
    hint = f"write {new}" + {"role": f' = "{value}"', "exempt": _EXEMPT_NOTE}.get(new, "")
    return files.make_problem((*path, *keys), f'"{old}" was renamed to "{new}"', hint, at_key=True)


def _key_edits(tree: Table) -> Iterator[Edit]:
    for kind, path, table in _tables(tree):
        for edit in _edits(path, table, RENAMED_KEYS.get(kind, {})):
            role = _ROLES.get(str(edit.value).lower(), "auto") if edit.new == "role" else None
            yield edit._replace(value=role) if role else edit
        for name in ("tls", "backend_tls") if kind == "upstream" else ():
            if name in table and _get(table[name], ["server_name"]) == "host":
                yield Edit((*path, name), table[name], "server_name", "server_name", "{host}")
    log = tree.get("access_log")
    template, fields = _get(log, ["format"]), _get(log, ["fields"])
    if isinstance(log, dict) and isinstance(template, str) and rename_log_template(template) != template:
        yield Edit(("access_log",), log, "format", "format", rename_log_template(template))
    fields = fields if isinstance(fields, list) else [fields]
    if isinstance(log, dict) and "node" in fields:
        renamed = ["instance" if each == "node" else each for each in fields]
        yield Edit(("access_log",), log, "fields", "fields", renamed)


def _plugin_edits(tree: Table) -> Iterator[Edit]:
    lists: list[tuple[Path, Any]] = [(("plugins", "use"), _get(tree, ["plugins", "use"]))]
    lists += [
        ((*path, "plugins"), table["plugins"])
        for kind, path, table in _tables(tree)
        if kind in ("listener", "route") and "plugins" in table
    ]
    for path, entries in lists:
        for index, entry in enumerate(entries if isinstance(entries, list) else [entries]):
            if isinstance(entry, dict):
                yield from _edits((*path, index), entry, RENAMED_SETTINGS.get(str(entry.get("use")), {}))


def _edits(path: Path, table: Table, renamed: Mapping[str, str]) -> Iterator[Edit]:
    for old, new in renamed.items():
        first, _, second = old.partition(".")
        if first in table and (value := _get(table, [first, second] if second else [first])) is not None:
            yield Edit(path, table, old, new, value)


def _tables(tree: Table) -> Iterator[tuple[str, Path, Table]]:
    """Yield the kind, path and content of each table. A site and its routes have two kinds."""
    yield "", (), tree
    for kind, name in (("cluster", "cluster"), ("upstream", "upstream_defaults")):
        if isinstance(tree.get(name), dict):
            yield kind, (name,), tree[name]
    for kind in ("listener", "route", "upstream"):
        for path, table in _named_tables(tree, (kind,)):
            yield kind, path, table
    for site_path, site in _named_tables(tree, ("site",)):
        for path, table in ((site_path, site), *_named_tables(site, (*site_path, "route"))):
            yield "route", path, table
            yield "upstream", path, table


def _named_tables(parent: Table, path: Path) -> list[tuple[Path, Table]]:
    tables = parent.get(str(path[-1]))
    named = tables.items() if isinstance(tables, dict) else ()
    return [((*path, name), table) for name, table in named if isinstance(table, dict)]


def _get(value: Any, keys: list[str]) -> Any:
    """Return a nested value of a tree that has not been validated, or None if there is none."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value
