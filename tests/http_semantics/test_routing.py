"""Matching requests to routes."""

from collections import Counter
from collections.abc import Sequence
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings
from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.http.routes.match import NOT_FOUND, Match, MatchKind
from lb.http.routes.route_patterns import find_route_conflicts
from lb.http.routes.routing import Router, implicit_upstream, normalise_host, pick_split_upstream, routed_host
from lb.http.routes.runtime_hosts import HostRules, RuntimeHosts
from lb.model import DENIED, TCP, Listener, Respond, Route, RuntimeHostConfig, RuntimeSite, runtime_pattern
from lb.support.host_shards import shard_of

LISTENERS = (Listener("http", (":80",), upstream="app"), Listener("inner", (":81",), ready_path="/-/ready"))
UPSTREAMS = ("app", "api", "static", "canary")


def router(*routes: Route) -> Router:
    return Router(routes, LISTENERS, UPSTREAMS)


def ask(
    routes: Router,
    path: str = "/",
    host: str = "example.com",
    method: str = "GET",
    listener: str = "http",
    **headers: str | list[str],
) -> Match:
    found = {
        name.replace("_", "-"): [value] if isinstance(value, str) else value
        for name, value in headers.items()
    }
    return PathReadings(routes, listener, host, method, lambda name: found.get(name, [])).route(path)


def name(match: Match) -> str:
    return match.route.name if match.route else f"({match.kind.value})"


def to(name: str, **conditions: object) -> Route:
    return Route(name, upstream="api", **conditions)  # type: ignore[arg-type]


# --- Route conditions -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "takes", "leaves"),
    [
        ("/", ["/", "/a", "/a/b"], []),
        ("/v1", ["/v1", "/v1/", "/v1/x"], ["/v10", "/v", "/", "/x/v1", "/V1"]),
        ("/v1/", ["/v1", "/v1/", "/v1/x"], ["/v10"]),  # the same
        ("=/v1", ["/v1"], ["/v1/", "/v1/x"]),
        ("=/", ["/"], ["/a"]),
        ("=/v1/", ["/v1/"], ["/v1"]),
        (r"~^/x/\d+$", ["/x/1", "/x/42"], ["/x/", "/x/a", "/x/1/b", "/y/x/1"]),
        ("~b", ["/b", "/ab/c"], ["/a"]),
        ("/caf%c3%a9", ["/caf%C3%A9/x"], ["/caf"]),
        ("/%7Eme", ["/~me"], ["/me"]),
        (None, ["/", "/a"], []),
    ],
)
def test_path_matching(pattern: str | None, takes: list[str], leaves: list[str]) -> None:
    routes = router(to("r", path=pattern))

    assert [path for path in takes + leaves if name(ask(routes, path)) == "r"] == takes


@pytest.mark.parametrize(
    ("pattern", "takes", "leaves"),
    [
        ("a.com", ["a.com", "a.com."], ["b.com", "x.a.com", "", "xa.com"]),
        ("*.a.com", ["x.a.com", "x.y.a.com", "x.a.com."], ["a.com", ".a.com", "xa.com", ""]),
        ("*.com", ["a.com", ".a.com"], [".com"]),
        ("[::1]", ["[::1]"], ["::1", "[::2]"]),
    ],
)
def test_host_matching(pattern: str, takes: list[str], leaves: list[str]) -> None:
    routes = router(to("r", hosts=(pattern,)))

    assert [host for host in takes + leaves if name(ask(routes, host=host)) == "r"] == takes


def test_very_long_host_is_handled() -> None:
    routes = router(to("r", hosts=("*.com",)))

    assert name(ask(routes, host="a." * 4000 + "com")) == "(forward)"


def test_wildcard_matches_hosts_up_to_the_length_limit() -> None:
    routes, longest = router(to("r", hosts=("*.com",))), ".com".rjust(HOST_LENGTH_MAX, "a")

    assert name(ask(routes, host=longest)) == "r"
    assert name(ask(routes, host="a" + longest)) == "(forward)"


