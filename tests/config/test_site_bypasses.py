"""Other spellings, routes and listeners through which a request could avoid the rules of a site."""

import re
from pathlib import Path

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from harness.worker_config import build_worker_config
from lb import model
from lb.config.load import ConfigErrors, load
from lb.config.source.rollout import StoredRollout
from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings, route_request
from lb.http.paths import normalise_path
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.proxy.serving.prepared_config import PreparedConfig
from lb.registry.splits import Split
from lb.registry.values import Actor, ChangeStamp

OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
SHOP = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:8000"\n'


def worker_config(workdir: ConfigDir, text: str) -> model.WorkerConfig:
    return build_worker_config(workdir.load(text).config, "a", "lb")


def router_of(workdir: ConfigDir, text: str) -> Router:
    config = worker_config(workdir, text)
    return Router(config.routes, config.listeners, ())


def outcome(router: Router, host: str, path: str = "/", listener: str = "http") -> str | int | None:
    """Return the status of a refusal, or else the upstream."""
    values = HeaderCookieQueryLookup(b"\r\n", path.encode())
    try:
        match = route_request(router, listener, host, normalise_path(path.partition("?")[0]), "GET", values)
    except ClientError as error:
        return error.status
    return match.route.respond.status if match.route and match.route.respond else match.upstream


def test_an_unusual_host_cannot_reach_a_protected_application(workdir: ConfigDir) -> None:
    text = f"""
        upstream.app = {{}}
        route.flat = {{ host = "flat.test", upstream = "app", plugins = {OFFICE} }}
        route.open = {{ host = "open.test", upstream = "app" }}
        [site]
        closed = {{ host = ["a.test", "*.b.test", "[::1]"], tls = false, upstream = "app" }}
        users = {{ host = "*.users.test", tls = false, upstream = "app" }}
        rest = {{ host = "*", tls = false, upstream = "app" }}
    """
    router = router_of(workdir, text)
    ambiguous = [
        *("a.test,x", "x,a.test", "x,a.test,y", "a.test,x.users.test", "a.test;x", "x," * 500 + "a.test"),
        *("a%2etest", "%41.test", "a.test%3a80", "a.test..", ".a.test", ".b.test", "x" * 300 + ".b.test"),
        *("[0::1]", "flat.test,x"),
    ]
    harmless = ["a.test.", "[::1]", "[0::2]", "10.0.0.1,10.0.0.2", "tmp%2fapp.sock", "open.test,x", ""]

    assert [host for host in ambiguous if outcome(router, host) != 400] == []
    assert [host for host in harmless if outcome(router, host) != "app"] == []


def test_an_unusual_host_cannot_be_combined_with_an_ambiguous_parameter(workdir: ConfigDir) -> None:
    text = f"""
        upstream.app = {{}}
        route.admin = {{ host = "a.test", query.do = "delete", upstream = "app", plugins = {OFFICE} }}
        route.rest = {{ upstream = "app" }}
        listener.http.address = ":80"
    """
    router = router_of(workdir, text)

    assert outcome(router, "a.test", "/?do=view") == "app"
    assert outcome(router, "b.test", "/?DO=delete") == "app"
    for query in ("do=delete", "DO=delete", "do[]=delete", "do=view&DO=delete"):
        assert outcome(router, "a.test,x", f"/?{query}") == 400, query


@pytest.mark.parametrize(
    ("pattern", "path"),
    [
        ("/%40staff/", "/@staff/a"),
        ("/@staff/", "/%2540staff/a"),
        ("/%5Bid%5D/", "/[id]/a"),
        ("=/a%7Cb%7Cc", "/a|b%7cc"),
        ("~/café", "/caf%C3%A9"),
        ("~/a b", "/a%20b"),
        ("~%20", "/a%20b"),
    ],
)
def test_deny_covers_every_encoding_of_a_path(workdir: ConfigDir, pattern: str, path: str) -> None:
    router = router_of(workdir, f"{SHOP}deny = '{pattern}'\n")

    assert outcome(router, "shop.test", path) == 403
    assert outcome(router, "shop.test", "/other%40%C3%A9") == "shop"
    reading = PathReadings(router, "http", "shop.test", "GET", lambda _: []).disambiguate(
        normalise_path(path)
    )
    first = router.explain("http", "shop.test", reading, "GET", lambda _: [])[0]
    assert (first.route, first.matches) == ("shop._deny", True)


