"""A split, a second mount or a second site is no way around a path rule."""

import re

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from lb.http.work_budget import WorkBudget
from lb.registry.splits import Split
from lb.registry.values import Actor, ChangeStamp

OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
STRIP = '{ use = "rewrite", strip_prefix = "/v1" }'
MOVE = r"{ use = 'rewrite', match = '^/v1(/.*)', to = '\1' }"
SHOP = '[site.shop]\nhost = "shop.test"\ntls = false\n'
MIRROR = SHOP.replace("shop", "mirror")
POOL = 'upstream.php = { backends = "127.0.0.1:9000", protocol = "fastcgi" }\n'
PHP = 'files = "www"\nupstream = "php"\n'
LOGIN = f"plugins = {OFFICE}\n"
ADMIN = f'route.admin = {{ path = "/admin/", plugins = {OFFICE} }}\n'
DENY = 'deny = "/admin/"\n'
MOUNT = 'route.wiki = { path = "/wiki/", files = "www", upstream = "php" }\n'
DISK = {name: name for name in ("index.php", "tool.php", "a.txt", "admin/a.txt")}


@pytest.fixture(autouse=True)
def _directory(workdir: ConfigDir) -> None:
    workdir.write("", "www/admin/a.txt")


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize(
    ("upstream", "moved", "destination"),
    [("blue", "shop", "green"), ("blue", "shop.v1", "green"), ("green", "shop.v1", "copy")],
)
def test_a_runtime_split_keeps_the_rules_of_a_target(
    workdir: ConfigDir, rule: str, upstream: str, moved: str, destination: str
) -> None:
    text = f"""{SHOP}{rule}upstream = "blue"
        route.v1 = {{ path = "/v1/", upstream = "{upstream}", plugins = {STRIP} }}
        [upstream]
        blue.backends = "127.0.0.1:8000"
        copy.backends = "127.0.0.1:8000"
        green.backends = "127.0.0.1:8001"
    """
    split = Split(shares=((destination, 1.0),), changed=ChangeStamp(Actor(), 1, 0.0))
    site = GuardedSite(workdir, text, splits={moved: split})

    assert site.request("/v1/admin/a").refusal is not None
    assert site.request("/v1/a").refusal is None


def rewriting_site(deny: str, match: str, to: str = r"/\1") -> str:
    rewrite = f"{{ use = 'rewrite', match = '{match}', to = '{to}' }}"
    return f"{SHOP}backends = '127.0.0.1:8000'\ndeny = '~{deny}'\nplugins = {rewrite}"


@pytest.mark.parametrize(
    ("deny", "match"),
    [
        ("^/api/v1/admin/|^/api/v1/debug/", "^/api/[^/]+/(.*)"),
        ("^/(api/v1/admin|debug)/", "^/api/[^/]+/(.*)"),
        ("[.]sql$|^/api/v1/admin/", "^/api/[^/]+/(.*)"),
        (r"\A/api/v1/admin/", "^/api/[^/]+/(.*)"),
        ("(?i)^/api/v1/admin/", "^/API/[^/]+/(.*)"),
        ("(?i)^/EN/admin/", "^/(?:EN|DE)/(.*)"),
        ("^/(en|fr)/admin/", "^/(?:en|de)/(.*?)/?$"),
    ],
)
def test_an_anchored_deny_that_cannot_be_followed_is_an_error(
    workdir: ConfigDir, deny: str, match: str
) -> None:
    [error] = workdir.errors(rewriting_site(deny, match))

    assert "cannot be reversed" in error.message
    assert f"replace '~{deny}' in deny" in error.hint


def test_a_deny_that_ignores_case_follows_a_rewrite(workdir: ConfigDir) -> None:
    site = GuardedSite(workdir, rewriting_site("(?i)^/API/v1/Admin/", "^/api/[^/]+/(.*)"))

    assert site.request("/api/v2/Admin/a").refusal is not None
    assert site.request("/api/v2/a").refusal is None


@pytest.mark.parametrize("deny", ["^/(tmp|logs)/", "^/[.]", "(^|/)[.]git", "/[^/]+[.]sql$", "(?i)^/WEB-INF/"])
def test_a_deny_for_other_paths_leaves_a_rewrite_alone(workdir: ConfigDir, deny: str) -> None:
    site = GuardedSite(workdir, rewriting_site(deny, "^/item/([0-9]+)-.*", r"/items/\1/view"))

    assert site.request("/item/7-hat").refusal is None


