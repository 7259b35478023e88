"""Translates the locations of a server into routes that Accord tries in the same order."""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from lb.config.checks.pattern_edges import are_disjoint
from lb.config.checks.route_overlap import paths_overlap
from lb.nginx_import.semantics import expressions
from lb.nginx_import.semantics.conditions import DependsOnPathError
from lb.nginx_import.semantics.locations import LOCATIONS_MAX, Location, PathKind, PathSet
from lb.nginx_import.semantics.processing import ServerRules
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.semantics.requests import Origin, RequestClass
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.detours import (
    directory_of_withheld_pages,
    exposing_pages,
    with_any_letter_case,
    withholding_pages,
)
from lb.nginx_import.translation.downloads import with_downloads
from lb.nginx_import.translation.drafts import Handling, RouteDraft, closed_handling
from lb.nginx_import.translation.handling import HandlingTranslator
from lb.nginx_import.translation.header_filters import header_filters
from lb.nginx_import.translation.refused_indexes import Rule, with_refused_indexes
from lb.nginx_import.translation.variants import Variant, find_variants

_PLAIN_PATH: Final = re.compile(r"(?:/(?!\.\.?(?:/|\Z))[\w.~@+-]+)*/?", re.ASCII)


class _Section(NamedTuple):
    """Paths that are handled alike. Among overlapping sections, the first one applies."""

    paths: PathSet
    source: Directive
    variants: list[Variant]

    @property
    def handlings(self) -> list[Handling]:
        return [each.handling for each in self.variants]

    def changed(self, change: Callable[[Handling], Handling]) -> _Section:
        """Return this section with the result of `change` for each handling."""
        return self._replace(variants=[x._replace(handling=change(x.handling)) for x in self.variants])


def translate_routes(rules: ServerRules, origin: Origin) -> list[RouteDraft]:
    """Return the routes of a server. Raises UntranslatableError if none of its requests can be translated."""
    translator = HandlingTranslator(rules)
    sections = _Sections(rules, origin, translator).find()
    directories = [each for each in sections if each.paths.kind is PathKind.PREFIX]
    sections = [_without_detours(each, directories, rules.report) for each in sections]
    sections = _with_refused_indexes(_with_own_pages(sections))
    exact = {each.paths.text for each in sections if each.paths.kind is PathKind.EXACT}
    ranked: dict[str, _Section] = {}
    earlier: list[PathSet] = []  # Those that have become expressions.
    for section in sections:
        path = _path_of(section, rules, exact, earlier)
        if path.startswith("~"):
            earlier.append(section.paths)
        ranked.setdefault(path, section)
    priorities = _priorities([path for path in ranked if path.startswith("~")])
    routes = [
        RouteDraft(path, _mounted(each.handling, path), section.source, *each[:2], priorities.get(path, 0))
        for path, section in ranked.items()
        for each in section.variants
    ]
    return with_downloads(translator, origin, routes)


def _without_detours(section: _Section, directories: list[_Section], report: ImportReport) -> _Section:
    section = section._replace(variants=with_any_letter_case(section.variants, section.source, report))
    if section.paths.kind is PathKind.PREFIX or not expressions.may_single_out_pages(section.paths.text):
        return section
    owners = [each for each in directories if section.paths.is_within(each.paths) is not False]
    owners = owners[:1] if section.paths.kind is PathKind.EXACT else owners
    around = [handling for each in owners for handling in each.handlings]
    return section.changed(lambda x: withholding_pages(section.paths, x, around, section.source, report))


def _with_own_pages(sections: list[_Section]) -> list[_Section]:
    """Let the routes that have the same directory as some withheld pages still serve them."""
    result = sections
    for index, pages in enumerate(sections):
        directory = directory_of_withheld_pages(pages.handlings)
        if not directory or any(pages.paths.is_within(each.paths) for each in sections[:index]):
            continue  # `exposes` would also waive the rules of such an earlier section.
        result = [
            each
            if each.paths == pages.paths
            else each.changed(partial(exposing_pages, pages.paths, directory, each.paths))
            for each in result
        ]
    return result


