"""Checks the rules that use the claims of `basic_auth`."""

# Not compiled: only the config loader runs it.

from collections.abc import Iterator, Mapping
from typing import Final

from lb.config.plugins.builtin_checks import PluginChecks
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.config.source.toml_positions import Path


def find_unknown_claims(path: Path, allow: Mapping[str, object]) -> Iterator[ConfigFinding]:
    """Yield an error for each claim other than `user` in the rule at `path`."""
    for name, value in allow.items():
        if name != "user" or isinstance(value, dict):
            message = "basic_auth provides only the claim user, so this rule would deny every request"
            yield error_at_key((*path, name), message, 'list the users, as in allow.user = ["alice", "bob"]')


CHECKS: Final = PluginChecks(claims=find_unknown_claims)
