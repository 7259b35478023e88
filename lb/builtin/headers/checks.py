"""Finds the placeholders of the `headers` plugin that would pass on what another setting withholds."""

# Not compiled: only the config loader runs it.

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from lb.config.plugins.builtin_checks import Entries, PluginChecks
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding
from lb.config.source.toml_positions import Path
from lb.telemetry.access_log_format import Redaction, is_url_header, logged_response_headers
from lb.telemetry.query_mask import WHOLE_QUERY

_IGNORED_VALUES: Final = (
    ("ignore_query", "{target}"),
    ("ignore_query", "{query}"),
    ("ignore_cookies", "{header:cookie}"),
)


def find_leaking_placeholders(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield an error for each placeholder that would reach the cache or the access log."""
    yield from _reaching_the_cache(config, entries)
    yield from _reaching_the_log(config, entries)


def _reaching_the_cache(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    sent_by: defaultdict[Path, list[str]] = defaultdict(list)  # By the table that lists the entries.
    for path, entry in entries.items():
        sent_by[path[:2]] += (value for _, value in _written_headers(entry, "request"))
    for name, route in config.route.items():
        if route.cache is None or not (route.cache.ignore_query or route.cache.ignore_cookies):
            continue
        listeners = (("listener", each) for each in route.listener or config.listener)
        tables = [("plugins", "use"), *listeners, ("route", name)]
        sent = " ".join(value for each in tables for value in sent_by[each])
        for key, placeholder in _IGNORED_VALUES:
            if getattr(route.cache, key) and placeholder in sent:
                yield ConfigFinding(
                    ("route", name, "cache", key),
                    f"the headers plugin sends {placeholder} to the backend despite cache.{key}, so one"
                    " client's values could appear in everybody's cached page",
                    "remove one of them",
                )


def _reaching_the_log(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    log = config.access_log
    redaction = Redaction(log.redact, log.reveal)
    masks_queries = redaction.query.entries or WHOLE_QUERY not in redaction.query.revealed
    logged = logged_response_headers(log.format, log.fields) if masks_queries else set()
    for path, entry in entries.items() if logged else ():
        for name, value in _written_headers(entry, "response"):
            is_url = is_url_header(name) and "{query}" not in value.partition("?")[0]
            is_masked = is_url or redaction.hides(name)
            if name in logged and not is_masked and ("{target}" in value or "{query}" in value):
                yield ConfigFinding(
                    (*path, "response"),
                    f"the access log has the header {name}, which would show the query without masking it",
                    f'add "{name}" to access_log.redact',
                )


def _written_headers(entry: PluginEntry, direction: str) -> Iterator[tuple[str, str]]:
    """Yield the headers that an entry sets or appends in a "request" or a "response", in lower case."""
    changes = (entry.values or {})[direction]
    for name, value in (*changes["set"].items(), *changes["append"].items()):
        yield name.lower(), value.lower()


CHECKS: Final = PluginChecks(leaks=find_leaking_placeholders)
