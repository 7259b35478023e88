"""Checks that each `jwt` entry accepts only the tokens of the intended issuers."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator
from typing import Final

from lb.config.plugins.builtin_checks import Entries, PluginChecks
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, error_at_key


def find_missing_issuers(_config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield an error for each entry with a provider's keys that does not say whose tokens it accepts."""
    for path, entry in entries.items():
        if entry.settings.get("jwks_url") and "issuer" not in entry.settings:
            yield error_at_key(
                (*path, "jwks_url"),
                "jwks_url requires issuer, because a provider may sign other tenants' tokens with these keys",
                'add issuer = "https://login.example.com" with the iss claim of your tokens, or issuer = []'
                " to accept any",
            )


CHECKS: Final = PluginChecks(safety=find_missing_issuers)
