"""Spellings of a name that backends treat as one name cannot avoid a protecting route."""

from functools import partial

import pytest

from harness.cost import cpu_seconds
from lb.errors import ClientError
from lb.http.access.ambiguity import route_request
from lb.http.name_folding import FoldedFields
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import Listener, PluginUse, Route

LOGIN = (PluginUse("jwt", "", "", "{}"),)
PUBLIC = [
    Route("a-view", query=(("do_it", "view"),)),
    Route("beta", cookies=(("beta", "1"),)),
    Route("rest"),
]
PROTECTED = [
    Route("delete", query=(("do_it", "delete"),), plugins=LOGIN),
    Route("role", query=(("user[role]", "admin"),), plugins=LOGIN),
    Route("both", query=(("x", "1"), ("y", "2")), plugins=LOGIN),
    Route("mode", cookies=(("app_mode", "admin"),), plugins=LOGIN),
    Route("debug", headers=(("x-debug", "*"),), plugins=LOGIN),
]


def route_name(routes: list[Route], header: str, query: str) -> str:
    values = HeaderCookieQueryLookup(f"\r\n{header}\r\n".encode(), f"/?{query}".encode())
    route = route_request(Router(routes, [Listener("web", ())], ()), "web", "", "/", "GET", values).route
    assert route is not None
    return route.name


@pytest.mark.parametrize(
    ("header", "query"),
    [
        ("", "DO_IT=delete"),
        ("", "do-it=delete"),
        ("", "do_it[]=delete"),
        ("", "do_it=view&Do_it=delete"),
        ("", "do_it=view&Do_it=delete&DO_IT=view"),
        ("", "page=1;do_it=delete"),
        ("", "user.role=admin"),
        ("", "User[Role][0]=admin"),
        ("", "X=1&Y=2"),
        ("", "&".join(f"do_it[{number}]={number}" for number in range(500))),
        ("Cookie: App_Mode=admin", ""),
        ('Cookie: APP-MODE="%61dmin"', ""),
        ("Cookie: a=1, app_mode=admin", ""),
        ("X_Debug: 1", ""),
    ],
)
def test_other_spelling_is_rejected_only_if_it_selects_a_protected_route(header: str, query: str) -> None:
    with pytest.raises(ClientError, match="ambiguous"):
        route_name(PUBLIC + PROTECTED, header, query)

    assert route_name(PUBLIC, header, query) in ("a-view", "rest")


@pytest.mark.parametrize(
    ("header", "query", "expected"),
    [
        ("", "DO_IT=view", "rest"),
        ("", "do_it=view&do_it[]=list", "a-view"),
        ("", "do_it=delete&DO_IT=view", "delete"),
        ("", "doit=delete&_do_it=delete&do_it_now=delete", "rest"),
        ("", "user[name]=admin&user=admin", "rest"),
        ("", "next=%2F%3Fa%3D1%26do_it%3Ddelete", "rest"),
        ("Cookie: Beta=1", "", "rest"),
        ("Cookie: prefs=app_mode=admin", "", "rest"),
        ("X-Debugger: 1", "", "rest"),
    ],
)
def test_harmless_spelling_is_routed_by_the_exact_name(header: str, query: str, expected: str) -> None:
    assert route_name(PUBLIC + PROTECTED, header, query) == expected


def test_other_spelling_cannot_leave_a_public_exception() -> None:
    routes = [Route("view", query=(("do", "view;all"),)), Route("rest", plugins=LOGIN)]

    assert route_name(routes, "", "do=view;all&page=2") == "view"
    with pytest.raises(ClientError, match="ambiguous"):
        route_name(routes, "", "do=view;all&DO=delete")


def test_names_in_other_scripts_stay_distinct() -> None:
    fields = FoldedFields.of_query("ключ=1&КЛЮЧ=2&поле=3".encode())

    assert fields.values("ключ".encode()) == [b"1", b"2"]


@pytest.mark.parametrize("repeated", [b"a=", b", ", b",a", b"[", b"[]", b"-", b" ", b";", b'"a', b"%20"])
def test_folding_takes_linear_time(repeated: bytes) -> None:
    def fold(count: int) -> None:
        text = b"b" + repeated * count + b"b"
        for fields in (FoldedFields.of_cookies(text), FoldedFields.of_query(text)):
            assert fields.values(b"x") == fields.values(b"x[y]") == []

    assert cpu_seconds(partial(fold, 8000), 5) < 24 * cpu_seconds(partial(fold, 1000), 5)