STRIP = 'plugins = { use = "rewrite", strip_prefix = "/v1" }'
REPEATED = f'route.v1 = {{ path = "/v1/", backends = "127.0.0.1:8000", {STRIP} }}\n'
ADMIN = f'route.admin = {{ path = "/admin/", plugins = {OFFICE} }}\n'


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        (REPEATED + ADMIN, True),
        (REPEATED + 'deny = "/admin/"', True),
        (REPEATED, False),
        (REPEATED + f"plugins = {OFFICE}", False),
        (REPEATED.replace("8000", "8001") + ADMIN, False),
        (REPEATED.replace("path", 'host_header = "wiki.test", path') + ADMIN, True),
        (f'route.v1 = {{ path = "/v1/", {STRIP} }}\n{ADMIN}', True),
    ],
)
def test_a_rule_covers_a_rewrite_to_repeated_backends(
    workdir: ConfigDir, text: str, is_refused: bool
) -> None:
    site = GuardedSite(workdir, SHOP + text)

    assert site.request("/v1/a").refusal is None
    assert (site.request("/v1/admin/a").refusal is not None) == is_refused


@pytest.mark.parametrize(
    "settings", [r"match = '(.*', to = '/\1'", r"match = '(.*)', to = '/\2'", "add_prefix = 1"]
)
def test_an_invalid_rewrite_of_a_protected_site_is_a_config_error(workdir: ConfigDir, settings: str) -> None:
    text = f'plugins = [{OFFICE}, {{ use = "rewrite", {settings} }}]\ndeny = "/admin/"\n'

    with pytest.raises(ConfigErrors):
        workdir.load(SHOP + text + 'route.a = { path = "=/a", skip = "ip_filter" }')


def prepare(
    config: model.WorkerConfig, previous: PreparedConfig | None, *gone: model.Listener
) -> PreparedConfig:
    tables = PreparedConfig(config, [*config.listeners, *gone])
    list(tables.build(previous))
    return tables


def test_clients_of_a_removed_listener_do_not_fall_through_to_its_default(workdir: ConfigDir) -> None:
    common = 'listener.new.address = ":81"\n'
    old = f"""
        listener.old = {{ address = ":80", upstream = "shop" }}
        route.a = {{ listener = "old", host = "b.test", path = "/a", upstream = "shop", plugins = {OFFICE} }}
    """
    before = worker_config(workdir, common + old + SHOP)
    [removed] = [each for each in before.listeners if each.name == "old"]
    tables = prepare(before, None)

    for _ in range(2):  # The connection may outlive several reloads.
        tables = prepare(worker_config(workdir, common + SHOP), tables, removed)
        assert outcome(tables.router, "shop.test", listener="old") == 421
        assert outcome(tables.router, "b.test", "/a/b", listener="old") == 421
        assert outcome(tables.router, "b.test", listener="old") == 421
        assert outcome(tables.router, "shop.test", listener="new") == "shop"
    assert outcome(prepare(before, tables).router, "shop.test", listener="old") == "shop"


def after_removal(workdir: ConfigDir, kept: str, lost: str) -> Router:
    """Return the router after the removal of the listener `old` with its route, whose keys are `lost`."""
    kept = f'listener.new.address = ":81"\nupstream.app = {{}}\n{kept}\n'
    old = f'listener.old.address = ":80"\nroute.a = {{ listener = "old", path = "/a/", {lost} }}'
    before = worker_config(workdir, kept + old)
    [removed] = [each for each in before.listeners if each.name == "old"]
    return prepare(worker_config(workdir, kept), prepare(before, None), removed).router


@pytest.mark.parametrize("condition", ["", 'path = "/",', 'path = "/internal/",'])
def test_clients_of_a_removed_listener_do_not_reach_the_target_of_a_lost_rewrite(
    workdir: ConfigDir, condition: str
) -> None:
    lost = f'upstream = "app", plugins = [{OFFICE}, {{ use = "rewrite", add_prefix = "/internal" }}]'
    router = after_removal(workdir, f'route.rest = {{ {condition} upstream = "app" }}', lost)

    assert outcome(router, "b.test", "/internal/a/b", listener="old") == 421
    assert outcome(router, "b.test", "/internal/a/b", listener="new") == "app"


def test_clients_of_a_removed_listener_do_not_reach_the_files_of_a_lost_route(workdir: ConfigDir) -> None:
    workdir.write("", "www/private/b")
    router = after_removal(workdir, 'route.rest.files = "www"', f'files = "www/private", plugins = {OFFICE}')

    assert outcome(router, "b.test", "/private/b", listener="old") == 421


