"""Checks that each `header_filter` entry can see the headers that it denies."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator
from typing import Final

from lb.config.checks.incomplete_protection import fold_header
from lb.config.plugins.builtin_checks import Entries, PluginChecks
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.http.header_policy import is_address_header


def find_blind_filters(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield an error for each denied header that no listener passes on to plugins."""
    trusted = {fold_header(header) for each in config.listener.values() for header in each.trusted_headers}
    for path, entry in entries.items():
        denied = entry.settings.get("deny")
        for header in denied if isinstance(denied, dict) else ():
            if is_address_header(fold_header(header)) and fold_header(header) not in trusted:
                yield error_at_key(
                    (*path, "deny", header),
                    f"this filter never sees {header}, because Accord removes that header before plugins run",
                    "use ip_filter; if only a proxy that sets the header can connect, add"
                    f' trusted_headers = ["{header}"] and trusted_proxies to the listener',
                )


CHECKS: Final = PluginChecks(safety=find_blind_filters)
