"""Decides which of a site's plugin entries each of its routes inherits."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sites.output import DEFAULTS, PlacedSite, Table, Written, internal_keys


class SitePlugin(NamedTuple):
    """One of a site's plugin entries. `written` holds the table that the site's routes get."""

    entry: PluginEntry
    written: Written


def site_plugins(site: PlacedSite) -> list[SitePlugin]:
    """Return a site's entries, each marked so that all routes share one instance of it."""
    found = []
    seen: Counter[tuple[str, str]] = Counter()
    for entry, written in zip(site.settings.plugins, site.written.get("plugins").items(), strict=True):
        place = f"site.{site.name}"
        if written.is_shared:  # A new shared entry must not take over the state of the site's own.
            place += f"#{DEFAULTS}.{entry.id}" if entry.id else f"#{DEFAULTS}"
        seen[place, entry.use] += 1
        suffix = f"#{seen[place, entry.use]}" if seen[place, entry.use] > 1 else ""
        table = {"use": written.value} if isinstance(written.value, str) else written.value
        owner = internal_keys(owner=place + suffix)
        found.append(SitePlugin(entry, Written(table | owner, written.path)))
    return found


def inherited_plugins(
    plugins: Iterable[SitePlugin],
    own: Sequence[PluginEntry],
    skipped: Collection[PluginEntry],
    *,
    has_upstream: bool,
) -> list[Written]:
    """Return the site's entries that run on a route, before the route's `own` entries."""
    running = [each for each in plugins if not any(each.entry is other for other in skipped)]
    of_route = _headers_replaced_by(own)
    of_site = _headers_replaced_by(entry for entry, written in running if not written.is_shared)
    found = []
    for entry, written in running:
        if entry.traits.chooses_backend and not has_upstream:
            continue
        table, overridden = written.value, of_route | of_site if written.is_shared else of_route
        if changes_headers(entry) and overridden:
            table = _without_response_headers(table, overridden)
        if table:
            found.append(Written(table, written.path))
    return found


def changes_headers(entry: PluginEntry) -> bool:
    """Whether an entry is one of `headers`, which a route inherits header by header."""
    return entry.use == "headers"


def _headers_replaced_by(entries: Iterable[PluginEntry]) -> set[str]:
    return {name for each in entries if changes_headers(each) for name in _replaced_headers(each)}


def _replaced_headers(entry: PluginEntry) -> list[str]:
    """Return the lower-case names of the response headers that a `headers` entry sets or removes."""
    response = entry.settings.get("response")
    if not isinstance(response, dict):
        return []
    changes = (response.get("set"), response.get("remove"))
    lists = (each if isinstance(each, dict | list) else [each] for each in changes if each)
    return [str(name).lower() for names in lists for name in names]


def _without_response_headers(table: Table, names: Collection[str]) -> Table:
    """
    Return a `headers` entry that leaves these response headers alone, or {} if it then does nothing.

    Response hooks run in reverse order, so the site's entry would otherwise override the route's.
    """
    response = table.get("response")
    if not isinstance(response, dict):
        return table
    rest: Table = {}
    for operation, changes in response.items():
        if isinstance(changes, dict):
            rest[operation] = {name: value for name, value in changes.items() if name.lower() not in names}
        else:
            listed = changes if isinstance(changes, list) else [changes]
            rest[operation] = [name for name in listed if str(name).lower() not in names]
    if any(rest.values()):
        return {**table, "response": rest}
    if not table.get("request"):
        return {}
    return {key: value for key, value in table.items() if key not in ("response", "errors")}