def test_runtime_name_gets_the_routes_of_its_site() -> None:
    runtime, names = RuntimeHosts(), {"new.org": "shop 1", "other.com": "shop 2"}
    runtime.rules = HostRules(RuntimeHostConfig((RuntimeSite("shop", ("*",)),)))
    runtime.shards = {shard_of(each): names for each in names}
    hosts = ("shop.com", runtime_pattern("shop"))
    both = [to("read", hosts=hosts, methods=("GET",)), to("other", hosts=("other.com",), methods=("POST",))]
    routes = Router(both, LISTENERS, UPSTREAMS, runtime)

    assert [name(ask(routes, host=host)) for host in ("shop.com", "new.org", "new.org.")] == ["read"] * 3
    assert name(ask(routes, host="unknown.org")) == "(forward)"
    assert ask(routes, host="new.org", method="PUT").allow == ("GET",)
    assert ask(routes, host="other.com").allow == ("POST",), "the config takes precedence"


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ((), "a.com"),
        (("b.com",), "a.com"),
        (("b.com", "*.com", runtime_pattern("shop")), "a.com"),
        (("b.com", runtime_pattern("shop")), runtime_pattern("shop")),
    ],
)
def test_host_that_a_route_does_not_list_is_a_runtime_name(hosts: tuple[str, ...], expected: str) -> None:
    assert routed_host(hosts, "a.com") == expected


def test_routes_and_listeners_for_connections_take_no_requests() -> None:
    listeners = [*LISTENERS, Listener("db", (":82",), upstream="app", protocol=TCP)]
    routes = Router([to("relay", passthrough=True)], listeners, UPSTREAMS)

    assert name(ask(routes)) == "(forward)"
    assert ask(routes, listener="db") is NOT_FOUND


def test_header_condition_matches_any_repeated_value() -> None:
    routes = router(to("r", headers=(("x-env", "canary"), ("x-team", "b"))))

    assert name(ask(routes, x_env="canary", x_team="b")) == "r"
    assert name(ask(routes, x_env=["prod", "canary"], x_team="b")) == "r"
    assert name(ask(routes, x_env="Canary", x_team="b")) == "(forward)"
    assert name(ask(routes, x_env="canary")) == "(forward)"
    assert name(ask(routes)) == "(forward)"


def test_routes_apply_only_to_their_listeners() -> None:
    routes = router(to("r", listeners=("inner",)), to("s", listeners=("http", "inner"), path="/s"))

    assert name(ask(routes, listener="inner")) == "r"
    assert name(ask(routes)) == "(forward)"
    assert name(ask(routes, "/s")) == name(ask(routes, "/s", listener="inner")) == "s"
    assert ask(routes, listener="gone") is NOT_FOUND


def test_refusing_all_requests_affects_only_that_listener() -> None:
    routes = router(to("api", path="/api"))
    routes.refuse_all("http", Respond(503))

    assert ask(routes, "/api").route == Route("", respond=Respond(503))
    assert name(ask(routes, "/api", listener="inner")) == "api"


def test_match_kind_follows_the_route_action() -> None:
    gone = Route("gone", path="/gone", respond=Respond(410, body="gone\n"))
    split = Route("split", path="/split", split=(("api", 0.9), ("canary", 0.1)))
    routes = router(gone, split, to("api", path="/api"))

    assert ask(routes, "/gone") == Match(MatchKind.RESPOND, gone)
    assert ask(routes, "/split") == Match(MatchKind.FORWARD, split)
    assert ask(routes, "/api").upstream == "api"


# --- Precedence -------------------------------------------------------------------------------

# Each list runs from most to least specific; every route matches the test request.
RANKED = [
    [
        to("exact", hosts=("a.b.com",)),
        to("longer", hosts=("*.b.com",), path="/x"),
        to("shorter", hosts=("*.com",), path="=/x/1"),
        to("none", path="=/x/1", methods=("GET",)),
    ],
    [
        to("exact", path="=/x/1"),
        to("long", path="/x/1"),
        to("short", path="/x/", methods=("GET",)),
        to("priority-re", path="~x", priority=1),
        to("long-re", path=r"~^/x/\d$", methods=("GET",)),
        to("re", path="~1", methods=("GET",)),
        to("root", path="/", methods=("GET",)),
        to("none", methods=("GET",), headers=(("k", "v"),)),
    ],
    [
        to("three", methods=("GET",), headers=(("k", "v"), ("k2", "v2"))),
        to("two", headers=(("k", "v"), ("k2", "v2"))),
        to("one-a", methods=("GET",)),
        to("one-b", headers=(("k", "v"),)),
        to("z-none"),
    ],
]


