"""Translates the `internal` locations from which a backend sends files with X-Accel-Redirect."""

import os
import re
from dataclasses import replace
from typing import Final, NamedTuple

from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.locations import PASSES, PathKind, PathSet, split_location
from lb.nginx_import.semantics.processing import ServerRules
from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.requests import Origin, RequestClass
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.directories import file_of, find_mount
from lb.nginx_import.translation.drafts import Handling, RouteDraft, without_empty
from lb.nginx_import.translation.header_rules import Statuses
from lb.nginx_import.translation.plans import Plan, Planner

_PLAIN_PREFIX: Final = re.compile(r"(?:/\w[\w.~@+-]*)+/?", re.ASCII)
_QUERY_START: Final = re.compile(r"\?|\$\{?is_args\b")
_JUMPS: Final = ("error_page", "try_files", "rewrite", "index", "auth_request")


class _Download(NamedTuple):
    """An internal route, and the plan of its location."""

    route: RouteDraft
    plan: Plan


def with_downloads(planner: Planner, origin: Origin, routes: list[RouteDraft]) -> list[RouteDraft]:
    """
    Return the routes of a server, with an internal route in place of the 404 of each such location.

    Until routes have names, `x_accel_redirect` lists their paths.
    """
    if not any(each.handling.pool for each in routes):
        return routes
    downloads: list[_Download] = []
    for block in _internal_locations(planner.rules):
        try:
            downloads.append(_download(planner, origin, block, routes))
        except UntranslatableError as error:
            planner.rules.report.lost(block, f"X-Accel-Redirect cannot lead here: {error.reason}")
    replaced = {each.route.source for each in downloads}
    kept = [each for each in routes if each.source not in replaced or each.methods or each.tests]
    # The internal route matches whole segments, but `location /a` also refuses `/ab`.
    kept += [
        replace(each, path=each.path + "[^/]")
        for each in routes
        if each not in kept and each.path == f"~^{expressions.escape(each.source.args[-1].rstrip('/'))}"
    ]
    return [*(_naming(planner.rules, each, downloads) for each in kept), *(each.route for each in downloads)]


def _internal_locations(rules: ServerRules) -> list[Directive]:
    """Return the internal locations that none of the server's own directives leads to."""
    directives = [*rules.server.walk(), *rules.context.config.http.find(*_JUMPS)]
    targets = {_QUERY_START.split(x)[0] for each in directives if each.name in _JUMPS for x in each.args}
    reached = {x.block for each in targets if each.startswith("/") and (x := rules.locations.find_path(each))}
    return [
        each
        for each in directives
        if each.name == "location"
        and each.find("internal")
        and each not in reached
        and each.args[0][0] != "@"
    ]


def _download(planner: Planner, origin: Origin, block: Directive, routes: list[RouteDraft]) -> _Download:
    rules, (modifier, prefix) = planner.rules, split_location(block)
    if modifier not in ("", "^~") or not _PLAIN_PREFIX.fullmatch(prefix) or block.find("location", *PASSES):
        raise UntranslatableError(block, "an internal route needs a plain prefix, and serves only files")
    directory = prefix.rstrip("/") + "/"
    # As a plain prefix, the route outranks the expressions that longer prefixes have become.
    if any(x.source is not block and x.path.startswith(f"~^{expressions.escape(directory)}") for x in routes):
        raise UntranslatableError(block, "an internal route would hide the locations below it")
    start = rules.start(RequestClass(origin), PathSet(PathKind.PREFIX, "/"))
    state = rules.redirect_internally(start, block, directory + "file")
    plan = planner.plan(state)
    mount = find_mount(rules, state) if state.location is block and not state.changes else None
    files = file_of(mount, directory) if mount else None
    if files is None or plan.files is None or plan.backend or plan.fallback:
        raise UntranslatableError(block, "an internal route serves only the files of one directory")
    files = os.path.normpath(files)
    public = {each.handling.settings.get("files") for each in routes}
    if files in public or files in _public_directories(rules.context.config.http):
        raise UntranslatableError(block, "another location serves the same directory")
    if block.find("alias") and any(each and files.startswith(f"{each}/") for each in public):
        rules.report.changed(block, "other locations no longer serve the files in its directory")
    for other in rules.locations.ranked if modifier != "^~" else ():
        if other.paths.kind is PathKind.EXPRESSION and expressions.may_match_below(
            other.paths.text, directory
        ):
            rules.report.changed(other.block, "below an internal location, its requests get 404")
    if any(each.statuses is Statuses.ALL for each in plan.headers.response):
        rules.report.changed(block, "a client's own request gets 404 without the added headers")
    optional = {"cache_control": plan.files.cache_control, "types": plan.files.types}
    handling = Handling({"files": files, "internal": True, **without_empty(optional)})
    return _Download(RouteDraft(directory, handling, block), plan)


def _public_directories(http: Directive) -> set[str]:
    """Return the directories that any server names outside its internal locations."""
    mounts = (each for each in http.walk() if each.name in ("root", "alias"))
    return {os.path.normpath(each.args[0]) for each in mounts if not each.inherited("internal")}


def _naming(rules: ServerRules, route: RouteDraft, downloads: list[_Download]) -> RouteDraft:
    """Let a route's backends use the internal routes whose access rules the route has too."""
    handling = route.handling
    guards = [{key: x for key, x in each.items() if key != "user_header"} for each in handling.guards]
    paths: list[str] = []
    for internal, plan in downloads if handling.pool else ():
        if any(each not in guards for each in plan.guards):
            rules.report.changed(internal.source, "only locations with the same access rules can lead here")
            continue
        if internal.source.find("add_header"):
            rules.report.changed(internal.source, "its files get the headers of the backend's location")
        paths.append(internal.path)
    if not paths:
        return route
    return replace(
        route, handling=replace(handling, settings=handling.settings | {"x_accel_redirect": paths})
    )
