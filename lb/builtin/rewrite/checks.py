"""Checks each `rewrite` entry against the route that it is on."""

# Not compiled: only the config loader runs it.

import re
from collections.abc import Iterator
from typing import Final

from lb.config.checks.ineffective import no_effect_finding, prepend_key_path
from lb.config.plugins.builtin_checks import Entries, PluginChecks
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config, Route
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.config.source.toml_positions import Path
from lb.config.values.value_errors import quote_value
from lb.errors import ClientError
from lb.http.paths import decode_punctuation, normalise_aggressively, normalise_path
from lb.http.routes.route_patterns import normalise_path_pattern

# The text that starts every match of an anchored regular expression without alternatives.
_LITERAL_START: Final = re.compile(r"~\^([A-Za-z0-9_/-]*)(?![?*{])[^|]*")


def find_prefixes_hidden_from_scripts(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield an error for each `strip_prefix` on a route with FastCGI."""
    for path, entry, route in _on_routes(config, entries):
        if entry.settings.get("strip_prefix") and config.uses_fastcgi(route) and not config.relays_tcp(route):
            yield error_at_key(
                (*path, "strip_prefix"),
                'strip_prefix cannot be used with protocol = "fastcgi", because the application would'
                " generate links without the prefix",
                "remove it: a route with its own files or fastcgi.root maps its path to that directory",
            )


def find_ineffective_rewrites(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield the settings that have no effect, except for those that a route inherits from its site."""
    for path, entry, route in _on_routes(config, entries):
        if not entry.owner:
            yield from prepend_key_path(path, _check_destination(entry, route, config))
            yield from prepend_key_path(path, _check_strip_prefix(int(path[-1]), route, config))


def _on_routes(config: Config, entries: Entries) -> Iterator[tuple[Path, PluginEntry, Route]]:
    return ((path, each, config.route[str(path[1])]) for path, each in entries.items() if path[0] == "route")


def _check_destination(entry: PluginEntry, route: Route, config: Config) -> Iterator[ConfigFinding]:
    # A rewrite also has an effect through later plugins, and through the redirects that it reverses.
    if entry is not route.plugins[-1] or "redirects" in entry.settings:
        return
    upstreams = [config.upstream[name] for name in config.destinations(route)]
    if route.respond is not None:
        yield error_at_key(
            (),
            "the rewrite plugin has no effect on a fixed response",
            "remove it; to redirect to a rewritten path, use the redirect plugin",
        )
    elif "host" in entry.settings and upstreams and all(each.host_header != "preserve" for each in upstreams):
        yield no_effect_finding(
            "host", "here, because the upstream's host_header replaces it", "remove one of them"
        )


def _check_strip_prefix(index: int, route: Route, config: Config) -> Iterator[ConfigFinding]:
    """Find a `strip_prefix`, in the route's plugin at `index`, that no request of the route has."""
    entry = route.plugins[index]
    written = entry.settings.get("strip_prefix")
    if not route.path or not isinstance(written, str):
        return
    listeners = [config.listener[name] for name in route.listener or config.listener]
    earlier = [
        *config.plugins.use,
        *(use for each in listeners for use in each.plugins),
        *route.plugins[:index],
    ]
    if any(use.traits.rewrites_path or config.plugins.dirs or config.plugins.enable for use in earlier):
        return  # An earlier plugin may change the path.
    try:
        prefix = _canonical_url_prefix(normalise_path(written))
    except ClientError:
        return  # The plugin reports an invalid path, and also a wildcard.
    if "*" not in written and not any(_may_match_under_prefix(pattern, prefix) for pattern in route.path):
        yield no_effect_finding(
            "strip_prefix",
            f"here, because no path that this route matches is {quote_value(written)} or lies below it",
            "use whole segments from the start of the route's path, or remove it",
        )


def _may_match_under_prefix(pattern: str, prefix: str) -> bool:
    """Whether a route's path pattern may match a path below `prefix`, which ends with a slash."""
    if pattern[0] == "~":
        literal = _LITERAL_START.fullmatch(pattern)
        start = literal[1] if literal else ""
    else:
        start = _canonical_url_prefix((normalise_path_pattern(pattern) or "").removeprefix("="))
    return start.startswith(prefix) or (pattern[0] != "=" and prefix.startswith(start))


def _canonical_url_prefix(path: str) -> str:
    """Return one spelling for all equivalents of a normalised path, with a trailing slash."""
    return decode_punctuation(normalise_aggressively(path)).rstrip("/") + "/"


CHECKS: Final = PluginChecks(fastcgi=find_prefixes_hidden_from_scripts, effect=find_ineffective_rewrites)
