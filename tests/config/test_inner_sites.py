"""A public site withholds what another site protects in one of its subdirectories."""

import pytest

from config.guarded_site import HOST, GuardedSite
from config.harness import ConfigDir
from config.test_incomplete_protection import (
    ALL_BUT_OFFICE,
    APP,
    BLOCKLIST,
    LISTENER,
    LOGIN,
    OFFICE,
    PHP,
    site,
)
from config.test_parse import write_plugin
from harness.worker_config import build_worker_config
from lb.http.access.file_guards import FileGuardFactory, RoutingInputs

OUTER = 'files = "www"'
TEAM = 'files = "www/team"'
ALLOW_FILE = 'plugins = { use = "ip_filter", allow_file = "office.txt" }'
FILE = "/team/next/a.pdf"
OWN_PLUGIN = 'plugins = "greeter"'


def route(path: str, *keys: str) -> str:
    return f"route.a = {{ path = '{path}', {', '.join(keys)} }}"


def is_withheld(workdir: ConfigDir, config: str, url: str = FILE) -> bool:
    workdir.write("", "www/team/next/a.pdf")
    workdir.write("192.0.2.7\n", "office.txt")
    (workdir.path / "link").symlink_to("www")
    names = ("index.php", "team/index.php", "team/tool.php", "team/next/index.html")
    disk = {each: each for each in names} | {"team": "team/", "team/": "team/"}
    disk |= {"short/a.pdf": "team/next/a.pdf", "short/tool.php": "team/tool.php"}
    return GuardedSite(workdir, LISTENER + config, disk).request(url).refusal is not None


@pytest.mark.parametrize(
    "inner",
    [
        [TEAM, LOGIN],
        [TEAM, OFFICE],
        [TEAM, ALL_BUT_OFFICE],
        [TEAM, ALLOW_FILE],
        ['files = "link/team/next/"', LOGIN],
        *([TEAM, f"deny = '{each}'"] for each in ("/next/", "=/next/a.pdf", "~[.]pdf$")),
        *([TEAM, route(each, LOGIN)] for each in ("/next/", "/NEXT/", "~^/(old|next)/", "~[.]pdf$")),
        [TEAM, route("/next/", "respond.status = 403")],
        [TEAM, route("/next/", APP, LOGIN)],
        [TEAM, LOGIN, route("/next/", APP, 'skip = "jwt"')],
        [TEAM, LOGIN, route("/next/", 'files = "assets"', 'skip = "jwt"')],
        [TEAM, LOGIN, route("/next/", 'files = "www/team/next"')],
        [TEAM, 'plugins = { use = "rewrite", add_prefix = "/next" }', 'deny = "/a.pdf"'],
        [APP, route("/x/", TEAM, LOGIN)],
        [APP, route("/x/", TEAM, LOGIN, 'header.x-team = "a"')],
        [APP, route("/x/", TEAM), 'deny = "/x/next/"'],
    ],
)
def test_what_an_inner_site_refuses_is_withheld(workdir: ConfigDir, inner: list[str]) -> None:
    assert is_withheld(workdir, site("shop", OUTER) + site("team", *inner))


@pytest.mark.parametrize(
    "inner",
    [
        [OUTER, LOGIN],
        ['files = "link"', LOGIN],
        ['files = "www/te"', LOGIN],
        [TEAM, BLOCKLIST],
        [TEAM, 'deny = "/other/"'],
        [TEAM, LOGIN, route("/next/", 'skip = "jwt"')],
        [TEAM, route("/next/", "respond.status = 410")],
        [TEAM, route("/next/", 'header.referer = "*.example*"', "respond.status = 403")],
        [TEAM, route("/next/", 'method = "POST"', LOGIN)],
        [APP, LOGIN, route("/media/", TEAM)],
        [APP, route("=/robots.txt", TEAM, LOGIN)],
    ],
)
def test_other_rules_of_an_inner_site_close_nothing(workdir: ConfigDir, inner: list[str]) -> None:
    assert not is_withheld(workdir, site("shop", OUTER) + site("team", *inner))


