"""Adding a route to a site never removes access control or `deny`, unless the route says so."""

from itertools import product
from typing import Any

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from harness.worker_config import build_worker_config
from lb import model
from lb.config.check_table import CHECKS
from lb.config.display.toml_writer import dumps
from lb.config.source.diagnostics import ConfigErrors
from lb.config.source.rollout import StoredRollout
from lb.config.source.sources import ConfigFiles
from lb.config.validation.validate import validate_config
from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings
from lb.http.routes.route_patterns import path_matches
from lb.http.routes.routing import Router

Table = dict[str, Any]

ACCESS_PLUGINS = ("basic_auth", "ip_filter", "jwt")
PATTERNS = (
    "/",
    "/a",
    "/a/b/",
    "/ab",
    "/b/",
    "=/a",
    "=/a/b/x.php",
    "~[.]php$",
    "~^/a/b",
    "~^/b/|/x",
    "~^/ab?/",
)
PATHS = ("/", "/a", "/a/x", "/a/b", "/a/b/x.php", "/ab/x", "/b/x.php", "/b/y", "/a;p/b/x", "/a%2Fb/x.php")
REQUESTS = list(product(("https", "http"), ("a.com", "x.a.com"), PATHS, ("GET", "PUT"), ([], ["1"], ["2"])))

PLUGINS = st.lists(st.sampled_from([*ACCESS_PLUGINS, "compress"]), max_size=2, unique=True)
HANDLING: dict[str, st.SearchStrategy[Any]] = {"plugins": PLUGINS, "upstream": st.just("app")}
CONDITIONS: dict[str, st.SearchStrategy[Any]] = {
    "method": st.sampled_from(["GET", "PUT"]),
    "header": st.sampled_from([{"x": "1"}, {"x": "2"}, {"x": "*"}]),
}
ROUTES = st.one_of(
    st.fixed_dictionaries({"path": st.sampled_from(PATTERNS)}, optional=HANDLING | CONDITIONS),
    st.fixed_dictionaries({"method": CONDITIONS["method"]}, optional=HANDLING),
)
SITES = st.fixed_dictionaries(
    {"host": st.just(["a.com", "*.a.com"]), "upstream": st.just("app"), "plugins": PLUGINS},
    optional={"deny": st.sampled_from(PATTERNS[1:]), "https_redirect": st.just(value=False)},
)
SKIPS = st.lists(st.sampled_from(ACCESS_PLUGINS), max_size=1)
FLAT_HOSTS = st.sampled_from([[], ["a.com"], ["x.a.com"], ["*.a.com"], ["*.com"]])


def router_for(site: Table, nested: Table, flat: Table) -> Router | None:
    """Return the router of a config, or None if the config is rejected."""
    tree = {
        "site": {"s": site | {"tls": {"cert": "a.pem", "key": "a.key"}, "route": nested}},
        "route": flat,
        "upstream": {"app": {}},
    }
    files = ConfigFiles({})
    files.apply_rollout(StoredRollout(1, "lb.toml", dumps(tree)))  # This needs no file.
    try:
        config = build_worker_config(validate_config(files, "/", CHECKS), "a", "lb")
    except ConfigErrors:
        return None
    return Router(config.routes, config.listeners, ["app"])


def find_route(router: Router, request: tuple[str, str, str, str, list[str]]) -> model.Route | None:
    """Return the route that forwards a request, or None if the request reaches no backend."""
    listener, host, path, method, values = request
    try:
        match = PathReadings(router, listener, host, method, lambda _: values).route(path)
    except ClientError:
        return None
    return match.route if match.upstream else None


def access_control(route: model.Route) -> set[str]:
    return {use.plugin for use in route.plugins}.intersection(ACCESS_PLUGINS)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(SITES, st.lists(ROUTES, max_size=3), ROUTES, SKIPS, st.none() | st.none() | FLAT_HOSTS)
def test_a_new_route_removes_no_protection(
    site: Table, routes: list[Table], added: Table, skip: list[str], flat_hosts: list[str] | None
) -> None:
    nested: Table = {}
    before = router_for(site, nested, {})
    assert before is not None
    for index, route in enumerate(routes):
        if router := router_for(site, nested | {f"r{index}": route}, {}):
            before, nested = router, nested | {f"r{index}": route}
    if flat_hosts is None:
        after = router_for(site, nested | {"new": added | {"skip": skip}}, {})
    else:
        skip = []
        after = router_for(site, nested, {"new": added | {"host": flat_hosts, "upstream": "app"}})
    event("rejected" if after is None else "accepted")
    if after is None:
        return
    for request in REQUESTS:
        listener, _, path, _, _ = request
        old, new = find_route(before, request), find_route(after, request)
        if new is None:
            continue
        assert "deny" not in site or not path_matches(site["deny"], path), request
        assert listener == "https" or "https_redirect" in site, request
        assert set(site["plugins"]) - set(skip) <= {use.plugin for use in new.plugins}, request
        if old is not None:
            assert access_control(old) - set(skip) <= access_control(new), request
