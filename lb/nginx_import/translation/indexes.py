"""Translates `index`, which passes the request for a directory to the location of its index file."""

from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.locations import PathKind
from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.translation.combining import with_backend, with_checks
from lb.nginx_import.translation.plans import Plan, Planner

_INDEXES: Final = ("index.html", "index.htm", "index.php", "index.nginx-debian.html")
_ANY_INDEX_SCRIPT: Final = r"~/index\.php$"


def with_index(planner: Planner, state: Processing, plan: Plan) -> Plan:
    """Return a plan for files, with what it needs for the indexes of its directories."""
    report = planner.rules.report
    directives = report.take(state.scope, "index")
    names = [name for each in directives for name in each.args]
    if any(name not in _INDEXES for name in names):
        report.changed(directives[0], "Accord uses only index.html and index.php")
    paths = state.variables.paths
    if "index.php" not in names or plan.rewrites or paths.kind is PathKind.EXPRESSION:
        return plan
    if state.jumps or (paths.kind is PathKind.EXACT and not paths.text.endswith("/")):
        return plan
    return _with_index_scripts(planner, state, plan)


def _with_index_scripts(planner: Planner, state: Processing, plan: Plan) -> Plan:
    """Let a directory's `index.php` run, if nginx would pass it to a location with the same rules."""
    base = state.variables.paths.text.rstrip("/")
    any_directory, own_directory = f"{base}/any/index.php", f"{base}/index.php"
    for path in (any_directory, own_directory):
        index = _index_script(planner, state, path)
        if index is None or index.backend is None:
            continue
        if plan.backend is None:
            guarded = with_checks(state.scope.inherited("index")[0], plan, index)
            plan = replace(with_backend(guarded, index).running(()), fallback=plan.fallback)
        is_same_pool = plan.backend is not None and plan.backend.pool == index.backend.pool
        if not (plan.scripts and is_same_pool and all(each in plan.guards for each in index.guards)):
            return plan
        if path == any_directory:
            return plan.running((_ANY_INDEX_SCRIPT,))
        return plan.running(tuple(dict.fromkeys((*plan.scripts.patterns, f"={path}"))))
    return plan


def _index_script(planner: Planner, state: Processing, path: str) -> Plan | None:
    """Return the plan for the script at `path`, if that is the script that runs."""
    other = planner.rules.redirect_internally(state, state.location, path)
    is_excluded = other.only_scripts and not other.variables.paths.matches(other.only_scripts)
    if other.answer or other.changes or is_excluded or not other.location.find("fastcgi_pass"):
        return None
    index = planner.plan(other)
    return index if index.scripts and not index.rewrites and index.fallback in ("", path) else None
