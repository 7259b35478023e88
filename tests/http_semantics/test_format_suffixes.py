"""An access rule for a page also covers that page with a format suffix."""

from dataclasses import replace

import pytest

from http_semantics.test_loose_paths import STAFF, selected
from http_semantics.test_path_readings import OPEN, deny, route, router_for
from lb.http.access.ambiguity import PathReadings
from lb.http.routes.maintenance import SitesInMaintenance
from lb.model import FastCgi, Files, Respond, Route


@pytest.mark.parametrize("pattern", ["/orders", "=/orders", "/orders/", "~^/orders$"])
@pytest.mark.parametrize(
    ("method", "path", "is_covered"),
    [
        *(("GET", f"/orders.{each}", True) for each in ("json", "XML", "csv/", "html", "json;v=1", "%6Ason")),
        *(("GET", f"/orders.{each}", False) for each in ("js", "css", "php", "jones", "1a2b.json", "json/x")),
        ("HEAD", "/Orders.json", True),
        ("POST", "/orders.css", True),
        ("DELETE", "/orders.x", True),
        ("POST", "/orders2.json", False),
    ],
)
def test_a_rule_covers_data_formats_and_all_writes(
    pattern: str, method: str, path: str, is_covered: bool
) -> None:
    refusal = Route("refusal", path=pattern, respond=Respond(403))
    for rule in (deny(pattern), route("login", pattern, login=True), refusal):
        assert selected(router_for(OPEN, rule), path, method=method) == (rule.name if is_covered else "open")


@pytest.mark.parametrize(
    "routes",
    [
        (OPEN, Route("gone", path="/news", respond=Respond(410))),
        (OPEN, replace(route("other", "/news", login=True), upstream="another")),
        (replace(OPEN, fastcgi=FastCgi()), deny("/news")),
        (replace(OPEN, upstream=None, files=Files("/srv")), deny("/news")),
        (route("open", "=/news.xml"), route("login", "/news", login=True)),
        (route("open", "~[.]xml$"), STAFF),
    ],
)
def test_other_pages_stay_public(routes: tuple[Route, ...]) -> None:
    assert selected(router_for(*routes), "/news.xml") == "open"


def test_maintenance_mode_is_no_rule_for_one_page() -> None:
    public = replace(OPEN, site="s", skips_maintenance=True)
    router = router_for(public, replace(route("closed", "/news"), site="s"))
    router.maintenance = SitesInMaintenance([("s", ())])

    assert selected(router, "/news.xml") == "open"


def test_a_static_file_is_served_although_the_backend_is_not_asked() -> None:
    router = router_for(replace(OPEN, files=Files("/srv")), deny("/config"))
    read, write = (PathReadings(router, "web", "", each, lambda _: []) for each in ("GET", "POST"))

    match = read.route("/config.json")
    assert (match.route.name, match.upstream) == ("open", None)
    assert write.route("/config.json").is_denied
