"""All readings of a request share one budget, which ordinary requests do not reach."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Final
from urllib.parse import quote

import pytest

from http_semantics.test_loose_paths import ADMIN, LIMIT
from http_semantics.test_path_readings import OPEN, deny, route, router_for
from lb.errors import ClientError
from lb.http import paths
from lb.http.access.ambiguity import route_request
from lb.http.message import RequestFields, RequestHead
from lb.http.regex import RegexSet, compile_regex
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup, ValuePattern
from lb.http.work_budget import (
    REMEMBERED_BYTES_MAX,
    RULE_WORK,
    RULES_CHARGED_MAX,
    TOO_MUCH_WORK,
    WORK_MAX,
    WorkBudget,
    charge,
    charge_once,
    charge_rules,
    current_budget,
)

ROUTER: Final = router_for(
    OPEN,
    ADMIN,
    *map(deny, ("/internal/", r"~\.sql$", r"~/\.(?!well-known/)", r"~/(?:uploads|files)/.*\.php$")),
    replace(route("login", "=/login"), plugins=(LIMIT,)),
    replace(route("crawlers", None, login=True), headers=(("user-agent", "~(?i)examplebot"),)),
    replace(route("testers", None, login=True), cookies=(("group", "beta"),)),
    replace(route("debug", None, login=True), query=(("id", "debug"),)),
)
ORDINARY_TARGETS: Final = (
    quote("/dav/Acme Inc./Q1; Q2/Invoice #12.pdf"),
    quote("/remote.php/dav/files/j.doe/Acme Inc./Q1; Q2/R&D, 50% (v2)/Invoice #12.pdf"),
    quote("/index.php/apps/notes/Wait... what? #1; part 2.md"),
    "/search/" + quote("C# or C/C++? Pros; cons.", safe=""),
    "/resize/" + quote("https://cdn.example/a/my%20cat.jpg?w=1&signature=" + "aB3%2F" * 40, safe=""),
    "/api/v4/projects/group%2Fname/repository/files/src%2Fmain%2Ec/raw;jsessionid=1A.n1",
    "/wiki/" + quote("東京" * 100) + ".html",
    "/diagram/" + "aB3-" * 1900 + ".svg",
    "/token/" + "aB3x" * 500 + "%2Fa%3D",
    "/items?" + "&".join(f"id[]={number}" for number in range(40)),
)


def routed(target: str, headers: str = "", host: str = "", router: Router = ROUTER) -> RequestHead:
    """Route a request to the public route, and return it."""
    head = RequestHead(b"", b"GET", target.encode(), 1, RequestFields(f"\r\n{headers}".encode()))
    head.normalised = not {"%", ";", "\\"} & set(target)
    values = HeaderCookieQueryLookup(head.fields.block, head.target)
    path = paths.normalise_path(target.partition("?")[0])
    assert route_request(router, "web", host, path, "GET", values, head).route == OPEN
    return head


def agents(count: int) -> str:
    return "".join(f"User.Agent: v{number}\r\n" for number in range(count))


@pytest.mark.parametrize("target", ORDINARY_TARGETS, ids=lambda target: target[:20])
def test_an_ordinary_request_is_within_the_budget(target: str) -> None:
    cookies = "; ".join(f"name{number}={'x' * 100}%3D" for number in range(30))

    assert 0 < routed(target, f"Cookie: {cookies}; group=a\r\n").work_budget().spent < WORK_MAX


@pytest.mark.parametrize(("headers", "host"), [(agents(40), ""), (agents(5), "a,b,c,d,e,f,g,h")])
def test_readings_that_are_each_affordable_do_not_multiply(headers: str, host: str) -> None:
    path = "/a.b/c%2Fd\\e%5Cf."
    routed(path)
    routed("/a", headers, host)

    with pytest.raises(ClientError, match=TOO_MUCH_WORK) as refusal:
        routed(path, headers, host)
    assert refusal.value.status == 400


@pytest.mark.parametrize("filler", [";", "%", " a=b"])
def test_thousands_of_cookies_or_escapes_exceed_the_budget(filler: str) -> None:
    with pytest.raises(ClientError, match=TOO_MUCH_WORK):
        routed("/", "Cookie: Group=a" + filler * (30_000 // len(filler)) + "\r\n")


def test_a_very_large_config_serves_ordinary_requests() -> None:
    tenants = [replace(route(f"t{each}", None), headers=(("x-tenant", str(each)),)) for each in range(3000)]

    routed("/a%2Fb.txt", router=router_for(OPEN, ADMIN, *tenants))


def test_the_work_does_not_depend_on_earlier_requests() -> None:
    first, second = (routed("/%61/only%2Fhere;x").work_budget().spent for _ in range(2))

    assert first == second


def test_later_checks_continue_with_what_routing_has_left() -> None:
    head = routed("/a%2Fb")
    left = WORK_MAX - head.work_budget().spent

    with head.with_target(b"/a").work_budget():
        charge(left)
        for work in (1, 0):
            with pytest.raises(ClientError, match=TOO_MUCH_WORK):
                charge(work)


def test_only_the_request_that_is_being_checked_pays() -> None:
    with WorkBudget() as outer, ThreadPoolExecutor(1) as pool:
        with WorkBudget() as inner:
            charge(1)
        pool.submit(charge, 10).result()
        charge(100)
    charge(2 * WORK_MAX)

    assert (inner.spent, outer.spent) == (1, 100)


@pytest.mark.parametrize(
    "operation",
    [
        *(paths.normalise_path, paths.normalise_aggressively, paths.unmerged_readings, paths.shared_prefix),
        *(paths.decode_path, paths.decode_punctuation, paths.strip_path_params, paths.percent_encode),
        *(compile_regex("x").matches, compile_regex("x").search, RegexSet(["x"]).matching),
    ],
)
def test_each_pass_over_a_path_is_charged_by_its_length(operation: Callable[[str], object]) -> None:
    with WorkBudget() as budget:
        operation("/%2F;" + "a" * 5000)

    assert budget.spent > 5000


def test_a_remembered_result_is_paid_for_in_full_only_once() -> None:
    with current_budget() as budget:
        for operation in ("first", "first", "second"):
            charge_once(operation, "/path", 1000)

    assert budget.spent == 2 * 1000 + 2 * len("/path")


@pytest.mark.parametrize(("count", "charged"), [(3, 3), (RULES_CHARGED_MAX + 1, RULES_CHARGED_MAX)])
def test_a_lookup_pays_for_a_limited_number_of_routes(count: int, charged: int) -> None:
    with WorkBudget() as budget:
        charge_rules(count)

    assert budget.spent == charged * RULE_WORK


def test_a_request_remembers_a_limited_amount() -> None:
    budget, long = WorkBudget(), "a" * REMEMBERED_BYTES_MAX
    budget.remember("first", "/a", 1)
    budget.remember("first", long, 2)

    assert budget.recall("first", "/a") == 1
    assert budget.recall("second", "/a") is None
    assert budget.recall("first", long) is None


@pytest.mark.parametrize("rest", ["/%2Fa/b", "/;x", "/%20/a.", "/.../%3F", "//a\\b", "/%252Fa"])
def test_paths_in_different_directories_share_their_readings(rest: str) -> None:
    with WorkBudget() as budget:
        paths.unmerged_readings("/app" + rest)
        first = budget.spent
        readings = paths.unmerged_readings("/v1/app" + rest)

    assert readings == paths._find_readings("/v1/app" + rest)
    assert budget.spent - first < first / 4


@pytest.mark.parametrize(
    ("source", "is_expensive"),
    [
        *((each, True) for each in ("a.{30}b", "(?i)A[^/]{2,30}b", "^/.*a(.{30})b", "a+.{30}b")),
        *((each, False) for each in ("a.{8}b", "^/a.{30}b", "/a[^/]{30}b", "[a-f]{32}", "x.{30}b")),
    ],
)
def test_overlapping_partial_matches_are_charged(source: str, *, is_expensive: bool) -> None:
    text, regex = "/" + "a" * 500 + "b", compile_regex(source)
    searches: list[Callable[[str], object]] = [
        regex.matches,
        regex.search,
        RegexSet([source]).matching,
        lambda value: ValuePattern("~" + source).matches([value]),
    ]
    for search in searches:
        with WorkBudget() as budget:
            search(text)
        assert (budget.spent > 100 * len(text)) == is_expensive
