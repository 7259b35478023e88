"""Which route an ambiguous request gets, and which path its backend receives."""

from dataclasses import replace
from typing import Any, Final

import pytest

from http_semantics.test_loose_paths import (
    ADMIN,
    COMPRESS,
    LIMIT,
    REJECTED,
    STAFF,
    selected,
    with_default_upstream,
)
from http_semantics.test_path_readings import (
    MANY_READINGS,
    OPEN,
    deny,
    forwarded_path,
    route,
    router_for,
)
from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings
from lb.http.paths import normalise_path
from lb.http.routes.routing import Router
from lb.model import Files, PluginUse, Respond, Route, RouteCache

FILES: Final = replace(OPEN, upstream=None, files=Files("/srv/site"))
SHOP: Final = route("shop", "/shop")


def readings(router: Router) -> PathReadings:
    return PathReadings(router, "web", "", "GET", lambda _: ())


def is_normalised(router: Router, received: str, *plugins: str) -> bool:
    """Whether the backend gets the normal form of a path."""
    match = readings(router).route(normalise_path(received))
    return readings(router).must_forward_normal_path(received, match, plugins)


# --- Hosts ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        (OPEN, route("other", None), "open"),
        (OPEN, replace(route("other", None), site=""), "open"),
        (OPEN, replace(route("other", None), site="other"), REJECTED),
        (OPEN, STAFF, REJECTED),
        (Route("moved", respond=Respond(301, location="/")), STAFF, "moved"),
    ],
)
def test_list_of_hosts_is_rejected_if_one_has_another_site_or_protection(
    own: Route, other: Route, expected: str
) -> None:
    router = router_for(own, replace(other, hosts=("a.example",)))

    assert selected(router, "/", host="a.example,b.example") == expected


def test_ambiguous_host_and_path_are_accepted_if_nothing_is_protected() -> None:
    assert selected(router_for(OPEN), "/a%2Fb", host="one,two") == "open"


def test_readings_of_the_host_are_combined_with_those_of_the_path_and_values() -> None:
    view = replace(route("view", None), query=(("do", "view"),))
    router = router_for(OPEN, view, replace(view, hosts=("two",)), replace(STAFF, hosts=("two",)))

    assert selected(router, "/a%2Fb?do=view&do=list", host="one,three") == "view"
    assert selected(router, "/?do=view", host="one,three") == "view"
    assert selected(router, "/?do=view", host="one,two") == REJECTED  # A rewrite could change the target.
    assert selected(router, "/?do=view&do=list", host="one,two") == REJECTED


# --- Paths ------------------------------------------------------------------------------------


def test_parameters_are_ignored_if_that_selects_another_route() -> None:
    router = router_for(OPEN, SHOP)

    assert selected(router, "/shop;jsessionid=1") == "shop"
    assert readings(router).disambiguate("/shop;jsessionid=1") == "/shop"
    assert readings(router).disambiguate("/shop/cart;jsessionid=1") == "/shop/cart;jsessionid=1"


@pytest.mark.parametrize("own", [replace(OPEN, plugins=(LIMIT,)), route("closed", None, in_maintenance=True)])
def test_ignoring_parameters_never_skips_a_plugin_or_maintenance_mode(own: Route) -> None:
    with pytest.raises(ClientError, match="matches two routes"):
        readings(router_for(own, replace(SHOP, upstream="shop"))).disambiguate("/shop;v=1")


@pytest.mark.parametrize(
    ("site", "images", "expected"),
    [
        ({}, {}, "images"),
        ({"files": Files("/a")}, {"files": Files("/a", cache_control="max-age=9")}, "images"),
        ({}, {"plugins": (COMPRESS,)}, "images"),
        ({"plugins": STAFF.plugins}, {"plugins": STAFF.plugins}, "images"),
        ({"plugins": (COMPRESS,)}, {"plugins": (LIMIT,)}, "images"),
        ({"plugins": (LIMIT,)}, {}, "open"),
        ({"plugins": (COMPRESS,)}, {}, "open"),
        ({}, {"cache": RouteCache()}, "open"),
        ({}, {"upstream": "other"}, REJECTED),
        ({"files": Files("/a")}, {"files": Files("/b")}, REJECTED),
        ({}, {"plugins": (PluginUse("rewrite", "route.a", "closed", "{}"),)}, REJECTED),
        ({"plugins": STAFF.plugins}, {}, REJECTED),
        ({}, {"plugins": STAFF.plugins}, REJECTED),
        ({"skips_maintenance": False}, {}, REJECTED),
    ],
)
def test_readings_may_match_routes_with_the_same_protection_and_destination(
    site: dict[str, Any], images: dict[str, Any], expected: str
) -> None:
    router = router_for(replace(OPEN, **site), replace(route("images", r"~\.jpg$"), **images))

    assert selected(router, "/Rome%3B%20day%201.jpg") == expected


@pytest.mark.parametrize("path", ["/a@b%2Fc", "/a%40b/c", "/a@b./c", "/a@b;v/c"])
def test_an_accepted_spelling_avoids_no_plugin(path: str) -> None:
    assert selected(router_for(OPEN, replace(route("user", "/a@b/"), plugins=(COMPRESS,))), path) == "user"


