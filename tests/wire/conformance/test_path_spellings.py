"""
Test every path check against other spellings of a protected path.

Some server reads each spelling as /admin/x. None may bypass a route, a plugin or an authorization
service, over HTTP/1.1 or HTTP/2.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import pytest
from aiohttp import web
from plugins.web_harness import serving

from harness.example_plugin import MAINTENANCE_PLUGIN
from harness.wire.proxy import Origin, Proxy, response, response_script
from http2.harness import connect
from lb.admin.explain.explain import DecodedSnapshot, ExplainRequest, explain_request
from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings
from lb.http.paths import normalise_aggressively, normalise_path
from lb.http.routes.routing import Router
from lb.model import Listener, PluginUse, Respond, Route, Upstream, WorkerConfig
from lb.plugin import Plugin, Reply, Request, reply
from lb.testing import Outcome, call_async, make

ROOT: Final = Path(__file__).parents[3]
LISTENER: Final = Listener("web", ("127.0.0.1:0",), upstream="app")
ADMIN: Final = Route("admin", path="/admin", respond=Respond(403, body="nobody's"))
# Paths that legitimate applications use. Each is forwarded unchanged.
HONEST: Final = (
    "/files/a%2Fb", "/projects/group%2Fname/x", "/@scope%2fname", "/list;sort=name;down/2",
    "/shop;jsessionid=1A2B", "/a%20b%25c", "/100%2525", "/C:%5Cnotes", "/v1.0/x", "/a./b", "/...",
    "/admin.css", "/administrators;x",
)  # fmt: skip
# Spellings that match the route for /admin, and spellings that are rejected as ambiguous.
MATCHING: Final = (
    "/%61dmin/x", "//admin//x", "/./admin/./x", "/a/../admin/x", "/a/%2e%2E/admin/x", "/admin;v=1/x",
    "/;v=1/admin/x", "/a;v=1/../admin/x",
)  # fmt: skip
AMBIGUOUS: Final = (
    "/admin%3Bv=1/x", "/a/..;/admin/x", "/admin%2Fx", "/%2fadmin/x", "/a%2F..%2Fadmin/x",
    "/admin%2Fa/../x", "/admin\\x", "/admin%5Cx", "/a\\..\\admin/x", "/%2561dmin/x", "/admin%252Fx",
    "/a/%252e%252e/admin/x", "/admin./x", "/admin%20/x", "/admin%0A/x", "/admin%C0%AFx",
)  # fmt: skip
SPELLINGS: Final = dict.fromkeys(MATCHING, "403") | dict.fromkeys(AMBIGUOUS, "400")
# A protected route also covers these, but plugins that match paths see the letter case as it was sent.
ROUTE_SPELLINGS: Final = SPELLINGS | {"/Admin/x": "403", "/ADMIN%2Fx": "403"}


def test_no_spelling_bypasses_a_route() -> None:
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=[ADMIN]) as proxy,
        connect(proxy) as client,
    ):
        ask = "GET {} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        for path, status in ROUTE_SPELLINGS.items():
            for target in (path, f"{path}?a=/b", f"http://a{path}"):
                assert proxy.talk(ask.format(target).encode())[9:12].decode() == status, target
            assert client.ask(path.encode()).status == int(status), path
        assert not origin.requests
        for path in HONEST:
            assert proxy.talk(ask.format(path).encode()).startswith(b"HTTP/1.1 200 "), path
            assert client.ask(path.encode()).status == 200, path
            lines = [each.partition(b"\r\n")[0].decode() for each in origin.requests[-2:]]
            assert lines == [f"GET {path} HTTP/1.1"] * 2


def test_backend_gets_the_normal_form_of_a_path_that_passes_through_a_route() -> None:
    with (
        Origin(response_script(response())) as origin,
        Proxy([origin], listener=LISTENER, routes=[ADMIN]) as proxy,
        connect(proxy) as client,
    ):
        for target, sent in {"/admin/../x?a=/../%41": "/x?a=/../%41", "//x/admin": "/x/admin"}.items():
            for prefix in ("", "http://a"):
                proxy.talk(f"GET {prefix}{target} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n".encode())
            assert client.ask(target.encode()).status == 200
            assert [each.split()[1].decode() for each in origin.requests[-3:]] == [sent] * 3
    plans = WorkerConfig("n", "v", listeners=(LISTENER,), routes=(ADMIN,), upstreams=(Upstream("app"),))
    request = ExplainRequest("GET", "http://a/admin/../x")
    assert "normalised to /x" in explain_request(request, DecodedSnapshot(plans, {}, {}, 1)).result["reason"]


def test_explain_reports_the_documented_status() -> None:
    plans = WorkerConfig("n", "v", listeners=(LISTENER,), routes=(ADMIN,), upstreams=(Upstream("app"),))
    for path, status in ROUTE_SPELLINGS.items():
        explanation = explain_request(
            ExplainRequest("GET", f"http://a{path}"), DecodedSnapshot(plans, {}, {}, 1)
        ).result
        assert explanation["status"] == int(status), path
    explanation = explain_request(
        ExplainRequest("GET", "http://a/x;y"), DecodedSnapshot(plans, {}, {}, 1)
    ).result
    assert explanation["action"] == "forward"
    explanation = explain_request(
        ExplainRequest("GET", "http://a/Admin"), DecodedSnapshot(plans, {}, {}, 1)
    ).result
    assert "protection ignores letter case" in explanation["reason"]
    (route,) = explanation["routes"]
    assert route["matches"]
    assert "protection ignores letter case" in route["reason"]
    explanation = explain_request(
        ExplainRequest("GET", "http://a/admin./x"), DecodedSnapshot(plans, {}, {}, 1)
    ).result
    assert "a dot or space at the end of a segment" in explanation["reason"]


class Guard(Plugin[None]):
    """A typical user-written access check."""

    name = "guard"

    def on_request(self, req: Request) -> Reply | None:
        """Deny a path prefix."""
        return reply(403) if req.path.startswith("/admin/") else None


async def run_forward_auth(allowed: Callable[[str], bool], path: str) -> Outcome:
    """Send a request through forward_auth, with a service that decides by the path."""

    async def authorize(request: web.Request) -> web.StreamResponse:
        return web.Response(status=200 if allowed(request.headers["X-Forwarded-Uri"]) else 403)

    async with serving(authorize) as url:
        asks = make(plugin("forward_auth"), {"url": url})
        try:
            return await call_async(asks, f"GET {path}")
        finally:
            asks.stop()


def plugin(name: str) -> Path:
    return ROOT / "plugins" / f"{name}.py"


def with_plugin(what: Any, **config: Any) -> Callable[[str], Awaitable[Outcome]]:
    return lambda path: call_async(what, f"GET {path}", config=config)


GUARDS: Final[dict[str, Callable[[str], Awaitable[Outcome]]]] = {
    "a plugin": with_plugin(Guard),
    "forward_auth, who forbids": lambda path: run_forward_auth(
        lambda uri: not uri.startswith("/admin/"), path
    ),
    "forward_auth allowlist": lambda path: run_forward_auth(lambda uri: uri.startswith("/a/"), path),
    "redirect": with_plugin(plugin("redirect"), match="^/admin/", to="/login"),
    "maintenance": with_plugin(MAINTENANCE_PLUGIN, exempt_paths=["/a"]),
}


@pytest.mark.parametrize("guard", GUARDS)
@pytest.mark.parametrize("path", SPELLINGS)
async def test_no_spelling_bypasses_a_plugin(path: str, guard: str) -> None:
    """On a listener without routes, plugins are the only path checks."""
    try:
        outcome = await GUARDS[guard](path)
    except ClientError:
        return  # Rejected with 400 before any plugin runs.
    assert outcome.reply is not None


@pytest.mark.parametrize("path", ["/;a%2Fb/admin/x", "/admin/x%3F.css", "/admin/x%23.css", "/\\a/admin/x"])
async def test_authorization_service_is_asked_about_every_reading(path: str) -> None:
    assert (await run_forward_auth(lambda uri: uri != "/admin/x", path)).reply is not None


@pytest.mark.parametrize("target", ["/img../admin", "/img%2e%2E/admin"])
async def test_a_rewrite_cannot_create_a_parent_segment(target: str) -> None:
    outcome = await with_plugin(plugin("rewrite"), match="^/img(.*)", to=r"/public/\1")(target)

    assert outcome.reply is not None
    assert outcome.reply.status == 400


@pytest.mark.parametrize("path", SPELLINGS)
async def test_no_spelling_bypasses_a_rewrite(path: str) -> None:
    rewrite = with_plugin(plugin("rewrite"), match="^/admin/.*", to="/nobody")
    try:
        outcome = await rewrite(path)
    except ClientError:
        return
    assert outcome.sent is not None
    assert outcome.sent.target == "/nobody"


def to(name: str, path: str, *plugins: str) -> Route:
    uses = tuple(PluginUse(each, f"route.{name}", "closed", "{}") for each in plugins)
    return Route(name, path=path, upstream="app", plugins=uses)


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/shop;jsessionid=1", "shop"),  # Like nginx's `location /shop`.
        ("/shop;jsessionid=1/cart;x", "shop"),
        # Read as a name, `public;x` matches a route that needs a login.
        ("/public;x/account", None),
        ("/a;b", "odd"),  # The route contains the semicolon.
        ("/a;c", "rest"),
        ("/x%2Fy/z", "encoded"),
        ("/x/y", "rest"),
    ],
)
def test_routing_of_paths_with_parameters(path: str, name: str | None) -> None:
    routes = [
        to("shop", "/shop", "jwt", "limit"), to("public", "/public"), to("odd", "/a;b"),
        to("encoded", "/x%2Fy"), to("rest", "/", "jwt"),
    ]  # fmt: skip
    router = Router(routes, [LISTENER], ["app"])

    def found() -> str:
        match = PathReadings(router, "web", "a", "GET", lambda _: ()).route(normalise_path(path))
        assert match.route is not None
        return match.route.name

    if name is None:
        with pytest.raises(ClientError):
            found()
    else:
        assert found() == name


@pytest.mark.parametrize(
    ("path", "plain"),
    [
        ("/", "/"),
        ("/a/", "/a/"),
        ("/a;x", "/a"),
        ("/a/;x", "/a/"),
        ("/;x", "/"),
        ("/a%2Fb%5Cc\\d", "/a/b/c/d"),
        ("/%25252561", "/a"),
        ("/%25", "/%25"),
        ("/%3F%23%2525", "/%3F%23%25"),
        ("/a/%252E/b", "/a/b"),
        ("/a.%20./b%20c%20", "/a/b%20c"),
    ],
)
def test_most_decoded_form_of_a_path(path: str, plain: str) -> None:
    assert normalise_aggressively(normalise_path(path)) == plain