@pytest.mark.parametrize(
    ("outer", "url", "expected"),
    [
        ([OUTER], "/a.pdf", False),
        ([OUTER], "/team/next/", True),
        ([OUTER], "/short/a.pdf", True),
        ([OUTER, BLOCKLIST], FILE, True),
        (['files = "link"'], FILE, True),
        ([OUTER, OFFICE], FILE, False),
        ([OUTER, OFFICE, route("/team/", 'skip = "ip_filter"')], FILE, True),
        ([OUTER, route("/team/", TEAM)], FILE, False),
        ([OUTER, 'exposes = "/team/next/"'], FILE, False),
        ([OUTER, 'exposes = "/team/other/"'], FILE, True),
        ([APP, route("/s/", OUTER)], f"/s{FILE}", True),
        ([OUTER, 'plugins = { use = "rewrite", add_prefix = "/team" }'], "/next/a.pdf", False),
        ([OUTER, PHP], "/page", False),
        *(([OUTER, PHP], each, True) for each in ("/team/", "/team/tool.php/a", "/short/tool.php")),
    ],
)
def test_only_a_public_route_around_it_is_bound(
    workdir: ConfigDir, outer: list[str], url: str, expected: bool
) -> None:
    assert is_withheld(workdir, site("shop", *outer) + site("team", TEAM, LOGIN), url) is expected


@pytest.mark.parametrize(
    ("inner", "expected"),
    [
        (["deny = '~[.]php$'"], False),
        (["deny = '~[.]php$'", PHP], True),
        (["deny = '~[.]php$'", LOGIN], True),
        (['deny = "/tool.php"'], True),
    ],
)
def test_a_site_without_php_closes_no_script_by_its_extension(
    workdir: ConfigDir, inner: list[str], expected: bool
) -> None:
    config = site("shop", OUTER, PHP, 'exposes = "=/team/index.php"') + site("team", TEAM, *inner)

    assert is_withheld(workdir, config, "/team/tool.php") is expected


@pytest.mark.parametrize(("inner", "expected"), [(ALLOW_FILE, False), (LOGIN, True)])
def test_an_allow_file_excuses_a_route_only_from_the_same_list(
    workdir: ConfigDir, inner: str, expected: bool
) -> None:
    assert is_withheld(workdir, site("shop", OUTER, ALLOW_FILE) + site("team", TEAM, inner)) is expected


@pytest.mark.parametrize(
    ("outer", "inner", "expected"),
    [(OWN_PLUGIN, LOGIN, True), ("", OWN_PLUGIN, True), (OWN_PLUGIN, OWN_PLUGIN, False)],
)
def test_an_unknown_plugin_may_protect_a_site_but_excuses_none(
    workdir: ConfigDir, outer: str, inner: str, expected: bool
) -> None:
    write_plugin(workdir, "")
    config = '[plugins]\ndirs = "plugins"\n' + site("shop", OUTER, outer) + site("team", TEAM, inner)

    assert is_withheld(workdir, config) is expected


def test_an_allow_file_of_the_listener_closes_no_site(workdir: ConfigDir) -> None:
    assert not is_withheld(
        workdir, f"{ALLOW_FILE}\n" + site("shop", OUTER) + site("team", TEAM, 'deny = "/a"')
    )


@pytest.mark.parametrize("host", ["team.test", "*.team.test"])
def test_flat_routes_for_different_hosts_count_as_sites(workdir: ConfigDir, host: str) -> None:
    routes = f'a = {{ host = "{HOST}", {OUTER} }}\nb = {{ host = "{host}", {TEAM}, {LOGIN} }}'

    assert is_withheld(workdir, f"[route]\n{routes}")


def test_the_login_of_another_listener_protects_its_site(workdir: ConfigDir) -> None:
    text = f'{LISTENER}[listener.staff]\naddress = ":8081"\n{LOGIN}\n'
    text += site("shop", OUTER, 'listener = "web"') + site("team", TEAM, 'listener = "staff"')
    config = build_worker_config(workdir.load(text).config, "a", "lb")
    outer = next(each for each in config.routes if each.name == "shop")
    checker = FileGuardFactory(config.routes, config, config.listeners).for_route("web", outer)

    refusal = checker.check_file(RoutingInputs(HOST, FILE, "GET", lambda _: []), FILE[1:], FILE[1:], "")

    assert refusal.problem() == f"{FILE} is protected by site.team as /next/a.pdf"
    assert not checker.is_only_route(HOST)