@pytest.mark.parametrize(
    ("rules", "keys"),
    [
        (f'files = "www"\n{ADMIN}', ""),
        (f'files = "www"\n{DENY}', ""),
        (f'files = "www"\n{ADMIN}' + LOGIN.replace("10.", "11."), 'skip = "ip_filter"\n'),
        (f'route.admin = {{ path = "/admin/", files = "www/admin", plugins = {OFFICE} }}\n', ""),
        (f'route.admin = {{ path = "/all/", files = "www", plugins = {OFFICE} }}\n', ""),
    ],
)
def test_a_second_mount_of_protected_files_needs_exposes(workdir: ConfigDir, rules: str, keys: str) -> None:
    text = f'{SHOP}{rules}[site.shop.route.b]\npath = "/b/"\nfiles = "www/admin"\n{keys}'
    [error] = workdir.errors(text)
    [line] = re.findall(r'exposes = "[^"]*"', error.hint)

    assert GuardedSite(workdir, text, DISK, allow_closed=True).request("/b/a.txt").refusal is not None
    assert GuardedSite(workdir, text + line, DISK).request("/b/a.txt").refusal is None
    assert not workdir.load(text + line).warnings


@pytest.mark.parametrize("owner", ['files = "www"', 'route.app = { path = "/app/", files = "www" }'])
def test_a_mount_of_a_subdirectory_needs_only_skip(workdir: ConfigDir, owner: str) -> None:
    text = f'{SHOP}{LOGIN}{owner}\nroute.b = {{ path = "/b/", files = "www/admin", skip = "ip_filter" }}'

    assert GuardedSite(workdir, text, DISK).request("/b/a.txt").refusal is None
    assert not workdir.load(text).warnings


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize(
    ("path", "url"), [("/b/", "/b/tool.php"), ("/b/", "/b/page"), ("=/tool.php", "/tool.php")]
)
def test_a_second_mount_runs_no_protected_script(workdir: ConfigDir, rule: str, path: str, url: str) -> None:
    route = f'route.b = {{ path = "{path}", files = "www/admin", upstream = "php" }}'

    assert GuardedSite(workdir, POOL + SHOP + PHP + rule + route, DISK).request(url).refusal is not None


def test_a_route_for_the_url_of_the_fallback_does_not_open_it(workdir: ConfigDir) -> None:
    routes = """route.scripts = { path = "~[.]php$", body_max = "1MiB" }
        route.hooks = { path = ["=/missing.php", "=/tool.php"], skip = "ip_filter" }"""
    site = GuardedSite(workdir, POOL + SHOP + PHP + LOGIN + routes, DISK)

    assert site.request("/missing.php").refusal is not None
    assert site.request("/tool.php").refusal is None


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (PHP + ADMIN, f'route.a = {{ path = "~^/v1/", files = "www", upstream = "php", plugins = {MOVE} }}'),
        (MOUNT + 'deny = "/wiki/admin/"\n', PHP),
        (PHP + DENY, MOUNT + DENY),
        (PHP + ADMIN, 'respond.status = 403\nroute.a = { method = "GET", files = "www", upstream = "php" }'),
        (PHP + LOGIN + DENY, PHP + LOGIN),
        (PHP + LOGIN + 'fallback = "/404.php"\n', PHP + 'fastcgi.scripts = "=/index.php"'),
    ],
)
def test_a_second_site_must_repeat_the_rules_of_a_script(workdir: ConfigDir, first: str, second: str) -> None:
    [error] = workdir.errors(POOL + SHOP + first + MIRROR + second)

    assert re.match(r"site\.mirror\S* runs /index.php without", error.message)
    assert not workdir.load(POOL + SHOP + first + MIRROR + first).warnings


def test_the_error_for_a_second_site_names_the_rule_and_the_url(workdir: ConfigDir) -> None:
    [error] = workdir.errors(POOL + SHOP + PHP + DENY + MIRROR + MOUNT + DENY)

    assert "for '/admin/' and serve the script at the same URL (/index.php)" in error.hint