def test_a_removed_listener_also_loses_a_route_that_was_for_all_listeners(workdir: ConfigDir) -> None:
    common = f"""
        listener.new.address = ":81"
        upstream.app = {{}}
        [route.a]
        upstream = "app"
        path = "/a/"
        plugins = {OFFICE}
    """
    before = worker_config(workdir, 'listener.old = { address = ":80", upstream = "app" }' + common)
    [removed] = [each for each in before.listeners if each.name == "old"]
    tables = prepare(worker_config(workdir, common + 'listener = "new"'), prepare(before, None), removed)

    assert outcome(tables.router, "b.test", "/a/b", listener="old") == 421


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (f'route.a = {{ upstream = "app", plugins = {OFFICE} }}', 'route.a.upstream = "app"'),
        (f"plugins.use = [{OFFICE}]", ""),
        ('route.a = { upstream = "app", listener = "new" }', 'route.a.upstream = "app"'),
        ('route.a = { upstream = "app", listener = "new" }', ""),
    ],
)
def test_a_removed_listener_gains_nothing_if_a_check_moves_to_the_remaining_one(
    workdir: ConfigDir, before: str, after: str
) -> None:
    common = 'listener.new.address = ":81"\nupstream.app = {}\n'
    public = (
        'route.b = { listener = "old", path = "/b/", upstream = "app" }\n' if "listener" in before else ""
    )
    first = worker_config(workdir, f'{common}listener.old.address = ":80"\n{public}{before}')
    second = worker_config(workdir, f"{common}listener.new.plugins = {OFFICE}\n{after}")
    [removed] = [each for each in first.listeners if each.name == "old"]
    router = prepare(second, prepare(first, None), removed).router

    assert outcome(router, "b.test", listener="old") == 421
    assert outcome(router, "b.test", listener="new") == "app"


def test_a_removed_listener_is_refused_even_if_its_lost_route_has_no_plugin(workdir: ConfigDir) -> None:
    router = after_removal(workdir, 'route.rest.upstream = "app"', 'upstream = "app"')

    assert outcome(router, "b.test", listener="old") == 421


def test_a_removed_listener_with_unchanged_routes_still_serves_its_clients(workdir: ConfigDir) -> None:
    kept = 'listener.new.address = ":81"\nupstream.app = {}\nroute.rest.upstream = "app"\n'
    before = worker_config(workdir, kept + 'listener.old.address = ":80"')
    [removed] = [each for each in before.listeners if each.name == "old"]
    router = prepare(worker_config(workdir, kept), prepare(before, None), removed).router

    assert outcome(router, "b.test", listener="old") == "app"


def test_a_removed_listener_does_not_take_the_only_upstream_from_the_others(workdir: ConfigDir) -> None:
    router = after_removal(workdir, "", f'upstream = "app", plugins = {OFFICE}')

    assert outcome(router, "b.test", "/a/b", listener="old") == 421
    assert outcome(router, "b.test", listener="new") == "app"


def test_a_stored_split_cannot_make_an_internal_route_forward(workdir: ConfigDir) -> None:
    workdir.write("", "downloads/a")
    text = f"""
        {SHOP}plugins = {OFFICE}
        x_accel_redirect = "shop.files"
        route.files = {{ path = "/files/", files = "downloads", internal = true }}
    """
    split = Split(shares=(("shop", 1.0),), changed=ChangeStamp(Actor(), 1, 0.0))

    config = build_worker_config(workdir.load(text).config, "a", "lb", splits={"shop.files": split})
    assert [each.split for each in config.routes if each.name == "shop.files"] == [()]


def test_networks_are_parsed_only_for_sites_that_get_requests() -> None:
    unused = iter(["10.0.0.2"])
    sites = SitesInMaintenance([("shop", ["10.0.0.1"]), ("gone", unused)])
    route = model.Route("shop", site="shop")

    assert [sites.refuses(route, each) for each in ("10.0.0.1", "10.0.0.2")] == [False, True]
    assert list(unused) == ["10.0.0.2"]


def test_a_rollout_cannot_use_self_signed_keys_behind_a_symlink(workdir: ConfigDir) -> None:
    workdir.write("key", "elsewhere/a.key")
    (workdir.path / "data").mkdir()
    (workdir.path / "data/self-signed").symlink_to(workdir.path / "elsewhere")
    workdir.write('[instance]\ndata_dir = "data"\n' + SHOP)
    rollout = StoredRollout(1, "new.toml", SHOP + 'error_pages.503 = "elsewhere/a.key"')

    with pytest.raises(ConfigErrors, match="a rollout must not use"):
        load("lb.toml", {}, rolled_out=lambda _: rollout)


