"""Which rules an entry in `exposes` waives, and how a refusal is explained."""

from dataclasses import replace
from typing import Any

import pytest

from http_semantics.access.routes import (
    HOST,
    LIMIT,
    LOGIN,
    OFFICE,
    WEB,
    deny,
    proxy,
    respond,
    use,
)
from lb.http.access.exposes import (
    TargetRefusal,
    Verdict,
    exposes_entry,
    extra_rate_limits,
    has_extra_condition,
    is_exposed,
    matches_behind_deny,
    refuses,
)
from lb.http.access.rewrite_analysis import WILDCARD, Source
from lb.http.routes.routing import Router
from lb.model import DENIED, NO_ROUTE, Route

PAIR = (("a", "1"),)
PUBLIC, STAFF = proxy(name="shop.public"), proxy("/a/", LOGIN, name="shop.staff")


@pytest.mark.parametrize(
    ("entry", "target", "pattern", "source", "expected"),
    [
        ("/a/", "/a/b", "/a/", None, True),
        ("/a/", "/b", None, None, False),
        ("/a/", "/a/b", "/a/b", None, False),
        ("/a", "/a/b", "/a/b", None, False),
        ("/a", "/a", "=/a", None, True),
        ("/a/", "/a/", "=/a/", None, False),
        ("=/a/b", "/a/b", "~b$", None, True),
        ("~b$", "/a/b", "~b$", None, True),
        ("~b$", "/a/b", "/a/", None, False),
        ("~b$", "/a/b", "/v1/", Source("/v1/a/b", 3), True),
        ("~^/a/", "/a/b", "/a/", None, True),
        ("/a%40/", "/a@/b", None, None, True),
        ("/a%40/", "/a%40/b", None, None, True),
        ("~a%40", "/a@", None, None, False),
        ("/a/", "/a/b", "/v1/a/", Source("/v1/a/b", 3), True),
        ("/a/", "/a/a/b", "/a/", Source("/a/b", -2), False),
        ("/", "/a/b", "~^/", Source("/b", -2), True),
        ("/", "/a/b", "/b/", Source("", 0, 3), False),
        ("/a/", "/a/b", "/b/", Source("", 0, 3), True),
        ("/", "/a/b", "/", Source("", 0, 3), True),
        ("/a", "/a/a/b", "/a", Source("/a/b", -2), False),
    ],
)
def test_an_entry_waives_only_a_rule_that_covers_all_of_it(
    entry: str, target: str, pattern: str | None, source: Source | None, expected: bool
) -> None:
    assert is_exposed(proxy(exposes=("/unrelated/", entry)), target, pattern, source) == expected


@pytest.mark.parametrize(
    ("route", "expected"),
    [
        (proxy("/a"), False),
        (respond("/a", 399), False),
        (respond("/a", 400), True),
        (respond(None, 404), True),
        (respond(None, 404, LIMIT), True),
        (respond(None, 404, refusal=NO_ROUTE), False),
        (respond(None, 404, use("redirect")), False),
        (respond("/a", 404, use("redirect")), True),
        (respond(None, 403, use("redirect", to="/new")), False),
        (respond(None, 403, use("redirect", match="^/old$", to="/new")), True),
        (respond(None, 403, use("redirect", https=True)), True),
        (respond(None, 403, use("redirect"), refusal=DENIED), True),
    ],
)
def test_only_a_deliberate_error_protects(route: Route, expected: bool) -> None:
    assert refuses(route) == expected


@pytest.mark.parametrize(
    "condition", [{"query": PAIR}, {"headers": PAIR}, {"cookies": PAIR}, {"methods": ("PUT",)}]
)
def test_a_condition_is_extra_unless_the_route_has_it(condition: dict[str, Any]) -> None:
    assert has_extra_condition(proxy("/a", **condition), proxy())
    assert has_extra_condition(proxy("/a", **condition), proxy(methods=("GET", "PUT")))
    assert not has_extra_condition(proxy("/a", **condition), proxy(**condition))
    assert not has_extra_condition(proxy("/a"), proxy(**condition))
    assert has_extra_condition(proxy(**condition), proxy()) == ("query" in condition)


def test_a_rate_limit_is_added_once_unless_it_has_been_passed_or_skipped() -> None:
    other, verdict = proxy("/a", LOGIN, LIMIT), Verdict()
    verdict.add_rate_limits(other, proxy(None, OFFICE))
    verdict.add_rate_limits(other, proxy(None, OFFICE))

    assert verdict.rate_limits == [LIMIT]
    assert not extra_rate_limits(other, proxy(None, LIMIT))
    assert not extra_rate_limits(proxy(None, replace(LIMIT, config_path="site.shop")), proxy())


def test_behind_deny_are_its_other_entries_and_the_best_matching_route() -> None:
    expected = [deny("=/a/b/c"), deny("~c$"), proxy("/a/b/", LOGIN)]
    router = Router([*expected, proxy("/a/", OFFICE), proxy("=/a/b/c", LOGIN, methods=("PUT",))], [WEB], ())
    found = matches_behind_deny(router.tables_for_host("web", HOST), "/a/b/c", "GET", lambda _: ())

    assert len(found) == len(expected)
    assert {each.route for each in found} == set(expected)


@pytest.mark.parametrize(
    ("refusal", "problem", "remedy"),
    [
        (TargetRefusal(PUBLIC, PUBLIC, "", ""), "matched with the rules", "ordinary URL"),
        (TargetRefusal(PUBLIC, PUBLIC, "/a", "/a"), "runs after it", '"=/a" in site.shop.route.public'),
        (TargetRefusal(PUBLIC, STAFF, "/a", "/a"), "route.staff (basic_auth)", "route.public"),
        (TargetRefusal(Route(""), STAFF, "/a", "/b"), "as /b", "in a route for it"),
        (TargetRefusal(PUBLIC, replace(STAFF, query=PAIR), "/a", ""), "reversed", "conditions as that rule"),
        (TargetRefusal(PUBLIC, STAFF, "/index.php", "/b"), "as /b", "application public"),
        (TargetRefusal(PUBLIC, STAFF, "/" + WILDCARD, "/b"), "as /b", "application public"),
    ],
)
def test_a_refusal_names_its_problem_and_remedy(refusal: TargetRefusal, problem: str, remedy: str) -> None:
    assert refusal.problem().endswith(problem)
    assert refusal.remedy().endswith(remedy)


@pytest.mark.parametrize(
    ("shape", "entry"),
    [
        ("/a", '"=/a"'),
        ("/a/" + WILDCARD, '"/a/"'),
        ("/a." + WILDCARD, '"~^/a[.]"'),
    ],
)
def test_the_entry_for_a_shape(shape: str, entry: str) -> None:
    assert exposes_entry(shape) == entry
