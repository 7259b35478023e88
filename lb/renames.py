"""
Public names that changed before 1.0: each old name, and the name that replaces it.

Old names are not aliases. These tables exist so that an error can name the replacement.
`STORED` is different: it translates values that keep their old spelling on disk and between
cluster members, and have a new spelling in the admin API.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

# The full path of each old config key, and the new last part. `*` stands for a table's name.
CONFIG_KEYS: Final[Mapping[str, str]] = {
    "group": "cluster",
    "version": "serial",
    "node.grace": "shutdown_delay",
    "node.drain": "drain_timeout",
    "admin.probe": "probe_address",
    "plugins.folders": "dirs",
    "listener.*.limits.per_client": "connections_per_client",
    "route.*.missing": "fallback",
    "route.*.links": "external_symlinks",
    "route.*.cache.lifetime": "default_ttl",
    "upstream.*.limits.per_backend": "requests_per_backend",
    "upstream.*.timeouts.response": "response_header",
    "upstream.*.host": "host_header",
    "upstream.*.tls.name": "server_name",
    "upstream.*.underscores": "underscores_in_headers",
    "upstream.*.panic": "panic_threshold",
}
HOST_HEADER_VALUES: Final[Mapping[str, str]] = {"keep": "preserve"}

# Settings of the bundled plugins, as `plugin.setting`. `fault.delay` still exists, as a duration.
PLUGIN_SETTINGS: Final[Mapping[str, str]] = {
    "basic_auth.at_once": "max_concurrent",
    "basic_auth.remember": "cache_ttl",
    "compress.at_once": "max_concurrent",
    "compress.codings": "encodings",
    "fault.delay": "delay_share",
    "fault.wait": "delay",
    "forward_auth.at_once": "max_concurrent",
    "maintenance.open": "exempt_paths",
    "maintenance.switch": "flag_file",
    "mirror.at_once": "max_concurrent",
    "mirror.mark": "marker_header",
    "oidc.session": "session_ttl",
    "rate_limit.shared": "scope",
    "rate_limit.tell": "send_headers",
    "request_id.form": "format",
    "rewrite.add": "add_prefix",
    "rewrite.strip": "strip_prefix",
}

ACCESS_LOG_FIELDS: Final[Mapping[str, str]] = {"end": "outcome", "ms": "duration_ms"}

# Commands and flags, without the leading `lb`. Subcommands are listed under the new parent.
COMMANDS: Final[Mapping[str, str]] = {
    "group": "cluster",
    "cluster found": "cluster bootstrap",
    "cluster renumber": "cluster bump-revision",
    "cluster transfer": "cluster transfer-leader",
    "rollout release": "rollout detach",
    "store copy": "store migrate",
    "storage": "wal",
}
FLAGS: Final[Mapping[str, str]] = {
    "cache purge --here": "--local",
    "demo --group": "--cluster",
    "plugin new --folder": "--dir",
}

# Prefixes of admin API paths. `*` stands for one path segment.
API_PATHS: Final[Mapping[str, str]] = {
    "/v1/group": "/v1/cluster",
    "/v1/cluster/found": "/v1/cluster/bootstrap",
    "/v1/cluster/renumber": "/v1/cluster/bump-revision",
    "/v1/cluster/transfer": "/v1/cluster/transfer-leader",
    "/v1/rollouts/*/release": "/v1/rollouts/*/detach",
    "/v1/store/copy": "/v1/store/migrate",
    "/v1/exchanges": "/v1/requests",
    "/v1/history": "/v1/traffic",
}
API_PARAMETERS: Final[Mapping[str, str]] = {"here": "local", "rows": "limit"}

# Files that `lb cluster cert` keeps in its CA directory.
CA_FILES: Final[Mapping[str, str]] = {"group-ca.pem": "cluster-ca.pem", "group-ca.key": "cluster-ca.key"}

# Error codes, rollout states and member states: the stored spelling, and the public one.
STORED: Final[Mapping[str, str]] = {
    "in-a-store": "unsupported-with-store",
    "moved": "store-migrated",
    "rollout-over": "rollout-finished",
    "rollout-under-way": "rollout-in-progress",
    "too-many": "registry-full",
    "in-force": "active",
    "released": "detached",
    "stopped-apply": "halted",
}

_WAS_RENAMED: Final = '" was renamed to "'
_NAMED_TABLES: Final = ("listener", "route", "upstream")


def public_code_or_state(stored: str) -> str:
    """Return the spelling of a stored error code or state that operators see."""
    return STORED.get(stored, str(stored))


def rename_message(old: str, new: str) -> str:
    """Return the error message for an old name."""
    return f'"{old}{_WAS_RENAMED}{new}"'


def is_rename_message(message: str) -> bool:
    """Return whether an error message was made by `rename_message`."""
    return _WAS_RENAMED in message


def renamed_config_key(path: Sequence[str | int]) -> str | None:
    """Return the new name of the key at `path` in a config file, or None if it has none."""
    parts = [str(part) for part in path]
    if parts[0] == "upstream_defaults":
        parts[:1] = ["upstream", "*"]
    elif parts[0] in _NAMED_TABLES and len(parts) > 1:
        parts[1] = "*"
    return CONFIG_KEYS.get(".".join(parts))


def renamed_command(words: Sequence[str]) -> str | None:
    """Return a command (the words after `lb`) in its new spelling, or None if nothing changed."""
    return _rewrite_prefixes(words, COMMANDS, " ")


def renamed_api_path(path: str) -> str | None:
    """Return an admin API path in its new spelling, or None if nothing changed."""
    return _rewrite_prefixes(path.split("/"), API_PATHS, "/")


def _rewrite_prefixes(given: Sequence[str], prefixes: Mapping[str, str], separator: str) -> str | None:
    """Apply every matching prefix in order, so that a renamed parent and child are both fixed."""
    parts = list(given)
    for old, new in prefixes.items():
        pattern = old.split(separator)
        head = parts[: len(pattern)]
        if len(head) == len(pattern) and all(
            wanted in ("*", part) for wanted, part in zip(pattern, head, strict=True)
        ):
            pairs = zip(new.split(separator), head, strict=True)
            parts[: len(pattern)] = [part if each == "*" else each for each, part in pairs]
    return None if parts == list(given) else separator.join(parts)