@pytest.mark.parametrize("path", ["/?do=ping&do=order", "/hooks;x"])
def test_maintenance_mode_protects_a_route_as_a_plugin_does(workdir: ConfigDir, path: str) -> None:
    routes = 'route.a = { query.do = "ping", skip = "NAME" }\nroute.b = { path = "/hooks/", skip = "NAME" }\n'
    filtered = router_of(workdir, f"{SHOP}plugins = {OFFICE}\n" + routes.replace("NAME", "ip_filter"))
    assert outcome(filtered, "shop.test", path) == 400

    router = router_of(workdir, SHOP + routes.replace("NAME", "maintenance"))
    for closed, expected in (("shop", 400), ("blog", "shop")):
        router.maintenance = SitesInMaintenance([(closed, ())])
        assert outcome(router, "shop.test", path) == expected


def test_a_public_route_does_not_inherit_a_protected_error_page(workdir: ConfigDir, tmp_path: Path) -> None:
    for name in ("site/index.html", "site/open/502.html", "503.html"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("page")
    text = f"""{SHOP}
        files = "{tmp_path}/site"
        plugins = {OFFICE}
        replace_errors = [404, 502]
        error_pages.404 = "{tmp_path}/site/index.html"
        error_pages.502 = "{tmp_path}/site/open/502.html"
        error_pages.504 = "{tmp_path}/503.html"
        route.open = {{ path = "/open/", skip = "ip_filter" }}
        route.closed = {{ path = "/closed/" }}
    """
    routes = workdir.load(text).config.route

    assert sorted(routes["shop.closed"].error_pages) == ["404", "502", "504"]
    assert sorted(routes["shop.open"].error_pages) == ["502", "504"]
    assert list(routes["shop.open"].replace_errors or ()) == [502]


def test_a_flat_route_never_receives_the_requests_of_a_site(workdir: ConfigDir) -> None:
    flat = f'{SHOP}[upstream.flat]\n[route.flat]\npath = "=/admin"\nupstream = "flat"\n'
    for host in ("", 'host = "*.test"\n'):
        router = router_of(workdir, flat + host)
        assert [outcome(router, name, "/admin") for name in ("shop.test", "other.test")] == ["shop", "flat"]

    with pytest.raises(ConfigErrors, match="would bypass site"):
        workdir.load(f'{flat}host = "shop.test"\n')


def test_a_route_inherits_nothing_from_a_route_with_a_shorter_path(workdir: ConfigDir) -> None:
    text = f"""{SHOP}
    route.api = {{ path = "/api/", backends = "127.0.0.1:8001", body_max = "1MiB", plugins = "compress" }}
    route.upload.path = "/api/upload"
    """
    route = workdir.load(text).config.route["shop.upload"]

    assert (route.upstream, route.body_max, len(route.plugins)) == ("shop", None, 0)


NESTED = SHOP + f'route.admin = {{ path = "~/admin/", plugins = {OFFICE} }}\n[site.shop.route.api]\n'
FLAT = 'listener.web.address = ":80"\nupstream.app = {}\n'
FLAT_PAIR = f"""{FLAT}route.admin = {{ path = "~/admin/", upstream = "app", plugins = {OFFICE} }}
[route.api]
upstream = "app"
"""


@pytest.mark.parametrize("start", [NESTED, FLAT_PAIR], ids=["site", "flat"])
@pytest.mark.parametrize(
    "settings", ['deny = "203.0.113.7"', 'allow = "0.0.0.0/1"', 'allow = "10.0.0.0/8", on_error = "open"']
)
def test_a_plugin_repeats_a_check_only_with_the_same_settings(
    workdir: ConfigDir, start: str, settings: str
) -> None:
    route = f'{start}path = "/api/"\n'
    weaker = f'{{ use = "ip_filter", {settings} }}'
    same = '{ allow = ["10.0.0.0/8"], use = "ip_filter" }'

    [error] = workdir.errors(f"{route}plugins = {weaker}")

    assert "without its ip_filter plugin" in error.message
    assert "has other settings" in error.hint
    workdir.load(f'{route}plugins = {weaker}\nskip = "ip_filter"')
    workdir.load(f"{route}plugins = [{weaker}, {same}]")


def test_many_flat_routes_can_each_have_their_own_settings(workdir: ConfigDir) -> None:
    routes = [
        f'route.r{n} = {{ path = "/customers/{n}/", upstream = "app",'
        f' plugins = {{ use = "ip_filter", allow = "2001:db8::{n}" }} }}'
        for n in range(500)
    ]

    assert not workdir.load(FLAT + "\n".join(routes)).warnings


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("/users/*/private/", "/users/7/private/a"),
        ("/users/*/private", "/users/7/private/a"),
        ("*/.git/*", "/app/.git/refs/heads/main"),
        ("/sites/.*/private/", "/sites/default/private/a"),
        (r"/uploads/.*\.php$", "/uploads/2026/a.php"),
        (r".*\.sql", "/dump.sql"),
        ("/admin(/.*)?", "/admin/a"),
        ("/(admin|staff)/.*", "/staff/a"),
        ("/v[0-9]*/", "/v12/a"),
        ("/admin/,/staff/", "/staff/a"),
    ],
)
def test_the_suggested_pattern_denies_what_was_meant(workdir: ConfigDir, pattern: str, meant: str) -> None:
    [error] = workdir.errors(f"{SHOP}deny = '{pattern}'")
    [suggested] = re.findall(r'write (\[.*\]|"\S+")', error.hint)
    router = router_of(workdir, f"{SHOP}deny = {suggested}")

    assert outcome(router, "shop.test", meant) == 403
    assert outcome(router, "shop.test", "/users/7/a") != 403


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("/users/:id.json", "/users/7.json"),
        ("/users/$id", "/users/7"),
        ("/users/$1/admin/", "/users/7/admin/a"),
        ("/shops/$country/admin/", "/shops/de/admin/"),
        ("/admin;", "/admin"),
        ("/admin/,", "/admin/a"),
        ("/users/{id}/admin", "/users/7/admin/a"),
        ("/users/:id/admin/", "/users/7/admin"),
        ("=/users/<int:id>", "/users/7"),
        ("/users/[id]/", "/users/7/"),
        (r"/\.git", "/app/.git/config"),
        ("/(admin|staff)/", "/staff/"),
        ("/{admin,staff}/", "/staff/"),
        ("/v[0-9]{1,2}/", "/v12/"),
        ("/dump.sql$", "/dump.sql"),
        ("/logs/.+", "/logs/a"),
        ("=/admin/*", "/admin/a"),
    ],
)
def test_a_rule_does_not_silently_take_a_pattern_as_text(
    workdir: ConfigDir, pattern: str, meant: str
) -> None:
    [error] = workdir.errors(f"{SHOP}deny = '{pattern}'")
    [of_route] = workdir.errors(f"{SHOP}route.a = {{ path = '{pattern}', plugins = {OFFICE} }}")
    warnings = workdir.load(f"{SHOP}route.a = {{ path = '{pattern}', respond.status = 410 }}").warnings

    assert (of_route.message, of_route.hint) == (error.message, error.hint)
    assert any(error.message in each for each in warnings)
    expression, literal = re.findall(r"""write (["']\S+["'])""", error.hint)
    assert outcome(router_of(workdir, f"{SHOP}deny = {expression}"), "shop.test", meant) == 403
    assert outcome(router_of(workdir, f"{SHOP}deny = {literal}"), "shop.test", pattern.lstrip("=")) in (
        400,
        403,
    )


@pytest.mark.parametrize("pattern", [r"~^/a\?x=1", r"~\?.*debug=", "~[?&](author|feed)="])
def test_deny_rejects_an_expression_for_a_query(workdir: ConfigDir, pattern: str) -> None:
    [error] = workdir.errors(f"{SHOP}deny = '{pattern}'")

    assert "deny sees only the path" in error.message


@pytest.mark.parametrize(("pattern", "path"), [(r"~^/a(/|\?|$)", "/a"), ("~;", "/a;b"), ("~/ab?c=", "/ac=")])
def test_deny_accepts_punctuation_in_an_expression(workdir: ConfigDir, pattern: str, path: str) -> None:
    assert outcome(router_of(workdir, f"{SHOP}deny = '{pattern}'"), "shop.test", path) == 403


@pytest.mark.parametrize(
    "path", ["/wiki/Special:Export", "/odata/$metadata", "/Orders(1)", "/c++/", "/:/prefs"]
)
def test_deny_accepts_the_punctuation_of_real_paths(workdir: ConfigDir, path: str) -> None:
    assert outcome(router_of(workdir, f"{SHOP}deny = '{path}'"), "shop.test", path) == 403
