"""Translates a location that serves files, and follows its requests for missing files."""

from dataclasses import replace

from lb.nginx_import.semantics.locations import PathKind
from lb.nginx_import.semantics.processing import Answer, Processing, ServerRules, keeps_query
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.combining import joined_guards, with_fallback, within_mount
from lb.nginx_import.translation.directories import find_mount
from lb.nginx_import.translation.fallbacks import FileSearch, file_search
from lb.nginx_import.translation.headers import cache_control, compresses, response_rules
from lb.nginx_import.translation.indexes import with_index
from lb.nginx_import.translation.media_types import report_type_of_files, types_of_files
from lb.nginx_import.translation.plans import Files, Plan, Planner
from lb.nginx_import.translation.responses import fixed_response
from lb.nginx_import.translation.templates import keeping_query, rewrite_plugin


def translate_files(planner: Planner, state: Processing, plan: Plan) -> Plan:
    """Return `plan` with the files of a block, and with their fallback."""
    rules, report = planner.rules, planner.rules.report
    search, other = _fallback(planner, state, plan)
    mount = find_mount(rules, state)
    if mount and mount.source.name == "alias" and state.has_left_location:
        raise UntranslatableError(mount.source, "nginx fails with 500 if alias follows rewrite with break")
    if state.if_missing and other and any(each not in other.guards for each in plan.guards):
        report_checks_of_missing_files(state.if_missing, report)
    if mount is None or not search.has_files:
        if search.is_redirect or not search.fallback or mount is None:
            return _without_files(rules, state, search, plan, other)
        page = rewrite_plugin(search.directive, (search.fallback,), state.variables, 0)
        plan, search = replace(plan, rewrites=(page,)), FileSearch(search.directive, has_index=False)
    report_type_of_files(state, report)
    report.changed(mount.source, "a symlink that leaves the directory gets 404; see external_symlinks")
    plan = replace(
        plan,
        files=Files(mount.directory, cache_control(state, report), types_of_files(rules, state)),
        rewrites=(*plan.rewrites, *mount.rewrites),
        headers=response_rules(state, report),
        compresses=compresses(state, report),
    )
    if other is not None and other.response and not other.refuses:
        if state.variables.request.read_method(["GET", "HEAD"]) in ("GET", "HEAD"):
            raise UntranslatableError(search.directive, "its fallback is a fixed response or a redirect")
        return _without_files(rules, state, search, plan, other)
    if other is not None and not other.refuses:
        plan = with_fallback(search, plan, other, tuple(mount.rewrites), report)
        plan = _exposing_fallback(rules, search, plan)
    elif search.fallback and not search.is_redirect and search.fallback.endswith((".html", ".htm")):
        plan = replace(plan, fallback=within_mount(search, tuple(mount.rewrites)))
    return with_index(planner, state, plan, search) if search.has_index else plan


def report_checks_of_missing_files(condition: Directive, report: ImportReport) -> None:
    """nginx runs an `if` before it checks access, but Accord looks for a file afterwards."""
    report.changed(condition, "the access rules of its location also apply to missing files")


def _fallback(planner: Planner, state: Processing, plan: Plan) -> tuple[FileSearch, Plan | None]:
    """Return how a block looks for files, and the plan of the location that gets the missing ones."""
    if state.if_missing is not None and (target := state.if_missing.first("proxy_pass")):
        return FileSearch(target), _proxy_if_missing(planner, state, state.if_missing, plan)
    search = file_search(planner.rules, state)
    paths = state.variables.paths
    is_fallback_itself = state.is_internal and paths.kind is PathKind.EXACT and paths.text == search.fallback
    if not search.fallback or not search.is_redirect or is_fallback_itself:
        return search, None
    other = planner.rules.redirect_internally(state, search.rewrite or search.directive, search.fallback)
    page = planner.plan(other)
    if page.response and "=200" in search.directive.args:
        planner.rules.report.changed(
            search.directive, "its page is a fixed response, so a missing file does not get 200"
        )
    return search, page


def _proxy_if_missing(planner: Planner, state: Processing, block: Directive, plan: Plan) -> Plan:
    if any(each.name in ("rewrite", "return", "set") for each in block.children):
        raise UntranslatableError(block, "only a fallback or a refusal is translated for a missing file")
    planner.rules.report.handled.update(block.find("break"))
    return planner.content(replace(state, scope=block, if_missing=None), plan.guards)


def _without_files(
    rules: ServerRules, state: Processing, search: FileSearch, own: Plan, other: Plan | None
) -> Plan:
    """Return the plan for requests that all go to the fallback."""
    if other is None:
        if search.has_files and state.location.name == "location":
            rules.report.changed(state.location, "it has no root, so its requests get 404")
        return fixed_response(state, Answer(state.location, 404), rules.report)
    plan = replace(other, guards=joined_guards(own, other))
    if other.redirects and plan.guards != other.guards:
        raise UntranslatableError(search.directive, "its fallback would redirect before the access rules run")
    if not search.fallback.startswith("/") or plan.response:
        return plan
    if plan.scripts and not plan.rewrites:
        plan = replace(plan, files=None, fallback=plan.fallback or search.fallback)
        return _exposing_fallback(rules, search, plan)
    if plan.backend and not plan.scripts and search.directive.name == "error_page":
        raise UntranslatableError(search.directive, "nginx turns these requests into GET for the backend")
    if plan.backend and plan.backend.gets_request_uri:
        return plan
    target = keeping_query((search.fallback,)) if keeps_query(search.directive) else (search.fallback,)
    jump = rewrite_plugin(search.directive, target, state.variables, 0)
    return replace(plan, rewrites=(jump, *plan.rewrites))


def _exposing_fallback(rules: ServerRules, search: FileSearch, plan: Plan) -> Plan:
    """Let a route reach a fallback that clients cannot request by its own path."""
    location = rules.locations.find_path(search.fallback)
    is_internal = location is not None and location.block.inherited("internal")
    return replace(plan, exposes=(search.fallback,)) if is_internal else plan
