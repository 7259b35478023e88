"""Which routes' rules apply to the pages of a script, and which belong to an unrelated application."""

from dataclasses import replace

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from config.test_second_entrances import DENY, DISK, MOUNT, PHP, POOL, SHOP
from lb.http.access.directory_urls import front_controller_urls, page_mounts_by_script, reachable_mounts
from lb.http.access.file_places import FilePlace, served_url
from lb.http.access.script_pages import page_mounts
from lb.model import FastCgi, Files, Route

TOP = Route("top", files=Files("/www"), fastcgi=FastCgi())
SECOND = Route("second", path="/b/", files=Files("/www"), fastcgi=FastCgi("api.php"))


def scripts_of(route: Route, *others: Route) -> list[tuple[str, str]]:
    """Return the route and name of each script that `route`, in /www, finds in `others`, which are at `/`."""
    mounts = [(each, "", each.files.directory + "/") for each in others if each.files]
    return [(mount.name, name) for mount, _, _, name in front_controller_urls(route, ["/www/"], mounts)]


def test_a_fallback_has_a_url_under_each_php_route_that_holds_it() -> None:
    static = Route("static", files=Files("/www"))
    below = replace(TOP, name="below", files=Files("/www/a"))

    assert scripts_of(SECOND, static, TOP) == [("top", "index.php"), ("top", "api.php")]
    assert scripts_of(SECOND, below) == [("below", "index.php")]


def test_a_cgi_program_has_no_url_under_a_php_route() -> None:
    assert scripts_of(replace(SECOND, fastcgi=FastCgi("git")), TOP) == [("top", "index.php")]


def test_only_identical_mounts_are_merged() -> None:
    copies = [replace(TOP, name=f"site{number}") for number in range(3)]
    below = replace(TOP, name="below", files=Files("/www/a"))

    assert scripts_of(TOP, *copies, below) == [("top", "index.php"), ("below", "index.php")]


def test_the_prefix_of_the_serving_route_is_not_checked_again() -> None:
    scripts = [(TOP, "", "/www/", "index.php"), (SECOND, "/b", "/www/", "index.php")]

    assert page_mounts_by_script(scripts, "/b", ["/www/"]) == {"/www/index.php": [(TOP, "")]}


@pytest.mark.parametrize(
    ("path", "prefixes"),
    [
        (None, ["/public", ""]),
        ("/api/", ["/public", ""]),
        ("/public/", ["/public"]),
        ("=/public", ["/public"]),
    ],
)
def test_pages_of_a_fallback_in_a_subdirectory(path: str | None, prefixes: list[str]) -> None:
    route = replace(TOP, path=path, fastcgi=FastCgi("public/index.php"))

    assert [prefix for _, prefix in page_mounts(route, "", "public/index.php")] == prefixes


def test_only_a_route_with_its_own_directory_holds_a_file_by_a_shorter_url() -> None:
    own = Route("about", path="=/about", files=Files("/www"))
    inheriting = replace(own, inherits_destination=True)

    assert served_url(FilePlace(own, "/about.html", "about.html")) == "/about"
    assert served_url(FilePlace(inheriting, "/about.html", "about.html")) == ""


def test_a_rewrite_into_a_subdirectory_leaves_only_that_reachable(workdir: ConfigDir) -> None:
    workdir.write("", "www/public/a.txt")
    rewrite = r"plugins = { use = 'rewrite', match = '^/(.*)', to = '/public/\1' }"
    [route] = GuardedSite(workdir, f'{SHOP}files = "www"\n{rewrite}').config.routes
    top, below = ((route, "", f"{workdir.path}/{each}/") for each in ("www", "www/public"))

    assert reachable_mounts([top, below]) == [below]


def test_the_path_info_of_an_ordinary_script_is_no_page(workdir: ConfigDir) -> None:
    workdir.write("", "www/index.php")
    site = GuardedSite(workdir, POOL + SHOP + PHP + MOUNT + DENY, DISK)

    assert site.request("/wiki/tool.php/admin/users").refusal is None
    assert site.request("/wiki/index.php/admin/users").refusal is not None


def test_the_path_info_of_another_routes_fallback_is_a_page(workdir: ConfigDir) -> None:
    workdir.write("", "www/index.php")
    route = 'route.api = { path = "/api/", fallback = "/tool.php" }\ndeny = "/api/admin/"'
    site = GuardedSite(workdir, POOL + SHOP + PHP + route, DISK)

    assert site.request("/tool.php/api/admin/users").refusal is not None
    assert site.request("/tool.php/api/news").refusal is None


def test_a_fallback_in_a_subdirectory_has_only_the_rules_for_that_subdirectory(workdir: ConfigDir) -> None:
    workdir.write("", "www/index.php")
    mount = MOUNT.replace(" }", ', fallback = "/blog/index.php" }')
    site = GuardedSite(workdir, POOL + SHOP + PHP + mount + 'deny = ["/admin/", "/blog/drafts/"]', DISK)

    assert site.request("/wiki/admin/users").refusal is None
    assert site.request("/wiki/drafts/a").refusal is not None
    assert site.request("/wiki/blog/drafts/a").refusal is not None


def test_a_route_for_a_subdirectory_respects_the_rules_of_its_mount(workdir: ConfigDir) -> None:
    workdir.write("", "www/blog/index.php")
    route = 'route.blog = { path = "/blog/", fallback = "/blog/index.php" }\ndeny = ["/wiki/a/", "/news/"]'
    site = GuardedSite(workdir, POOL + SHOP + PHP + MOUNT.replace('"www"', '"www/blog"') + route, DISK)

    assert site.request("/blog/a/1").refusal is not None
    assert site.request("/blog/news/1").refusal is None


@pytest.mark.parametrize(("own_root", "places"), [("/www/", []), ("/www/public/", [(TOP, "/public")])])
def test_a_mount_at_the_same_prefix_adds_urls_only_with_another_directory(
    own_root: str, places: list[tuple[Route, str]]
) -> None:
    scripts = [(TOP, "", "/www/", "public/index.php")]

    assert page_mounts_by_script(scripts, "", [own_root]) == {"/www/public/index.php": places}
