"""Translates `index`, which passes the request for a directory to the location of its index file."""

from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.conditions import DependsOnPathError
from lb.nginx_import.semantics.locations import PASSES, PathKind
from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.translation.combining import joined_guards, with_backend, with_checks
from lb.nginx_import.translation.fallbacks import FileSearch
from lb.nginx_import.translation.header_rules import Statuses
from lb.nginx_import.translation.headers import cache_control, response_rules
from lb.nginx_import.translation.plans import Plan, Planner

_PAGE: Final = "index.html"
_SCRIPT: Final = "index.php"
ANY_INDEX_SCRIPT: Final = r"~/index\.php$"
_ERRORS_GET_PAGE_HEADERS: Final = "its errors get the headers of its index page"


def with_index(planner: Planner, state: Processing, plan: Plan, search: FileSearch) -> Plan:
    """Return a plan for files, with what it needs for the indexes of its directories."""
    report, paths = planner.rules.report, state.variables.paths
    directives = report.take(state.scope, "index")
    names = [name for each in directives for name in each.args] or [_PAGE]
    is_for_files = paths.kind is PathKind.EXPRESSION and expressions.requires_extension(paths.text)
    if is_for_files or paths.matches("/$") is False:
        return plan
    if any(name not in (_PAGE, _SCRIPT) for name in names):
        report.changed(directives[0], f"Accord uses only {_PAGE} and {_SCRIPT}")
    if _SCRIPT in names and not (plan.rewrites or state.jumps or paths.kind is PathKind.EXPRESSION):
        plan = _with_index_scripts(planner, state, plan)
    elif _SCRIPT in names and plan.scripts and paths.kind is not PathKind.EXACT:
        report.changed(state.location, f"a directory gets the fallback, even if it has its own {_SCRIPT}")
    if plan.scripts and _SCRIPT in names and _PAGE in names[: names.index(_SCRIPT)]:
        report.changed(directives[0], f"in a directory that has both, {_SCRIPT} wins over {_PAGE}")
    if paths.kind is PathKind.EXACT and not plan.scripts:
        plan = _with_page_rules(planner, state, plan)
    if search.has_page_in_place:
        return plan
    return _with_page_headers(planner, state, plan) if _PAGE in names and plan.files else plan


def _with_page_rules(planner: Planner, state: Processing, plan: Plan) -> Plan:
    """Apply the rules of the page's location, which Accord would waive for the route of one directory."""
    page = planner.rules.redirect_internally(state, state.location, state.variables.paths.text + _PAGE)
    if page.location is state.location and not (page.answer or page.changes):
        return plan
    other = planner.plan(page)
    if other.refuses:
        if other.headers.response != plan.headers.response:
            planner.rules.report.changed(state.location, _ERRORS_GET_PAGE_HEADERS)
        return other
    is_same_directory = plan.files and other.files and plan.files.directory == other.files.directory
    if not is_same_directory or other.redirects or (not state.changes and other.rewrites != plan.rewrites):
        raise UntranslatableError(
            state.location, "its index page has a location that does not serve that file"
        )
    return replace(plan, guards=joined_guards(plan, other))


def _with_page_headers(planner: Planner, state: Processing, plan: Plan) -> Plan:
    """Give directories the headers of their page's location. DependsOnPathError gets them a route."""
    paths, report = state.variables.paths, planner.rules.report
    base = paths.start.rpartition("/")[0]
    if paths.kind is PathKind.PREFIX and not paths.text.endswith("/"):
        base = paths.text
    own = response_rules(state, report).response, cache_control(state, report)
    for directory, pattern in ((base, f"^{expressions.escape(base)}/$"), (f"{base}/any", "/$")):
        is_directory = paths.matches(pattern)
        page = _page_location(planner, state, f"{directory}/{_PAGE}") if is_directory is not False else None
        if page is None:
            continue
        headers, caching = response_rules(page, report), cache_control(page, report)
        if (headers.response, caching) == own:
            continue
        can_split = paths.kind is PathKind.PREFIX and expressions.confine(pattern, paths.start)[1]
        if plan.files is None or plan.backend or state.changes or not (is_directory or can_split):
            report.changed(page.location, "the request for a directory gets its page without these headers")
        elif is_directory:
            if any(x.statuses is Statuses.ALL for x in set(own[0]) ^ set(headers.response)):
                report.changed(state.location, _ERRORS_GET_PAGE_HEADERS)
            return replace(plan, headers=headers, files=plan.files._replace(cache_control=caching))
        else:
            raise DependsOnPathError(page.location, pattern)
    return plan


def _page_location(planner: Planner, state: Processing, path: str) -> Processing | None:
    """Return what happens to the request for an index page, if it is served as a file."""
    try:
        page = planner.rules.redirect_internally(state, state.location, path)
    except UntranslatableError:
        return None  # That location is closed, so Accord withholds the page.
    is_file = not (page.answer or page.changes or page.location.find(*PASSES))
    return page if is_file else None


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
            combined = with_backend(state.scope.inherited("index")[0], guarded, index, planner.rules.report)
            plan = replace(combined.running(()), fallback=plan.fallback)
        is_same_pool = plan.backend is not None and plan.backend.pool == index.backend.pool
        if not (plan.scripts and is_same_pool and all(each in plan.guards for each in index.guards)):
            return plan
        if path == any_directory:
            return plan.running((ANY_INDEX_SCRIPT,))
        plan = plan.running(tuple(dict.fromkeys((*plan.scripts.patterns, f"={path}"))))
        break
    return replace(plan, skips_index_scripts=plan.scripts is not None)


def _index_script(planner: Planner, state: Processing, path: str) -> Plan | None:
    """Return the plan for the script at `path`, if that is the script that runs."""
    other = planner.rules.redirect_internally(state, state.location, path)
    is_excluded = other.only_scripts and not other.variables.paths.matches(other.only_scripts)
    if other.answer or other.changes or is_excluded or not other.location.find("fastcgi_pass"):
        return None
    index = planner.plan(other)
    return index if index.scripts and not index.rewrites and index.fallback in ("", path) else None