@pytest.mark.parametrize("ranked", RANKED)
def test_most_specific_route_wins_regardless_of_order(ranked: list[Route]) -> None:
    for start in range(len(ranked)):
        for some in (ranked[start:], [*ranked[:start:-1], ranked[start]]):
            match = ask(router(*some), "/x/1", "a.b.com", k="v", k2="v2")
            assert name(match) == ranked[start].name


def test_explanation_lists_routes_in_order_of_precedence() -> None:
    ranked = [
        to("exact host", hosts=("a.b.com",), path="/x"),
        to("exact host and wildcard", hosts=("a.b.com", "*.a.b.com"), path="/"),
        to("exact host without a path", hosts=("longer.b.com",)),
        to("longer wildcard", hosts=("*.b.com", "*.a")),
        to("wildcard", hosts=("*.com",), path="=/x"),
        Route("long deny", path="~long", respond=Respond(403), refusal=DENIED),
        Route("deny", path="/y", respond=Respond(403), refusal=DENIED),
        to("exact path", path="=/long"),
        to("short exact path", path="=/"),
        to("long prefix", path="/longer/than/all"),
        to("prefix, which ignores its priority", path="/x", priority=1),
        to("expression with a priority", path="~x", priority=1),
        to("expression", path="~longer than the prefix"),
        to("shortest expression", path="~"),
        to("root", path="/"),
        to("any path", methods=("GET",)),
        to("all"),
    ]

    explained = router(*reversed(ranked)).explain("http", "", "/", "GET", lambda _: ())

    assert [each.route for each in explained] == [each.name for each in ranked]


def test_partially_matching_route_is_skipped() -> None:
    routes = router(
        to("host", hosts=("a.com",), path="/only"),
        to("wild", hosts=("*.com",), path="=/x", headers=(("k", "v"),)),
        to("prefix", path="/x/y", headers=(("k", "v"),)),
        to("shorter", path="/x"),
    )

    assert name(ask(routes, "/x", "a.com")) == "shorter"
    assert name(ask(routes, "/x/y/z", "a.com")) == "shorter"
    assert name(ask(routes, "/x/y/z", "a.com", k="v")) == "prefix"
    assert name(ask(routes, "/x", "a.com", k="v")) == "wild"


def test_host_keeps_all_of_its_routes() -> None:
    routes = router(
        to("a", hosts=("a.com",), path="/a", methods=("GET",)), to("b", hosts=("a.com",), path="/b")
    )

    assert [name(ask(routes, path, "a.com")) for path in ("/a", "/b")] == ["a", "b"]
    assert ask(routes, "/a", "a.com", "PUT").allow == ("GET",)


@pytest.mark.parametrize(
    ("pattern", "path"),
    [
        (None, "/a"),
        ("/", "/a"),
        ("/a", "/a/b"),
        ("~b$", "/a/b"),
        ("/a@b", "/a%40b"),
        ("~%40", "/a%40b"),
        ("/%5Bid%5D", "/[id]"),
    ],
)
def test_deny_comes_before_all_routes_and_matches_both_spellings(pattern: str | None, path: str) -> None:
    denied = [Route("deny", path=each, respond=Respond(403), refusal=DENIED) for each in (pattern, "/other")]
    routes = router(to("exact", path="=" + path), *denied)

    assert name(routes.find("http", "", path, "GET", lambda _: ())) == "deny"


def test_other_routes_match_only_their_own_spelling() -> None:
    assert name(ask(router(to("r", path="/%5Bid%5D")), "/[id]")) == "(forward)"


def test_route_for_head_wins_over_one_that_includes_it() -> None:
    for routes in permutations([to("a", methods=("GET", "HEAD")), to("b", methods=("HEAD",))]):
        assert [name(ask(router(*routes), method=each)) for each in ("GET", "HEAD")] == ["a", "b"]


