"""
Keeps a directory refused if a rule refuses its `index.php`, as in the usual layout for one front controller.

Only the disk tells such a directory from a path of the application. Accord looks for a directory's script
only if `fastcgi.scripts` lists it, and then applies the rules for the script's own URL. Listing the index
scripts therefore turns the fallback into a refusal, but is safe only if those rules leave no gap.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from lb.config.checks.pattern_edges import are_disjoint
from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.locations import PathKind, PathSet
from lb.nginx_import.translation.drafts import Handling
from lb.nginx_import.translation.indexes import ANY_INDEX_SCRIPT

_INDEX: Final = "/index.php"

type Rule = tuple[PathSet, list[Handling]]


def with_refused_indexes(handling: Handling, earlier: Sequence[Rule]) -> Handling:
    """Return a handling that lists all index scripts, if the `earlier` rules, in their order, refuse them."""
    if not handling.skips_index_scripts:
        return handling
    for paths, others in earlier:
        if _has_all_indexes(paths) and all(map(_is_refusal, others)):
            fastcgi = handling.settings["fastcgi"] | {"scripts": [ANY_INDEX_SCRIPT]}
            return replace(handling, settings=handling.settings | {"fastcgi": fastcgi})
        if _may_take_index_alone(paths) and not all(_refuses_or_runs(x, paths, handling) for x in others):
            break
    return handling


def _is_refusal(handling: Handling) -> bool:
    """A closed route does not count, because the operator will replace it."""
    return handling.refuses and handling.closed_by is None


def _has_all_indexes(paths: PathSet) -> bool:
    return paths.kind is PathKind.EXPRESSION and expressions.matches_all_ending(paths.text, _INDEX)


def _may_take_index_alone(paths: PathSet) -> bool:
    """Whether the paths may include an index script, but not its directory."""
    if paths.kind is PathKind.EXACT:
        return paths.text.endswith(_INDEX)
    if paths.kind is PathKind.PREFIX or expressions.matches_all_below(paths.text, paths.start):
        last_segment = paths.start[paths.start.rindex("/") :]
        return last_segment != "/" and _INDEX.startswith(last_segment)
    return not are_disjoint("~" + paths.text, ANY_INDEX_SCRIPT)


def _refuses_or_runs(other: Handling, paths: PathSet, own: Handling) -> bool:
    """Whether `other` refuses the scripts at its `paths`, or runs them as `own` would."""
    if _is_refusal(other):
        return True
    if other.pool != own.pool or other.rewrites or other.redirects:
        return False
    scripts, own_scripts = other.settings["fastcgi"], own.settings["fastcgi"]
    return (
        _root(other) == _root(own)
        and scripts["env"] == own_scripts["env"]
        and scripts["scripts"] in (["/"], [f"={paths.start}"])
    )


def _root(handling: Handling) -> str:
    return str(handling.settings["fastcgi"]["root"] or handling.settings["files"])
