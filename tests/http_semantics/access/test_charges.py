"""The loops of routing and of the guards are charged to the work budget. Benchmarks decide the amounts."""

from collections.abc import Callable
from types import ModuleType

import pytest

from http_semantics.access.routes import (
    WEB,
    deny,
    path_table,
    prefixes,
    proxy,
    rewrite,
    rule,
)
from http_semantics.access.test_rewrite_guards import STAFF, verdict
from http_semantics.test_loose_paths import selected
from lb.http import paths, regex, work_budget
from lb.http.access import (
    ambiguity,
    directory_urls,
    file_readings,
    loose_paths,
    rewrite_analysis,
    rewrite_guards,
)
from lb.http.access.rewrite_analysis import Reversal, Source, has_shape
from lb.http.name_folding import FoldedFields
from lb.http.routes import route_tables
from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.http.routes.routing import Router
from lb.http.work_budget import REMEMBERED_BYTES_MAX, WorkBudget, remembered

LONG = "a" * 500
TABLE = path_table(deny("/c/"), proxy("/one"), proxy("/two"), proxy("/two", methods=("PUT",)))
WILDCARD_ROUTER = Router([proxy(hosts=("*.test",))], [WEB], ())


def route(path: str) -> str:
    return selected(Router([proxy(), proxy("/b/"), deny("/c/")], [WEB], ()), path)


def spent(operation: Callable[[str], object], *texts: str) -> int:
    """Return the work of one request that applies `operation` to each of `texts`."""
    with WorkBudget() as budget:
        for text in texts:
            operation(text)
    return budget.spent


def find_host(host: str) -> object:
    return WILDCARD_ROUTER.find("web", host, "/", "GET", lambda _: ())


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
        (route_tables, TABLE.loose_rules, "/a", "/" + LONG),
        (directory_urls, directory_urls.canonical_path, "/a", "/" + LONG),
        (rewrite_guards, lambda path: verdict([proxy(), STAFF], path), "/a/b.c", "/a.b/c"),
        (rewrite_analysis, lambda path: has_shape(path, "/a"), "/a", "/" + LONG),
        (rewrite_analysis, lambda texts: [reverse(each) for each in texts.split()], "/c", "/c /d"),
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


@pytest.mark.parametrize(
    ("operation", "cheap", "costly"),
    [
        (paths.shared_prefix, "/aa", "/a."),
        (paths.shared_prefix, "/aa", "/a\\"),
        (paths.normalise_path, "/%26", "/%25"),
        (paths.unmerged_readings, "/a/b/c;", "/longer/b/c;"),
        (paths.unmerged_readings, "/%26", "/%25"),
        (paths.unmerged_readings, "/a%21.a", "/a%20.a"),
        (paths.decode_punctuation, "/%20", "/%40"),
        (lambda query: FoldedFields.of_query(query.encode()), "a", LONG),
        (lambda method: TABLE.find("/", method, lambda _: ()), "GET", LONG),
        (lambda path: TABLE.find(path, "GET", lambda _: ()), "/one", "/two"),
        (find_host, "aa", ".a"),
    ],
)
def test_a_harder_input_uses_more_of_the_budget(
    operation: Callable[[str], object], cheap: str, costly: str
) -> None:
    assert spent(operation, cheap) < spent(operation, costly)


@pytest.mark.parametrize(
    ("operation", "ordinary", "unusual"),
    [
        (paths.normalise_path, "/a", "//a"),
        (paths.normalise_aggressively, "/a", "/a;"),
        (paths.strip_path_params, "/a", "/a;"),
        (paths.is_ambiguous_path, "/a", "/%40"),
        (paths.fold_case, "/a", "/é"),
        (find_host, "a" * HOST_LENGTH_MAX, "a" * (HOST_LENGTH_MAX + 1)),
    ],
)
def test_only_an_unusual_input_is_charged(
    operation: Callable[[str], object], ordinary: str, unusual: str
) -> None:
    assert 0 == spent(operation, ordinary) < spent(operation, unusual)


@pytest.mark.parametrize(
    ("operation", "plain", "other"),
    [
        (lambda block: FoldedFields.of_headers(block.encode()).values(b"a"), "\r\nA: bbb", "\r\nA: b=;"),
        (lambda path: TABLE.find(path, "GET", lambda _: ()), "/nil", "/one"),
        (lambda host: Router([], [WEB], ()).tables_for_host("web", host), "aaa", "a.a"),
    ],
)
def test_an_input_that_needs_no_further_loop_costs_the_same(
    operation: Callable[[str], object], plain: str, other: str
) -> None:
    assert spent(operation, plain) == spent(operation, other)


def test_a_request_pays_once_for_the_readings_of_a_path() -> None:
    assert spent(paths.unmerged_readings, "/a;", "/a;") == spent(paths.unmerged_readings, "/a;")


def test_a_repeated_loose_lookup_is_cheaper_but_still_pays_for_its_rules() -> None:
    def repeated(path: str) -> int:
        return spent(TABLE.loose_rules, path, path) - spent(TABLE.loose_rules, path)

    assert repeated("/A") < repeated("/C") < spent(TABLE.loose_rules, "/C")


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
