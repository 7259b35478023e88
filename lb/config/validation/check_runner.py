"""Runs a table of checks. The loader receives it as an argument, so a check can live in any higher layer."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from enum import Enum, auto
from functools import cached_property
from itertools import islice
from typing import NamedTuple

from lb.config.checks.route_nesting import RouteNesting
from lb.config.files.certificates import CheckedPairs
from lb.config.sections.plugin_sections import PluginEntry, iter_plugin_entries
from lb.config.sections.schema import Config
from lb.config.sites.output import Expansion
from lb.config.source.findings import LISTED_MAX, ConfigFinding, errors_in, warning
from lb.config.source.sources import ConfigFiles
from lb.config.source.toml_positions import Path
from lb.support.fast_dataclass import dataclass


class Stage(Enum):
    """How far a config has been loaded, which determines what a check can rely on."""

    AS_WRITTEN = auto()  # Only `files.tree` exists, in which the sites are expanded.
    VALID_TABLES = auto()  # The config lacks any invalid values. Only this stage has `expansion`.
    CROSS_CHECKED = auto()  # The earlier stages have found no error.
    VALID = auto()  # The config is valid as far as its own text shows.
    ROLLOUT = auto()  # Only for a rollout, before any file that it names is read.
    PLUGINS_VALIDATED = auto()  # Each plugin entry is valid, and has its complete settings.
    FILES_READ = auto()  # The secrets and the error pages have been read, possibly with errors.
    COMPLETE = auto()  # Nothing has an error so far.
    ACCEPTED = auto()  # The config will be used, so these checks only warn.


@dataclass(frozen=True)
class Subject:
    """
    The config under check, and what the loader knows about it.

    Attributes:
        has_errors: The config lacks invalid values that `files.tree` has, or has other errors.
        logins: The names of the plugins that authenticate users.
        at_start: See `load`, also for `retry_s`.
        checked_pairs: Receives the valid certificates.
    """

    config: Config
    files: ConfigFiles
    expansion: Expansion = field(default_factory=lambda: Expansion({}))
    has_errors: bool = False
    logins: set[str] = field(default_factory=set)
    at_start: bool = False
    retry_s: float = 0.0
    checked_pairs: CheckedPairs = field(default_factory=dict)

    @cached_property
    def nesting(self) -> RouteNesting:
        """The index of the routes."""
        return RouteNesting(self.config)

    @cached_property
    def entries(self) -> dict[Path, PluginEntry]:
        """The plugin entries, by their key paths."""
        return dict(iter_plugin_entries(self.config.plugins, self.config.listener, self.config.route))

    @cached_property
    def entries_by_plugin(self) -> dict[str, dict[Path, PluginEntry]]:
        """The `entries` of each plugin in use."""
        found: dict[str, dict[Path, PluginEntry]] = {}
        for path, entry in self.entries.items():
            found.setdefault(entry.use, {})[path] = entry
        return found


class Check(NamedTuple):
    """A row of the table."""

    name: str
    find: Callable[[Subject], Iterable[ConfigFinding]]


# Each stage has rounds of checks. A round with an error is the last, because one error can cause others.
CheckTable = Mapping[Stage, Sequence[Sequence[Check]]]


def check[*Ts](
    find: Callable[[*Ts], Iterable[ConfigFinding]], inputs: Callable[[Subject], tuple[*Ts]]
) -> Check:
    """Return a row that passes `find` the arguments that `inputs` selects."""
    return Check(find.__name__, lambda subject: find(*inputs(subject)))


def first_that_fails(*rounds: Sequence[Check]) -> Check:
    """Return a row for checks that would report the same mistake in different words."""
    return Check("", lambda subject: _run_rounds(rounds, subject))


def shortened(row: Check) -> Check:
    """Return a row that lists only the first warnings of a check that may warn about every table."""

    def find(subject: Subject) -> Iterator[ConfigFinding]:
        remaining = iter(row.find(subject))
        yield from islice(remaining, LISTED_MAX)
        if omitted := next(remaining, None):
            text = f"only the first {LISTED_MAX} warnings of this kind are shown; fix them to see the others"
            yield warning(omitted.path, text)

    return Check(row.name, find)


def run_checks(table: CheckTable, stage: Stage, subject: Subject) -> list[ConfigFinding]:
    """Return the findings of one stage, in the order of the table."""
    return _run_rounds(table.get(stage, ()), subject)


def _run_rounds(rounds: Iterable[Sequence[Check]], subject: Subject) -> list[ConfigFinding]:
    findings: list[ConfigFinding] = []
    for checks in rounds:
        for row in checks:
            findings += (replace(each, check=each.check or row.name) for each in row.find(subject))
        if errors_in(findings):
            break
    return findings