def _with_refused_indexes(sections: list[_Section]) -> list[_Section]:
    result: list[_Section] = []
    earlier: list[Rule] = []
    for section in sections:
        result.append(section.changed(partial(with_refused_indexes, earlier=earlier)))
        earlier.append((section.paths, section.handlings))
    return result


class _Sections:
    """Splits the paths of a server wherever a location or a rule tells them apart."""

    def __init__(self, rules: ServerRules, origin: Origin, translator: HandlingTranslator) -> None:
        self._rules = rules
        self._origin = origin
        self._translator = translator

    def find(self) -> list[_Section]:
        locations = self._rules.locations
        patterns, answers_all = self._server_patterns()
        exact = {} if answers_all else dict(locations.exact)
        for path in filter(None, map(expressions.literal_path, patterns)):
            if (location := locations.find_path(path)) and path not in exact:
                source = patterns[f"^{expressions.escape(path)}$"]
                exact[path] = replace(location, paths=PathSet(PathKind.EXACT, path), source=source)
        sections = [
            x for each in exact.values() if each.paths.text[:1] == "/" for x in self._of(each, each.paths)
        ]
        excluded = frozenset(filter(expressions.literal_path, patterns))
        for pattern, rule in patterns.items():
            if not expressions.literal_path(pattern):
                paths = PathSet(PathKind.EXPRESSION, pattern, excluded)
                sections.append(_Section(paths, rule, self._variants(paths, None, rule)))
            excluded |= {pattern}
        everything = Location(PathSet(PathKind.PREFIX, "/"), self._rules.server)
        for location in [everything] if answers_all else locations.ranked:
            sections += self._of(location, replace(location.paths, excluded=excluded))
        return sections

    def _server_patterns(self) -> tuple[dict[str, Directive], bool]:
        """Return the server's own rules for paths, and whether it responds to all other requests itself."""
        patterns: dict[str, Directive] = {}
        answered: list[bool] = []

        def start(request: RequestClass) -> Handling:
            state = self._rules.start(request, PathSet(PathKind.PREFIX, "/", frozenset(patterns)))
            answered.append(state.answer is not None)
            return Handling()

        while len(patterns) <= LOCATIONS_MAX:
            answered.clear()
            try:
                find_variants(self._origin, self._rules.server, start)
            except DependsOnPathError as error:
                if error.pattern in patterns:  # It is about a rewritten path.
                    raise
                patterns[error.pattern] = error.directive
            else:
                return patterns, all(answered)
        raise UntranslatableError(self._rules.server, f"it has more than {LOCATIONS_MAX:,} rules for paths")

    def _of(self, location: Location, paths: PathSet) -> Iterator[_Section]:
        """Yield the sections of a location: one for each rule about some of its paths, and the rest."""
        while True:
            try:
                variants = self._variants(paths, location, location.block, can_split=True)
            except DependsOnPathError as error:
                parts, is_exact = expressions.confine(error.pattern, paths.start)
                if (
                    is_exact
                    and error.pattern not in paths.excluded
                    and len(paths.excluded) < 2 * LOCATIONS_MAX
                ):
                    for part in parts:
                        own = PathSet(PathKind.EXPRESSION, part, paths.excluded, frozenset({error.pattern}))
                        yield _Section(own, error.directive, self._variants(own, location, location.block))
                    paths = replace(paths, excluded=paths.excluded | {error.pattern})
                    continue
                variants = [Variant((), (), closed_handling(error))]
            if location.adds_slash:
                variants = _only_redirect(variants, location.block)
            yield _Section(paths, location.source or location.block, variants)
            return

    def _variants(
        self, paths: PathSet, location: Location | None, block: Directive, *, can_split: bool = False
    ) -> list[Variant]:
        def is_splittable(error: UntranslatableError) -> bool:
            return can_split and isinstance(error, DependsOnPathError) and paths.kind is PathKind.PREFIX

        def handle(request: RequestClass) -> Handling:
            try:
                state = self._rules.process(request, paths, location)
                return replace(
                    self._translator.translate(state), filters=header_filters(state.filters.values())
                )
            except UntranslatableError as error:
                if is_splittable(error):
                    raise
                return closed_handling(error)

        try:
            return find_variants(self._origin, block, handle)
        except UntranslatableError as error:
            if is_splittable(error):
                raise
            return [Variant((), (), closed_handling(error))]