def test_route_name_breaks_ties() -> None:
    for routes in permutations([to("a", methods=("GET", "POST")), to("b", methods=("GET", "PUT"))]):
        assert name(ask(router(*routes))) == "a"
        assert name(ask(router(*routes), method="PUT")) == "b"


# --- No matching route ------------------------------------------------------------------------


def test_unmatched_method_returns_the_allowed_methods() -> None:
    routes = router(
        to("read", path="/x", methods=("GET", "HEAD")),
        to("write", path="/x", methods=("PUT",)),
        to("other", path="/y", methods=("PATCH",)),
        to("secret", path="/x", methods=("PURGE",), headers=(("k", "v"),)),
        to("wild", hosts=("*.com",), path="/x", methods=("LOCK",)),
    )

    match = ask(routes, "/x/1", method="POST")

    assert match == Match(MatchKind.METHOD_NOT_ALLOWED, allow=("GET", "HEAD", "LOCK", "PUT"))
    assert ask(routes, "/x", method="POST", host="a.org").allow == ("GET", "HEAD", "PUT")
    assert "PURGE" in ask(routes, "/x", method="POST", k="v").allow
    assert name(ask(routes, "/z", method="POST")) == "(forward)"  # the listener's default
    assert name(ask(router(*routes_with_default()), "/x", method="POST")) == "all"


def routes_with_default() -> tuple[Route, ...]:
    return to("read", path="/x", methods=("GET",)), to("all")


@pytest.mark.parametrize(
    ("own", "upstreams", "routes", "expected"),
    [
        ("app", UPSTREAMS, (), "app"),
        ("app", UPSTREAMS, (to("r", path="/r"),), "app"),
        (None, ("app",), (), "app"),
        (None, ("app",), (to("r", path="/r"),), None),
        (None, ("app",), (to("r", path="/r", listeners=("inner",)),), None),
        (None, UPSTREAMS, (), None),
        (None, (), (), None),
    ],
)
def test_unmatched_request_uses_the_listener_default(
    own: str | None, upstreams: Sequence[str], routes: Sequence[Route], expected: str | None
) -> None:
    made = Router(routes, [Listener("http", (":80",), upstream=own)], upstreams)

    match = ask(made)

    assert match.upstream == expected
    assert match.kind is (MatchKind.NOT_FOUND if expected is None else MatchKind.FORWARD)


def test_sole_upstream_is_implicit_only_without_routes() -> None:
    routes = Router((), [Listener("http", (":80",))], ["app"])

    assert routes.match_for_all_requests("http") == Match(MatchKind.FORWARD, upstream="app")
    assert routes.match_for_all_requests("gone") is NOT_FOUND
    assert implicit_upstream([to("r")], ["app"]) is None


def test_single_returns_the_default_when_there_are_no_routes() -> None:
    none, inner = router(), router(to("r", listeners=("inner",)))

    assert none.match_for_all_requests("http") == Match(MatchKind.FORWARD, upstream="app")
    assert none.match_for_all_requests("inner") is NOT_FOUND
    assert none.match_for_all_requests("gone") is NOT_FOUND
    assert inner.match_for_all_requests("http") == Match(MatchKind.FORWARD, upstream="app")
    single = inner.match_for_all_requests("inner")
    assert single is not None
    assert name(single) == "r"


def router_single(*routes: Route) -> Match | None:
    return router(*routes).match_for_all_requests("http")


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ((to("a"),), "a"),
        ((to("a", path="/"),), "a"),
        ((to("a"), to("b", path="/")), "b"),
        ((to("a"), to("b", methods=("GET",))), None),
        ((to("a"), to("b", path="=/b")), None),
        ((to("a"), to("b", path="/b")), None),
        ((to("a"), to("b", path="~b")), None),
        ((to("a"), to("b", hosts=("b.com",))), None),
        ((to("b", hosts=("*.com",)),), None),
        ((to("a", methods=("GET",)),), None),
        ((to("a", headers=(("k", "v"),)),), None),
        ((to("a", path="/a"),), None),
        ((to("a"), Route("deny", path="/b", respond=Respond(403), refusal=DENIED)), None),
    ],
)
def test_single_returns_a_route_only_if_it_matches_everything(
    routes: tuple[Route, ...], expected: str | None
) -> None:
    single = router_single(*routes)

    assert (None if single is None else name(single)) == expected


