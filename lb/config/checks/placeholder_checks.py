"""Finds the placeholders of the `headers` plugin that would pass on what another setting withholds."""

from collections.abc import Iterable, Iterator
from typing import Final

from lb.config.sections.plugin_sections import PluginEntry, iter_plugin_entries
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding
from lb.telemetry.access_log_format import Redaction, is_url_header, logged_response_headers
from lb.telemetry.query_mask import WHOLE_QUERY

_IGNORED_VALUES: Final = (
    ("ignore_query", "{target}"),
    ("ignore_query", "{query}"),
    ("ignore_cookies", "{header:cookie}"),
)


def find_leaking_placeholders(config: Config) -> Iterator[ConfigFinding]:
    """Yield the errors of a config whose plugin entries have been validated."""
    yield from _reaching_the_cache(config)
    yield from _reaching_the_log(config)


def _reaching_the_cache(config: Config) -> Iterator[ConfigFinding]:
    for name, route in config.route.items():
        if route.cache is None or not (route.cache.ignore_query or route.cache.ignore_cookies):
            continue
        listeners = (config.listener[each] for each in route.listener or config.listener)
        entries = [*config.plugins.use, *(x for each in listeners for x in each.plugins), *route.plugins]
        sent = " ".join(value for _, value in _written_headers(entries, "request"))
        for key, placeholder in _IGNORED_VALUES:
            if getattr(route.cache, key) and placeholder in sent:
                yield ConfigFinding(
                    ("route", name, "cache", key),
                    f"the headers plugin sends {placeholder} to the backend despite cache.{key}, so one"
                    " client's values could appear in everybody's cached page",
                    "remove one of them",
                )


def _reaching_the_log(config: Config) -> Iterator[ConfigFinding]:
    log = config.access_log
    redaction = Redaction(log.redact, log.reveal)
    masks_queries = redaction.query.entries or WHOLE_QUERY not in redaction.query.revealed
    logged = logged_response_headers(log.format, log.fields) if masks_queries else set()
    for path, entry in iter_plugin_entries(config.plugins, config.listener, config.route) if logged else ():
        for name, value in _written_headers([entry], "response"):
            is_url = is_url_header(name) and "{query}" not in value.partition("?")[0]
            is_masked = is_url or redaction.hides(name)
            if name in logged and not is_masked and ("{target}" in value or "{query}" in value):
                yield ConfigFinding(
                    (*path, "response"),
                    f"the access log has the header {name}, which would show the query without masking it",
                    f'add "{name}" to access_log.redact',
                )


def _written_headers(entries: Iterable[PluginEntry], direction: str) -> Iterator[tuple[str, str]]:
    """Yield the headers that entries set or append in a "request" or a "response", in lower case."""
    for changes in (each.values[direction] for each in entries if each.use == "headers" and each.values):
        for name, value in (*changes["set"].items(), *changes["append"].items()):
            yield name.lower(), value.lower()
