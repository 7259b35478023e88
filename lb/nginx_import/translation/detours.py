"""
Closes the detours that Accord would otherwise offer around a rule of nginx.

Accord serves a page under several URLs, and withholds it if its own URL leads to a backend or a fixed
response. It returns 400 if a cookie or parameter in another letter case would avoid a refusal, and reach a
backend or a file. This module deals with the remaining cases.
"""

import re
from dataclasses import replace
from typing import Final

from lb.nginx_import.semantics.expressions import IGNORE_CASE, literal_path
from lb.nginx_import.semantics.locations import PathKind, PathSet
from lb.nginx_import.semantics.report import ImportReport, UntranslatableError
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.access import EVERYONE
from lb.nginx_import.translation.drafts import Handling, Table, closed_handling
from lb.nginx_import.translation.variants import Variant

_PERMANENT: Final = (301, 308)
_ORIGIN_OR_QUERY: Final = re.compile(r"^[^/]*//(?:(?!\{path\})[^/\\])*|\?.*")
_ERROR_PAGE: Final = re.compile(r"/[45][0-9][0-9x]\.html")
_ONLY_GROUPS: Final = re.compile(r"/?(?:\\[0-9]/?)+")


def with_any_letter_case(variants: list[Variant], source: Directive, report: ImportReport) -> list[Variant]:
    """Account for nginx ignoring the letter case of the names of cookies and parameters."""
    named = [each for each in variants if any(test.key != "header" for test in each.tests)]
    for each in named:
        if not each.handling.refuses:
            report.changed(
                each.handling.rule or source, "a cookie's or parameter's name counts only in this letter case"
            )
    refusal = next((each.handling for each in named if _refuses_by_name(each, variants)), None)
    if refusal is None:
        return variants
    error = UntranslatableError(
        refusal.rule or source, "a cookie or parameter in another letter case would get the fixed response"
    )
    return [
        each._replace(handling=closed_handling(error)) if _is_fixed_success(each.handling) else each
        for each in variants
    ]


def _refuses_by_name(variant: Variant, variants: list[Variant]) -> bool:
    """Whether a variant refuses requests that would pass without one of its cookies or parameters."""
    refused = [set(x.tests) for x in variants if x.handling.refuses and x.methods in ((), variant.methods)]
    return variant.handling.refuses and any(
        test.key != "header" and set(variant.tests) - {test} not in refused for test in variant.tests
    )


def _is_fixed_success(handling: Handling) -> bool:
    return bool(handling.settings.get("respond", {}).get("status", 300) < 300)


def withholding_pages(
    paths: PathSet, handling: Handling, around: list[Handling], source: Directive, report: ImportReport
) -> Handling:
    """
    Keep `around`, the handlings of the directories, from serving pages that `handling` takes over.

    Only a check at run time can tell whether such a page exists. Accord makes it for a route that controls
    access, so the route gets a filter that admits everyone.
    """
    if not any("files" in x.settings and _takes_over(paths, handling, x) for x in around):
        return handling
    report.changed(source, "its ip_filter admits everyone, but withholds these pages at their other URLs")
    return replace(handling, guards=[*handling.guards, _admitting_everyone()])


def _admitting_everyone() -> Table:
    return {"use": "ip_filter", "allow": list(EVERYONE)}


def directory_of_withheld_pages(handlings: list[Handling]) -> str:
    """Return the directory of pages whose only rule is the filter of `withholding_pages`, or else ""."""
    directories = {str(each.settings.get("files", "")) for each in handlings}
    are_public = all(each.plugins == [*each.decorations, _admitting_everyone()] for each in handlings)
    return directories.pop() if are_public and len(directories) == 1 else ""


def exposing_pages(pages: PathSet, directory: str, paths: PathSet, handling: Handling) -> Handling:
    """Let the handling of `paths` serve `pages` as its indexes and its fallback, if it has their files."""
    if handling.settings.get("files") != directory or _changes_path(handling):
        return handling
    fallback = handling.settings.get("fallback")
    is_fallback = fallback and PathSet(PathKind.EXACT, fallback).is_within(pages)
    if not is_fallback and pages.is_within(paths) is False:
        return handling
    exposes = [*handling.settings.get("exposes", ()), pages.pattern]
    return replace(handling, settings=handling.settings | {"exposes": exposes})


def _takes_over(paths: PathSet, handling: Handling, around: Handling) -> bool:
    path = paths.text if paths.kind is PathKind.EXACT else literal_path(paths.text.removeprefix(IGNORE_CASE))
    is_index = "index" in paths.text.lower()
    if any(each["use"] == "header_filter" and each not in around.plugins for each in handling.plugins):
        return True  # That plugin alone withholds no file.
    if "respond" in handling.settings:
        paths = PathSet(PathKind.EXACT, path) if path else paths
        matching = [
            x for x in handling.redirects if "to" in x and paths.matches(x.get("match", "^")) is not False
        ]
        if not matching or handling.settings["respond"]["status"] >= 400:
            return False
        own = matching[-1]  # Any earlier ones come from the rules of the server.
        # A page that has moved for good is no secret, and old sites have hundreds of those.
        return (is_index or own["status"] not in _PERMANENT) and not _keeps_page(own, paths.start)
    has_other_files = handling.settings.get("files", around.settings["files"]) != around.settings["files"]
    is_error_page = _ERROR_PAGE.fullmatch(path) is not None  # It hides nothing.
    return has_other_files and not (is_error_page or _changes_path(handling))


def _changes_path(handling: Handling) -> bool:
    return any(each.keys() - {"use", "host", "redirects"} for each in handling.rewrites)


def _keeps_page(redirect: Table, start: str) -> bool:
    """Whether a redirect leads to a shorter URL of the same page, as from `/a/index.html` to `/a/`."""
    target = _ORIGIN_OR_QUERY.sub("", redirect["to"])
    shorter = re.sub(r"(?:/index)?\.html?\Z", "", start)
    return target.rstrip("/") == shorter.rstrip("/") or _ONLY_GROUPS.fullmatch(target) is not None