# --- Comparison with a reference implementation -----------------------------------------------

HOSTS = st.sampled_from(["a.com", "b.a.com", "*.a.com", "*.com", "c.org"])
PATHS = st.sampled_from([None, "/", "/x", "/x/y", "=/x", "=/x/y", "~x", "~^/x/y$", "~."])
METHODS = st.sampled_from(["GET", "PUT", "POST"])
FIELDS = st.sampled_from([("k", "v"), ("k", "w"), ("l", "v")])
ROUTES = st.lists(
    st.builds(
        to,
        st.just(""),
        listeners=st.sampled_from([(), (), ("http",), ("inner",)]),
        hosts=st.lists(HOSTS, max_size=2, unique=True).map(tuple),
        path=PATHS,
        methods=st.lists(METHODS, max_size=2, unique=True).map(tuple),
        headers=st.lists(FIELDS, max_size=2, unique=True).map(tuple),
    ),
    max_size=7,
).map(
    lambda some: [
        to(
            f"r{number}",
            listeners=one.listeners,
            hosts=one.hosts,
            path=one.path,
            methods=one.methods,
            headers=one.headers,
        )
        for number, one in enumerate(some)
    ]
)


def host_rank(route: Route, host: str) -> tuple[int, int]:
    """Return how specific the best host of a route is for this request."""
    ranks = [(2, 0) for pattern in route.hosts if pattern == host]
    ranks += [
        (1, len(pattern))
        for pattern in route.hosts
        if pattern[0] == "*" and host.endswith(pattern[1:]) and len(host) >= len(pattern)
    ]
    return max(ranks, default=(0, 0))


def path_rank(route: Route) -> tuple[int, int]:
    if route.path is None:
        return 0, 0
    # "/" is a prefix of every path, so it must not outrank regular expressions.
    if route.path == "/":
        return 0, 1
    return {"=": 3, "/": 2, "~": 1}[route.path[0]], len(route.path)


@settings(max_examples=300)
@given(
    routes=ROUTES,
    host=st.sampled_from(["a.com", "b.a.com", "d.b.a.com", "c.org", ""]),
    path=st.sampled_from(["/", "/x", "/x/y", "/x/y/z", "/q"]),
    method=METHODS,
    fields=st.dictionaries(st.sampled_from("kl"), st.sampled_from("vw").map(lambda v: [v])),
)
def test_router_agrees_with_the_reference_implementation(
    routes: list[Route], host: str, path: str, method: str, fields: dict[str, list[str]]
) -> None:
    made = router(*routes)

    def headers(of: str) -> Sequence[str]:
        return fields.get(of, ())

    reasons = {reason.route: reason for reason in made.explain("http", host, path, method, headers)}
    fitting = [route for route in routes if reasons[route.name].matches]
    match = PathReadings(made, "http", host, method, headers).route(path)

    assert len(reasons) == len(routes)
    if fitting:
        best = min(
            fitting,
            key=lambda route: (
                tuple(-n for n in (*host_rank(route, host), *path_rank(route))),
                -(bool(route.listeners) + bool(route.methods) + len(route.headers)),
                route.name,
            ),
        )
        assert name(match) == best.name
    elif any("the route requires method" in reason.reason for reason in reasons.values()):
        fields_fit = [
            route
            for route in routes
            if "the route requires method" in reasons[route.name].reason
            and all(value in headers(of) for of, value in route.headers)
        ]
        allow = sorted({one for route in fields_fit for one in route.methods})
        assert list(match.allow) == allow
        assert (match.kind is MatchKind.METHOD_NOT_ALLOWED) is bool(allow)
    else:
        assert match == Match(MatchKind.FORWARD, upstream="app")
    single = made.match_for_all_requests("http")
    assert single is None or name(single) == name(match)


# --- Explaining -------------------------------------------------------------------------------


