"""Checks what `trace` cannot check itself, because it does not see which keys were written."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator
from typing import Final

from lb.config.checks.ineffective import no_effect_finding, prepend_key_path
from lb.config.plugins.builtin_checks import Entries, PluginChecks
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding


def find_unused_export_settings(_config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield an error for each setting that needs an `endpoint`. An empty one turns exporting off."""
    hint = 'add endpoint = "http://127.0.0.1:4318/v1/traces"'
    for path, entry in entries.items():
        keys = (
            [] if "endpoint" in entry.settings else [x for x in ("sample", "service") if x in entry.settings]
        )
        found = (no_effect_finding(key, "without an endpoint to export spans to", hint) for key in keys)
        yield from prepend_key_path(path, found)


CHECKS: Final = PluginChecks(effect=find_unused_export_settings)
