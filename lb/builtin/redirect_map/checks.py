"""Builds the table of each `redirect_map` entry, and reports its mistakes."""

# Not compiled: only the config loader runs it.

import json
from collections.abc import Mapping
from itertools import chain
from typing import Final

from lb.builtin.redirect_map.rows import Row, RowError, build_table, parse_rows
from lb.config.files.redirect_tables import RedirectTables
from lb.config.plugins.builtin_checks import PluginChecks
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.source.findings import ConfigFinding
from lb.config.source.toml_positions import Path
from lb.errors import error_reason
from lb.model import TABLE_DIGEST_KEY


def attach_table(
    entry: PluginEntry, key_path: Path, tables: RedirectTables
) -> PluginEntry | list[ConfigFinding]:
    """Return a validated entry with its table's digest in place of any rows, or its error."""
    values = entry.values or {}
    paths, file = values["paths"], values["file"]
    if not paths and not file:
        return [ConfigFinding((*key_path, "use"), "no redirect is configured", "set paths or file")]
    try:
        digest = tables.add(json.dumps([paths, file]), lambda: _build(paths, file, tables))
    except RowError as error:
        if error.row.line:
            return [ConfigFinding((*key_path, "file"), f"{file}, line {error.row.line}: {error}")]
        return [ConfigFinding((*key_path, "paths", error.row.old), str(error))]
    except (OSError, ValueError) as error:
        subject = ("file", file) if file else ("paths", "paths")
        return [ConfigFinding((*key_path, subject[0]), f"{subject[1]}: {error_reason(error)}")]
    return entry.model_copy(update={"values": values | {"paths": {}, TABLE_DIGEST_KEY: digest}})


def _build(paths: Mapping[str, str], file: str | None, tables: RedirectTables) -> str:
    inline = (Row(*each) for each in paths.items())
    return json.dumps(build_table(chain(inline, parse_rows(tables.read(file)) if file else ())))


CHECKS: Final = PluginChecks(table=attach_table)