def test_explaining_names_the_first_condition_that_fails() -> None:
    routes = router(
        to("api", hosts=("a.com",), path="/v1", methods=("GET",), headers=(("k", "v"),)),
        to("inner", listeners=("inner",)),
        to("rest"),
    )

    def why(**request: str) -> list[str]:
        asked = {"host": "a.com", "path": "/v1/x", "method": "GET", **request}
        found = routes.explain(
            "http", asked["host"], asked["path"], asked["method"], lambda _: request.get("k", "")
        )
        return [f"{reason.route}{'+' if reason.matches else '-'} {reason.reason}" for reason in found]

    assert why(k="v") == [
        "api+ host a.com, path /v1, method GET, header k: v",
        "inner- the route requires listener inner, not http",
        "rest+ the route matches all requests",
    ]
    assert why(host="b.com")[0] == "api- the route requires host a.com, not b.com"
    assert why(path="/v2")[0] == "api- the route requires path /v1, not /v2"
    assert why(method="PUT")[0] == "api- the route requires method GET, not PUT"
    assert why()[0] == "api- the route requires header k to be v, not none"
    assert why(k="w")[0] == "api- the route requires header k to be v, not w"


# --- Splits -----------------------------------------------------------------------------------


def split(*shares: tuple[str, float]) -> Route:
    return Route("s", split=shares)


CLIENTS = [b"10.%d.%d.%d" % (n % 7, n >> 8, n & 255) for n in range(40_000)]


@pytest.mark.parametrize("keys", [CLIENTS, [b"%d" % n for n in range(40_000)]])
def test_split_follows_its_weights(keys: list[bytes]) -> None:
    route = split(("api", 0.9), ("canary", 0.09), ("static", 0.01))

    got = Counter(pick_split_upstream(route, key) for key in keys)

    for upstream, share in route.split:
        assert got[upstream] / len(keys) == pytest.approx(share, abs=0.006)


def test_growing_split_keeps_its_existing_clients() -> None:
    few = split(("canary", 0.01), ("api", 0.99))
    more = split(("canary", 0.1), ("api", 0.9))
    for key in CLIENTS[:5000]:
        if pick_split_upstream(few, key) == "canary":
            assert pick_split_upstream(more, key) == "canary"


def test_rounding_in_split_weights_leaves_no_client_unassigned() -> None:
    thirds = split(("a", 1 / 3), ("b", 1 / 3), ("c", 0.333))

    assert {pick_split_upstream(thirds, key) for key in CLIENTS} == {"a", "b", "c"}
    assert pick_split_upstream(split(("a", 1.0), ("b", 0.0)), b"any") == "a"
    assert pick_split_upstream(split(("a", 0.0), ("b", 0.0)), b"any") == "b"


def test_split_assignment_is_stable_across_versions() -> None:
    halves = split(("a", 0.5), ("b", 0.5))

    assert (
        "".join(pick_split_upstream(halves, b"%d" % n) for n in range(32))
        == "abbababaababaabbbabaabbaaaabbbaa"
    )


def test_client_changes_sides_at_the_same_share_in_every_version() -> None:
    shares = [step / 2**32 for step in (1057568689, 1057568690)]

    assert [pick_split_upstream(split(("a", each), ("b", 1 - each)), b"5") for each in shares] == ["b", "a"]