@pytest.mark.parametrize("protected", ["www", "current"])
@pytest.mark.parametrize("public", ["www", "current", "www/admin", "current/admin"])
def test_skip_opens_only_a_part_of_a_linked_directory(
    workdir: ConfigDir, protected: str, public: str
) -> None:
    (workdir.path / "current").symlink_to("www")
    route = f'route.b = {{ path = "/b/", files = "{public}", skip = "ip_filter" }}'
    site = GuardedSite(workdir, f'{SHOP}{LOGIN}files = "{protected}"\n{route}', DISK, allow_closed=True)

    assert (site.request("/b/a.txt").refusal is None) == public.endswith("/admin")


@pytest.mark.parametrize("host", ["*", "*.test"])
def test_the_mounts_of_a_wildcard_site_count_only_within_it(workdir: ConfigDir, host: str) -> None:
    wildcard = MIRROR.replace("mirror.test", host) + 'files = "www"\n'
    rules = DENY + 'route.b = { path = "/b/", files = "www/admin" }'

    assert (
        GuardedSite(workdir, wildcard + rules, DISK, allow_closed=True).request("/b/a.txt").refusal
        is not None
    )
    assert (
        GuardedSite(workdir, wildcard + SHOP + rules, DISK, allow_closed=True).request("/b/a.txt").refusal
        is None
    )


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize(
    ("first", "second", "start"),
    [
        ('files = "www"\nfastcgi.env.APP_ENV = "prod"', 'files = "www"', "/b"),
        ('files = "www"\nfallback = "/public/index.php"', 'files = "www/public"', "/b"),
        ('files = "www"\nfallback = "/public/index.php"', 'files = "www/public"', "/b/index.php"),
        ('files = "www/public"', 'files = "www", exposes = "/public/index.php"', "/b/public/index.php"),
    ],
)
def test_a_page_keeps_its_rules_wherever_its_script_runs(
    workdir: ConfigDir, rule: str, first: str, second: str, start: str
) -> None:
    workdir.write("", "www/public/index.php")
    text = f"""{POOL}{SHOP}{rule}{first}
        upstream = "php"
        route.b = {{ path = "/b/", upstream = "php", {second} }}"""
    site = GuardedSite(workdir, text, DISK | {"public/index.php": "public/index.php"})

    assert site.request(start + "/admin/users").refusal is not None
    assert site.request(start + "/news").refusal is None


@pytest.mark.parametrize("rule", [ADMIN, DENY])
def test_a_rule_ignores_letter_case_on_a_second_mount(workdir: ConfigDir, rule: str) -> None:
    site = GuardedSite(workdir, f'{SHOP}{rule}files = "www"\nroute.b = {{ path = "/b/", files = "www" }}')

    assert site.request("/b/Admin/a.txt").refusal is not None
    assert site.request("/b/Other/a.txt").refusal is None


@pytest.mark.parametrize(("path", "name"), [("=/", "index.html"), ("=/report", "report.html")])
def test_a_route_protects_a_file_that_it_serves_by_a_short_url(
    workdir: ConfigDir, path: str, name: str
) -> None:
    route = f'route.a = {{ path = "{path}", files = "www/admin", plugins = {OFFICE} }}'
    site = GuardedSite(workdir, f'{SHOP}files = "www"\n{route}')

    assert site.request("/admin/" + name).refusal is not None
    assert site.request("/admin/a.txt").refusal is None


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize(
    ("default", "keys"), [("respond.status = 404\n", ""), ('files = "www"\n' + LOGIN, 'skip = "ip_filter"')]
)
def test_an_exception_to_a_wider_rule_does_not_repeat_a_rule(
    workdir: ConfigDir, rule: str, default: str, keys: str
) -> None:
    route = f'[site.mirror.route.app]\npath = "~^/index[.]php"\n{PHP}{keys}'
    [error] = workdir.errors(POOL + SHOP + PHP + rule + MIRROR + default + route)

    assert "site.mirror.route.app runs /index.php without" in error.message


@pytest.mark.parametrize("keys", ["deny", 'allow_file = "de.txt", exempt', 'allow_file = "de.txt", allow'])
def test_a_block_list_does_not_replace_the_deny_of_another_site(workdir: ConfigDir, keys: str) -> None:
    (workdir.path / "de.txt").write_text("192.0.2.0/24\n")
    sites = POOL + SHOP + PHP + DENY + MIRROR + PHP
    errors = workdir.errors(sites + ADMIN.replace("allow", keys))

    assert any("site.mirror runs /index.php without" in each.message for each in errors)
    assert not workdir.load(sites + ADMIN).warnings


