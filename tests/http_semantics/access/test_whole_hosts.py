"""One routing result may stand for all paths of a host only if routing each path gives that result."""

from itertools import combinations, product

from lb.http.access.ambiguity import route_request
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import Listener, Respond, Route

HOSTS = [("a.example",), ("*.example",), ()]
ROUTES = [
    *[Route(f"open {hosts}", hosts=hosts, upstream="app") for hosts in HOSTS],
    *[Route(f"post {hosts}", hosts=hosts, methods=("POST",), respond=Respond(403)) for hosts in HOSTS],
    *[
        Route(f"{path} {hosts}", hosts=hosts, path=path, respond=Respond(403))
        for hosts, path in product(HOSTS, ["/admin", "=/", r"~\.php$"])
    ],
]
PATHS = ["/", "/x", "/admin", "/Admin/", "/admin.", "/a.php/b", "/index.php/admin"]


def test_all_paths_have_one_match_if_the_router_ignores_the_path() -> None:
    checked = 0
    for routes in combinations(ROUTES, 2):
        router = Router(routes, [Listener("web", (), upstream="app")], ["app"])
        for host, method in product(["a.example", "b.example.", "b", "b,a.example"], ["GET", "post"]):
            if router.ignores_path("web", host):
                values = HeaderCookieQueryLookup(b"", b"/")
                matches = [route_request(router, "web", host, path, method, values) for path in PATHS]
                assert all(each is matches[0] for each in matches), (routes, host)
                checked += matches[0].route is not None
    assert checked > 20