# --- Conflicting routes -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("one", "other", "clash"),
    [
        ({}, {}, True),
        ({"path": "/v1"}, {"path": "/v1/"}, True),
        ({"path": "/v1"}, {"path": "=/v1"}, False),
        ({"path": "/%7ea"}, {"path": "/~a"}, True),
        ({"path": "~a"}, {"path": "~b"}, False),
        ({"hosts": ("a.com", "b.com")}, {"hosts": ("b.com", "a.com")}, True),
        ({"hosts": ("a.com",)}, {"hosts": ("a.com", "b.com")}, False),
        ({"methods": ("GET", "PUT")}, {"methods": ("PUT", "GET")}, True),
        ({"methods": ("GET",)}, {}, False),
        ({"headers": (("k", "v"),)}, {"headers": (("k", "v"),)}, True),
        ({"headers": (("k", "v"),)}, {"headers": (("k", "w"),)}, False),
        ({"listeners": ("http",)}, {"listeners": ("inner",)}, False),
        ({"listeners": ("http",)}, {}, True),
        ({"listeners": ("http", "inner")}, {"listeners": ("inner",)}, True),
        ({}, {"path": "/"}, False),
    ],
)
def test_conflicting_routes_are_detected(
    one: dict[str, object], other: dict[str, object], clash: bool
) -> None:
    found = find_route_conflicts([to("a", **one), to("between", path="/between"), to("b", **other)])

    assert found == ([("a", "b")] if clash else [])


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/admin%2Fx", None),
        ("/%2Fadmin", None),
        ("/admin%2F", None),
        ("/admin/a%2Fb", "admin"),
        ("/files/a%2Fb", "files"),
        ("/a%2Fadmin", "rest"),
        ("/files%2F", None),
    ],
)
def test_encoded_slash_that_changes_the_route_is_rejected(path: str, expected: str | None) -> None:
    routes = router(to("admin", path="/admin"), to("files", path="/files/"), Route("rest", upstream="app"))
    if expected is None:
        with pytest.raises(ClientError, match="matches two routes"):
            ask(routes, path)
    else:
        found = ask(routes, path).route
        assert found is not None
        assert found.name == expected


@pytest.mark.parametrize("char", "!$&'()*+,:=@")
def test_encoded_punctuation_cannot_avoid_a_route(char: str) -> None:
    escape = f"%{ord(char):02X}"
    routes = router(
        to("guard", path=f"/a{char}b/"), to("literal", path=f"/x{escape}/"), Route("rest", upstream="app")
    )

    with pytest.raises(ClientError, match="percent-decoded"):
        ask(routes, f"/a{escape}b/page")
    assert name(ask(routes, f"/a{char}b/{escape}")) == "guard"
    assert name(ask(routes, f"/x{escape}/page")) == "literal"
    assert name(ask(routes, f"/other/{escape}")) == "rest"


def test_encoded_slash_within_one_route_is_allowed() -> None:
    """A route with several paths has one table entry per path."""
    routes = router(to("files", path="/files"), to("files", path="/files/old"), Route("rest", upstream="app"))

    assert name(ask(routes, "/files/old%2Fx")) == "files"  # Both interpretations match this route.


def test_encoded_slash_ambiguity_depends_on_the_method() -> None:
    routes = router(to("get", path="/v1", methods=("GET",)), Route("rest", upstream="app"))
    with pytest.raises(ClientError):
        ask(routes, "/v1%2Fx", method="GET")
    # Both interpretations match the other route.
    assert ask(routes, "/v1%2Fx", method="PUT").route is not None


def test_method_whose_case_changes_the_route_is_rejected() -> None:
    routes = router(to("guarded", path="/v1", methods=("POST",)), Route("rest", upstream="app"))
    with pytest.raises(ClientError, match="use POST"):
        ask(routes, "/v1/x", method="post")
    # Both spellings match the other route.
    assert name(ask(routes, "/v1/x", method="patch")) == "rest"


def test_explanation_hides_credentials() -> None:
    """Any user with read access may request an explanation."""
    proof = "of-the-cdn-0123456789"
    routes = router(to("a", headers=(("x-origin", proof),)))
    for shown, message in (([], "x-origin to be ***, not none"), ([proof], "x-origin: ***")):
        reasons = routes.explain(("http"), "a", "/", "GET", lambda _, shown=shown: shown)  # type: ignore[misc]
        assert reasons[0].reason.endswith(message)


@pytest.mark.parametrize(
    ("value", "name"), [(b"A.com:80", "a.com"), (b"[::1]:8080", "[::1]"), (b"[::1]", "[::1]"), (None, "")]
)
def test_host_matching_ignores_the_port(value: bytes | None, name: str) -> None:
    assert normalise_host(value) == name


@pytest.mark.parametrize(
    ("host", "expected"), [("a.example", True), ("b.example", False), ("a.example,b.example", False)]
)
def test_the_path_is_ignored_only_for_an_unambiguous_host_without_paths(host: str, expected: bool) -> None:
    routes = router(to("a", hosts=("a.example",)), to("b", hosts=("b.example",), path="/admin"))

    assert routes.ignores_path("http", host) is expected