def test_a_symlink_in_the_root_of_a_pool_hides_no_second_site(workdir: ConfigDir) -> None:
    link = workdir.path / "current"
    link.symlink_to("www")
    text = f'{POOL}{SHOP}{PHP}{DENY}{MIRROR}upstream = "php"\nfastcgi.root = "{link}"\n'
    [error] = workdir.errors(text)

    assert "site.mirror runs /index.php without" in error.message
    assert not workdir.load(text + DENY).warnings


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize("is_site_linked", [False, True])
def test_a_symlink_in_the_root_of_a_pool_hides_no_second_mount(
    workdir: ConfigDir, rule: str, is_site_linked: bool
) -> None:
    link = workdir.path / "current"
    link.symlink_to("www")
    direct, linked = 'files = "www"', f'fastcgi.root = "{link}"'
    first, second = (linked, direct) if is_site_linked else (direct, linked)
    text = f"""{POOL}{SHOP}{rule}{first}
        upstream = "php"
        route.b = {{ path = "/b/", upstream = "php", {second} }}"""
    [error] = workdir.errors(text)
    corrected = GuardedSite(workdir, text.replace(direct, 'files = "current"'), DISK)

    assert "site.shop.route.b shares files with site.shop" in error.message
    assert "use the same path for both directories" in str(error.hint)
    assert corrected.request("/b/admin/users").refusal is not None
    assert corrected.request("/b/news").refusal is None


@pytest.mark.parametrize("destination", ['upstream = "php", files = "www/tools"', 'files = "www/tools"'])
def test_a_symlink_in_the_root_of_a_pool_hides_no_mount_of_a_subdirectory(
    workdir: ConfigDir, destination: str
) -> None:
    (workdir.path / "www/tools").mkdir(exist_ok=True)
    (workdir.path / "current").symlink_to("www")
    text = f"""{POOL}{SHOP}upstream = "php"
        fastcgi.root = "{workdir.path}/current"
        route.b = {{ path = "/b/", {destination} }}
        """
    protected = text + 'deny = "/tools/private/"'
    [error] = workdir.errors(protected)

    assert "site.shop.route.b shares files with site.shop through a symlink" in error.message
    workdir.load(text)
    workdir.load(protected.replace("www/tools", "current/tools"))


def test_a_second_mount_respects_the_pages_of_an_index_that_is_not_the_fallback(workdir: ConfigDir) -> None:
    text = f"""{POOL}{SHOP}{DENY}upstream = "php"
        files = "www"
        fallback = "/other.php"
        route.b = {{ path = "/b/", upstream = "php", files = "www", fallback = "/index.php" }}"""
    site = GuardedSite(workdir, text, DISK)

    assert site.request("/b/admin/users").refusal is not None
    assert site.request("/b/news").refusal is None


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize("path", ["/blog/admin/", "/blog/index.php/admin/"])
def test_a_mount_of_a_subdirectory_respects_the_pages_of_its_script(
    workdir: ConfigDir, rule: str, path: str
) -> None:
    workdir.write("", "www/blog/index.php")
    mount = MOUNT.replace('"www"', '"www/blog"')
    site = GuardedSite(workdir, POOL + SHOP + PHP + mount + rule.replace("/admin/", path), DISK)
    unrelated = GuardedSite(workdir, POOL + SHOP + PHP + mount + rule, DISK)

    assert site.request("/wiki/admin/users").refusal is not None
    assert site.request("/wiki/news").refusal is None
    assert unrelated.request("/wiki/admin/users").refusal is None


@pytest.mark.parametrize(
    "site", [PHP + 'deny = ["/admin/", "=/"]\n', 'files = "www/admin"\ndeny = "=/wiki/"\n' + MOUNT]
)
def test_denying_the_home_page_of_a_fallback_is_an_error(workdir: ConfigDir, site: str) -> None:
    [error] = workdir.errors(POOL + SHOP + site)

    assert "would close every page of site.shop" in error.message
    assert error.line == 6 + site.startswith(PHP)