def test_route_that_names_a_parameter_keeps_its_requests() -> None:
    assert selected(router_for(OPEN, SHOP, route("second", "/shop;v=2")), "/shop;v=2/cart") == "second"


@pytest.mark.parametrize("path", ["/a@b/x;v=1", "/a@b;v=1/x", "/a@b%2Fx", "/a@b%5Cx", "/a%40b/x"])
def test_site_denies_other_readings_of_a_denied_path(path: str) -> None:
    assert selected(router_for(OPEN, deny("/a@b")), path) == "deny"


def test_route_outside_the_site_rejects_another_reading_of_a_denied_path() -> None:
    assert selected(router_for(replace(OPEN, site=""), deny("/a")), "/a%5Cx") == REJECTED


def test_deny_also_matches_with_only_the_punctuation_decoded() -> None:
    assert selected(router_for(OPEN, deny("~/@a%20b")), "/%40a%20b") == "deny"


@pytest.mark.parametrize("pattern", ["~%40", "~%[0-9]"])
def test_denied_path_is_not_checked_for_encoded_punctuation(pattern: str) -> None:
    assert selected(router_for(OPEN, deny(pattern), route("users", "/@a")), "/%40a") == "deny"


@pytest.mark.parametrize(
    ("router", "path"),
    [
        (router_for(OPEN, route("staff", "/@a", login=True)), "/%2540a"),
        (with_default_upstream(ADMIN), "/admin%3Fx"),
        (router_for(replace(SHOP, hosts=("a.example",)), OPEN, ADMIN), "/admin%3Fx"),
        (router_for(replace(SHOP, hosts=("a.example",)), OPEN, deny("/a/b")), "/a/b%3Fx"),
        (router_for(route("open", "=/admin%3Fx"), ADMIN), "/admin%3Fx"),
        (router_for(replace(route("open", "/a%5Cb"), site=""), deny("/a/b")), "/a%5Cb"),
    ],
    ids=["punctuation", "default upstream", "host", "host and prefix", "exact route", "exception to deny"],
)
def test_path_is_rejected_if_any_reading_is_protected(router: Router, path: str) -> None:
    assert selected(router, path, host="a.example") == REJECTED


@pytest.mark.parametrize(
    ("public", "other", "path"),
    [
        (None, SHOP, "/shop%3Fx"),
        ("=/a%40;v", route("staff", "=/a@;v", login=True), "/a%40;v"),
        (r"~\.css$", Route("closed", respond=Respond(403)), "/a.css;v=1%3Fx"),
        ("~^/queues/%2F/", STAFF, "/queues/%2F/jobs"),
    ],
)
def test_path_is_accepted_if_its_other_readings_are_public_or_intended(
    public: str | None, other: Route, path: str
) -> None:
    assert forwarded_path(router_for(route("open", public), other, ADMIN), path) == path


def test_exception_to_a_route_applies_to_all_of_its_paths() -> None:
    staff = [route("staff", each, login=True) for each in ("~^/a", "~/b$")]

    assert forwarded_path(router_for(route("open", "/a%2Fb"), *staff), "/a%2Fb") == "/a%2Fb"


def test_readings_of_a_path_are_not_limited_without_a_backend() -> None:
    assert selected(router_for(OPEN, deny("~/b$")), MANY_READINGS) == REJECTED
    assert selected(router_for(FILES, deny("~/b$")), MANY_READINGS) == "open"


# --- The path that the backend receives -------------------------------------------------------


@pytest.mark.parametrize("path", ["/a/../b", "/a/%2e/b", "//a/b"])
def test_plugin_that_may_grant_access_by_path_needs_the_restructured_path(path: str) -> None:
    router = router_for(OPEN)

    assert is_normalised(router, path, "compress", "forward_auth")
    assert not is_normalised(router, path, "compress", "jwt")


@pytest.mark.parametrize("path", ["/%7E", "/a//b"])
def test_plugins_do_not_affect_a_path_that_keeps_its_structure(path: str) -> None:
    assert not is_normalised(router_for(OPEN), path, "forward_auth")


def test_path_is_not_normalised_without_a_backend() -> None:
    assert not is_normalised(router_for(FILES, ADMIN), "/admin/../b", "forward_auth")


@pytest.mark.parametrize(
    ("path", "sent"),
    [
        ("/x/../y", "/x/../y"),
        ("//x/y", "//x/y"),
        ("/x//y%2Fz", "/x//y%2Fz"),
        ("/x/../y%2Fz", "/y%2Fz"),
        ("/./x//y", "/x/y"),
    ],
)
def test_only_a_simple_path_keeps_its_dot_segments_next_to_a_protected_route(path: str, sent: str) -> None:
    assert forwarded_path(router_for(OPEN, ADMIN), path) == sent


def test_route_with_an_encoded_slash_keeps_the_spelling_of_its_requests() -> None:
    router = router_for(route("open", "/a%2Fb"), route("staff", "/a", login=True))

    assert forwarded_path(router, "/a%2Fb/%7E") == "/a%2Fb/%7E"


def test_repeated_slashes_are_merged_if_they_lead_out_of_an_exception() -> None:
    router = router_for(route("open", "/a/b"), route("staff", "/A", login=True))

    assert forwarded_path(router, "/a//b") == "/a/b"
