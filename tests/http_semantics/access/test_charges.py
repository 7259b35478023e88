"""The guards' own loops are charged to the work budget. Benchmarks decide the amounts."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType

import pytest

from http_semantics.access.routes import (
    WEB,
    deny,
    prefixes,
    proxy,
    rewrite,
    rule,
)
from http_semantics.access.test_rewrite_guards import STAFF, verdict
from http_semantics.test_loose_paths import selected
from lb.http import regex, work_budget
from lb.http.access import (
    ambiguity,
    directory_urls,
    file_readings,
    loose_paths,
    rewrite_analysis,
    rewrite_guards,
)
from lb.http.access.rewrite_analysis import Reversal, Source, has_shape
from lb.http.routes.routing import Router
from lb.http.work_budget import REMEMBERED_BYTES_MAX, WorkBudget, remembered

LONG = "a" * 500


def route(path: str) -> str:
    return selected(Router([proxy(), proxy("/b/"), deny("/c/")], [WEB], ()), path)


def reverse(path: str) -> list[Source]:
    return Reversal(rule(rewrite("^/a/(.*)", r"/b/\1"))).sources(Source(path))


@pytest.mark.pure_only("replaces a function in a compiled module")
@pytest.mark.parametrize(
    ("module", "operation", "cheap", "costly"),
    [
        (ambiguity, route, "/a%2Fa", "/b%2Fa"),
        (ambiguity, ambiguity._segments, "/a", "/" + LONG),
        (file_readings, route, "/a.b", "/a.b" + LONG),
        (file_readings, route, "/a/b.c", "/a.b/c"),
        (directory_urls, directory_urls.canonical_path, "/a", "/" + LONG),
        (rewrite_guards, lambda path: verdict([proxy(), STAFF], path), "/a/b.c", "/a.b/c"),
        (rewrite_analysis, lambda path: has_shape(path, "/a"), "/a", "/" + LONG),
        (rewrite_analysis, lambda paths: [reverse(each) for each in paths.split()], "/c", "/c /d"),
        (rewrite_analysis, reverse, "/a/c", "/b/c"),
        (regex, lambda text: regex.Regex("(b)").search(text), "a", "b"),
        (regex, lambda text: regex.RegexSet(["b"]).matching(text), "a", LONG),
        (work_budget, lambda text: WorkBudget().recall("a", text), "a", LONG),
        (rewrite_guards, lambda path: verdict([proxy(), STAFF], path), "*", "/a"),
        (rewrite_analysis, lambda text: Reversal(rule(prefixes("", "/b"))).sources(Source(text)), "a", LONG),
        (regex, lambda text: regex.Regex("b").matches(text), "a", LONG),
        (regex, lambda text: regex.RegexSet(["."]).matching(text), "a", "a" * 100),
    ],
)
def test_more_work_is_charged_more(
    module: ModuleType, operation: Callable[[str], object], cheap: str, costly: str
) -> None:
    def charged(text: str) -> int:
        amounts: list[int] = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(module, "charge", amounts.append)
            operation(text)
        return sum(amounts)

    assert charged(cheap) < charged(costly)


@pytest.mark.parametrize(
    ("size", "calls"),
    [
        (1, 1),
        (REMEMBERED_BYTES_MAX, 2),
    ],
)
def test_a_result_is_reused_unless_it_is_too_large(size: int, calls: int) -> None:
    texts: list[str] = []

    def convert(text: str) -> str:
        texts.append(text)
        return text * size

    with WorkBudget():
        assert remembered(convert, "a") == remembered(convert, "a")
    assert len(texts) == calls


def test_a_set_searches_for_all_of_its_expressions_at_once() -> None:
    def work(count: int) -> int:
        with WorkBudget() as budget:
            regex.RegexSet([f"[ab]|{each}" for each in range(count)]).matching("c")
        return budget.spent

    assert work(30) < 2 * work(1)


@pytest.mark.pure_only("replaces a function in a compiled module")
def test_comparing_the_precedence_of_loose_matches_is_charged(monkeypatch: pytest.MonkeyPatch) -> None:
    counts: list[int] = []
    monkeypatch.setattr(loose_paths, "charge_rules", lambda count, *_: counts.append(count))
    route("/C/a")

    assert sum(counts) > 0
