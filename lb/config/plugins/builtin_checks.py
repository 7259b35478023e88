"""
How a built-in plugin takes part in the checks of a config.

A plugin's `Config` class validates one entry alone. What depends on the rest of the config is checked by
`lb/builtin/NAME/checks.py`, which is imported only for a config that uses the plugin.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from importlib import import_module
from typing import NamedTuple

from lb.config.files.redirect_tables import RedirectTables
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding
from lb.config.source.toml_positions import Path
from lb.config.validation.check_runner import Check, Subject
from lb.support.fast_dataclass import dataclass
from lb.traits.table import PLUGINS_WITH_CHECKS

type Entries = Mapping[Path, PluginEntry]
type EntriesCheck = Callable[[Config, Entries], Iterable[ConfigFinding]]


class PlaceInChain(NamedTuple):
    """
    A validated entry, among the plugins that a request passes.

    Attributes:
        where: The listener or route of that request, as in "route.shop".
        login: The first entry in `before` that authenticates users. `later_login` is the first in `after`.
    """

    where: str
    path: Path
    entry: PluginEntry
    before: Sequence[PluginEntry]
    after: Sequence[PluginEntry]
    login: PluginEntry | None
    later_login: PluginEntry | None


def _no_findings(*_: object) -> Iterable[ConfigFinding]:
    return ()


def _no_table(entry: PluginEntry, *_: object) -> PluginEntry:
    return entry


@dataclass(frozen=True, slots=True, kw_only=True)
class PluginChecks:
    """
    The type of a plugin's `CHECKS`. `check_table` says when each kind runs.

    An `EntriesCheck` gets only the plugin's own entries. For the first three kinds, their `settings` are as
    written and may have any type. For all others, the entries are valid, and have their complete `values`.

    Attributes:
        fastcgi: Finds the settings that cannot work on a route with FastCGI.
        effect: Finds the settings that have no effect.
        safety: Finds the settings that would leak, or give a wrong result.
        table: Returns an entry with the table that its settings name, or the errors of that table.
        order: Finds what keeps an entry from working with the plugins around it.
        claims: For a login, finds the claims in a rule's `allow` table that it never provides.
        service: Checks the service that an entry calls.
        provider_paths: If that service is an identity provider, the paths below its URL that a login needs.
        routing: Finds the requests that must reach an entry, but do not.
        leaks: Finds what an entry would pass on, although another setting withholds it.
    """

    fastcgi: EntriesCheck = _no_findings
    effect: EntriesCheck = _no_findings
    safety: EntriesCheck = _no_findings
    table: Callable[[PluginEntry, Path, RedirectTables], PluginEntry | list[ConfigFinding]] = _no_table
    order: Callable[[PlaceInChain], Iterable[ConfigFinding]] = _no_findings
    claims: Callable[[Path, Mapping[str, object]], Iterable[ConfigFinding]] = _no_findings
    service: EntriesCheck = _no_findings
    provider_paths: tuple[str, ...] = ()
    routing: EntriesCheck = _no_findings
    leaks: EntriesCheck = _no_findings


_NO_CHECKS = PluginChecks()


def checks_of(plugin: str) -> PluginChecks:
    """Return the checks of the plugin with this name, which may be any."""
    return _import_checks(plugin) if plugin in PLUGINS_WITH_CHECKS else _NO_CHECKS


@cache
def _import_checks(plugin: str) -> PluginChecks:
    checks: PluginChecks = import_module(f"lb.builtin.{plugin}.checks").CHECKS
    return checks


def of_plugins(kind: Callable[[PluginChecks], EntriesCheck]) -> Check:
    """Return a row of the table that runs one kind of check for each plugin in use."""

    def find(subject: Subject) -> Iterator[ConfigFinding]:
        for plugin, entries in subject.entries_by_plugin.items():
            own = kind(checks_of(plugin))
            yield from (replace(each, check=own.__name__) for each in own(subject.config, entries))

    return Check("", find)
