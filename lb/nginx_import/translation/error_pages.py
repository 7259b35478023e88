"""Translates `error_page` with a file, which nginx reaches through an internal redirect."""

import os
import re
from dataclasses import replace
from typing import Final

from lb.config.files.error_pages import PAGE_BYTES_MAX
from lb.nginx_import.semantics.locations import PASSES
from lb.nginx_import.semantics.processing import Processing
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.directories import file_of, find_mount
from lb.nginx_import.translation.header_rules import Statuses
from lb.nginx_import.translation.headers import response_rules
from lb.nginx_import.translation.plans import ErrorPages, Plan, Planner

_PAGE: Final = re.compile(r"(?:/(?!\.\.?/)[\w.@+-]+)+\.html?")
_ERROR: Final = re.compile(r"[45][0-9][0-9]")
_OF_NGINX: Final = ("444", "494", "495", "496", "497", "499")  # No response has these statuses.
_REFUSALS: Final = (401, 403, 429)


def with_error_pages(planner: Planner, state: Processing, plan: Plan) -> Plan:
    """Return `plan` with the pages for its errors. Any other `error_page` is left to be listed."""
    if plan.response and (plan.response.body or not plan.refuses):
        return plan
    files: dict[int, str] = {}
    for directive in state.scope.inherited("error_page"):
        *words, path = directive.args
        if not (_PAGE.fullmatch(path) and all(_ERROR.fullmatch(x) and x not in _OF_NGINX for x in words)):
            if state.answer and not state.is_error_page and str(state.answer.status) in words:
                planner.rules.report.lost(directive, "a refusal by a rule does not lead to this target")
            continue
        statuses = [int(x) for x in words if plan.response is None or plan.response.status == int(x)]
        try:
            own = _pages(planner, state, plan, directive, statuses) if statuses else {}
        except UntranslatableError as error:
            planner.rules.report.lost(directive, f"its page is not used: {error.reason}")
            continue
        if own and plan.response:
            planner.rules.report.changed(directive, "a refusal by a fixed rule is sent without this page")
        else:
            files = own | files  # The first directive for a status wins.
    target = state.scope.first(*PASSES) or state.location.first(*PASSES)
    switch = target.name.replace("pass", "intercept_errors") if target and plan.backend and files else ""
    intercepts = bool(switch) and planner.rules.report.setting(state.scope, switch) == "on"
    return replace(plan, error_pages=ErrorPages(files, intercepts))


def _pages(
    planner: Planner, state: Processing, plan: Plan, directive: Directive, statuses: list[int]
) -> dict[int, str]:
    """Return the file for each of the statuses for which nginx sends it."""
    rules, path = planner.rules, directive.args[-1]
    page = rules.redirect_internally(state, directive, path)
    guards = planner.guards(page)
    rules.report.handled.add(directive)
    if page.answer and page.answer.status < 400:
        raise UntranslatableError(directive, "its location does not serve a fixed file")
    if guards is None:  # The page is refused too, so nginx sends its own.
        return {}
    if any(each not in plan.guards for each in guards):
        if plan.response:
            return {}
        raise UntranslatableError(directive, "its location has further access rules")
    mount = find_mount(rules, page)
    file = file_of(mount, path) if mount and not page.changes and not page.location.find(*PASSES) else None
    if mount is None or file is None:
        raise UntranslatableError(directive, "its location does not serve a fixed file")
    # The config would not load without the file. On another machine, lb check will require it.
    if os.path.isdir(mount.directory) and not _fits(file):
        raise UntranslatableError(directive, f"the file is missing, or exceeds {PAGE_BYTES_MAX >> 10} KiB")
    own, of_page = (
        {each for each in headers.response if each.statuses is Statuses.ALL}
        for headers in (plan.headers, response_rules(page, rules.report))
    )
    if own != of_page:
        rules.report.changed(directive, "the page has the headers of the failed request's location")
    return {status: file for status in statuses if not (guards and status in _REFUSALS)}


def _fits(file: str) -> bool:
    return os.path.isfile(file) and os.path.getsize(file) <= PAGE_BYTES_MAX