def _only_redirect(variants: list[Variant], block: Directive) -> list[Variant]:
    """
    Redirect `/a` to `/a/` even for the requests that the server refuses, which are then refused there.

    If `/a` refused some requests, Accord would protect `/a/` and its index files from all of them.
    """
    others = [each.handling for each in variants if not each.handling.refuses]
    is_only_redirect = others and all(each.rule is block for each in others)
    return [Variant((), (), others[0])] if is_only_redirect else variants


def _path_of(section: _Section, rules: ServerRules, exact: set[str], earlier: list[PathSet]) -> str:
    """Return the simplest form of Accord's `path` that keeps a section's paths and its rank."""
    paths = section.paths
    if paths.kind is not PathKind.PREFIX:
        return paths.pattern
    if paths.is_everything:
        return "/"
    # Accord's prefixes outrank all expressions, match whole segments, and take `/a` along with `/a/`.
    bare = paths.text.removesuffix("/")
    may_be_prefix = rules.server not in rules.context.without_prefixes
    if may_be_prefix and bare != paths.text and _PLAIN_PATH.fullmatch(paths.text):
        handlings = section.handlings
        owner = rules.locations.find_path(bare)
        gives_bare_path_nothing = all(
            each.refuses or (each.pool is None and "files" in each.settings) for each in handlings
        )
        # A prefix route excludes nothing, so it would also take the paths that earlier rules have split off.
        taken = [PathSet(PathKind.PREFIX, paths.text)]
        taken += [] if bare in exact else [PathSet(PathKind.EXACT, bare)]
        if (
            (bare in exact or (gives_bare_path_nothing and owner is not None and owner.paths.is_everything))
            and all(each.is_within(other) is False for other in earlier for each in taken)
            and all(_can_mount(each, bare) for each in handlings)
        ):
            return paths.text
    return paths.pattern


def _can_mount(handling: Handling, prefix: str) -> bool:
    """Whether a handling still works if Accord removes `prefix` before it looks for a file."""
    if "fastcgi" in handling.settings:
        return False
    if "files" not in handling.settings or handling.rewrites == [{"use": "rewrite", "strip_prefix": prefix}]:
        return True
    return not handling.rewrites and str(handling.settings.get("fallback", prefix + "/")).startswith(
        prefix + "/"
    )


def _mounted(handling: Handling, path: str) -> Handling:
    """Adapt a handling to a plain prefix, which Accord removes before it looks for a file."""
    if not path.startswith("/") or path == "/" or "files" not in handling.settings:
        return handling
    if handling.rewrites:
        return replace(handling, rewrites=[])
    settings = {**handling.settings, "files": handling.settings["files"].rstrip("/") + path[:-1]}
    if "fallback" in settings:
        settings["fallback"] = settings["fallback"].removeprefix(path[:-1])
    return replace(handling, settings=settings)


def _priorities(paths: list[str]) -> dict[str, int]:
    """Give each expression a higher priority than the later ones that can match the same path."""
    priorities: dict[str, int] = {}
    starts = {path: expressions.literal_start(path[1:]) for path in paths}
    for path in reversed(paths):
        start = starts[path]
        rivals = [
            priority
            for other, priority in priorities.items()
            if (start.startswith(starts[other]) or starts[other].startswith(start))
            and paths_overlap(path, other)
            and not are_disjoint(path, other)
        ]
        priorities[path] = max(rivals, default=-1) + 1
    return priorities