@pytest.mark.parametrize("fallback", ["false", '"/tool.php"'])
def test_the_home_page_can_be_denied_if_it_is_not_the_fallback(workdir: ConfigDir, fallback: str) -> None:
    site = GuardedSite(workdir, f'{POOL}{SHOP}{PHP}fallback = {fallback}\ndeny = "=/"\n', DISK)

    assert site.request("/tool.php").refusal is None


@pytest.mark.parametrize(
    "top", ['files = "www"\n', PHP + 'fallback = "/tool.php"\nfastcgi.scripts = "=/tool.php"\n']
)
def test_a_repeated_rule_counts_only_where_the_script_runs(workdir: ConfigDir, top: str) -> None:
    pools = POOL + POOL.replace("php", "second").replace("9000", "9001")
    mount = 'route.b = { path = "/b/", files = "www", upstream = "second", fastcgi.scripts = "/" }\n'
    text = pools + SHOP + PHP + DENY + MIRROR + DENY + mount
    [error] = workdir.errors(text + top)

    assert "site.mirror.route.b runs /index.php without" in error.message
    workdir.load(text + PHP)


def test_a_symlink_within_the_directory_of_a_site_hides_no_mount(workdir: ConfigDir) -> None:
    workdir.write("", "www/v1/private/tool.php")
    (workdir.path / "www/current").symlink_to("v1")
    text = f"""{POOL}{SHOP}{PHP}deny = "/v1/private/"
        route.b = {{ path = "/b/", upstream = "php", fastcgi.root = "{workdir.path}/www/current" }}"""
    [error] = workdir.errors(text)

    assert "site.shop.route.b shares files with site.shop through a symlink" in error.message
    workdir.load(text.replace("www/current", "www/v1"))


@pytest.mark.parametrize(
    ("text", "is_suggested"),
    [
        (ADMIN + MIRROR + PHP, False),
        (LOGIN + MOUNT.replace(" }", ', skip = "ip_filter" }'), False),
        (LOGIN + 'route.hook = { path = "/hook/", skip = "ip_filter" }', True),
    ],
)
def test_the_hint_relies_on_paths_only_for_a_route_that_limits_them(
    workdir: ConfigDir, text: str, is_suggested: bool
) -> None:
    [error] = workdir.errors(POOL + SHOP + PHP + text)

    assert ("selects pages only by their path" in str(error.hint)) == is_suggested


@pytest.mark.parametrize("rule", [ADMIN, DENY])
@pytest.mark.parametrize("real", ["app.php", "blog/index.php"])
def test_a_fallback_that_is_a_symlink_respects_the_pages_of_its_target(
    workdir: ConfigDir, rule: str, real: str
) -> None:
    text = POOL + SHOP + PHP + MOUNT + rule.replace("/admin/", f"/{real}/admin/")
    site = GuardedSite(workdir, text, {"index.php": real, real: real})

    for prefix in "", "/wiki":
        assert site.request(f"{prefix}/admin/users").refusal is not None
        assert site.request(f"{prefix}/news").refusal is None


def test_routes_that_inherit_a_directory_do_not_repeat_the_check_of_a_page(workdir: ConfigDir) -> None:
    workdir.write("", "www/blog/index.php")
    text = POOL + SHOP + PHP + MOUNT.replace('"www"', '"www/blog"')
    text += "".join(ADMIN.replace("admin", f"team{number}") for number in range(30))
    work = []
    for denied in "/blog/admin/", "/blog/index.php/admin/":
        site = GuardedSite(workdir, text + DENY.replace("/admin/", denied), DISK)
        with WorkBudget() as budget:
            assert site.request("/wiki/News.html").refusal is None
        work.append(budget.spent)

    assert work[1] < 1.1 * work[0]


def test_a_mount_respects_a_rule_that_names_its_fallback(workdir: ConfigDir) -> None:
    mount = MOUNT.replace(" }", ', fallback = "/tool.php" }')
    site = GuardedSite(workdir, POOL + SHOP + PHP + mount + 'deny = ["/tool.php/admin/", "/news/"]', DISK)

    assert site.request("/wiki/admin/users").refusal is not None
    assert site.request("/wiki/news/today").refusal is None  # That rule is for a page of index.php.
