"""A route that names no destination, within a route that has another one than the site."""

import re

import pytest

SITE = '[site.s]\nhost = "s.test"\ntls = false\nbackends = "127.0.0.1:9001"\n'
OTHER = 'backends = "127.0.0.1:9002"'
UPLOAD = 'path = "/api/upload", body_max = "1GiB"'
OFFICE = 'plugins = { use = "ip_filter", allow = "10.0.0.0/8" }'
LEAVES = "the enclosing route site.s.route.outer has other"


def site(outer, inner, more=""):
    return f"{SITE}{more}\nroute.outer = {{ {outer} }}\nroute.inner = {{ {inner} }}\n"


def warnings_of(workdir, text):
    return [each for each in workdir.load(text).warnings if "enclosing route" in each]


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ('path = "/api/"', UPLOAD),
        ("path = '~^/(api|auth)/'", UPLOAD),
        ("path = '~[.]php$'", 'path = "=/upload.php", body_max = "1GiB"'),
        ('method = ["POST", "PUT"]', UPLOAD),
        ('path = "/api/"', 'path = ["/a/", "/api/a/"], plugins = "compress"'),
        ('path = "/api/"', 'path = "/api/a/", skip = "maintenance"'),
        ('path = "/api/"', 'path = "/api/a/", error_pages.502 = "www/down.html"'),
        ('path = "/api/"', f'path = "/api/a/", cache_control = "no-store", {OFFICE}'),
        ('path = "/api/", header.x-tenant = "b"', f'path = "/api/a/", header.x-tenant = "b", {OFFICE}'),
    ],
)
def test_both_remedies_resolve_the_error(workdir, outer, inner):
    workdir.write("", "www/down.html")
    outer, files = f"{outer}, {OTHER}", 'files = "www"' * ("cache_control" in inner)
    [error] = workdir.errors(site(outer, inner, files))
    assert LEAVES in error.message

    change, confirmation = re.findall(r'upstream = "[^"]+"', error.hint)
    assert (change, confirmation) == ('upstream = "s.outer"', 'upstream = "s"')
    for remedy in change, confirmation:
        assert not warnings_of(workdir, site(outer, ", ".join(filter(None, (inner, remedy, files))), files))


@pytest.mark.parametrize(("path", "is_prefix"), [("/api/a.php", True), ("/api/a/", True), ("=/api/a", False)])
def test_the_confirmation_keeps_the_sites_directory(workdir, path, is_prefix):
    workdir.write("", "www/index.php")
    inner = f'path = "{path}", body_max = "1GiB"'
    [error] = workdir.errors(site(f'path = "/api/", {OTHER}', inner, 'files = "www"\nprotocol = "fastcgi"'))

    assert re.search(r'set files = "[^"]*www" and upstream = "s"', error.hint)
    assert ("replace each prefix" in error.hint) == is_prefix


@pytest.mark.parametrize(
    ("outer", "inner", "advice"),
    [
        ("/blog/", "/blog/a.php", "move this route's settings [^=]*"),
        ("/blog/", "=/blog/a.php", "move this route's settings [^=]*"),
        ("/blog/", "/blog/a/", 'move .* its own index.php, set files = "[^"]*/app/a" and .*'),
        ("~^/blog/", "/blog/a.php", 'replace each prefix .* set files = "[^"]*/app" and .*'),
        ("~^/blog/", "=/blog/a.php", 'set files = "[^"]*/app" and .*'),
    ],
)
def test_the_hint_names_only_a_directory_that_has_the_applications_scripts(workdir, outer, inner, advice):
    workdir.write("", "app/index.php")
    mount = f'path = "{outer}", {OTHER}, protocol = "fastcgi", files = "app"'
    [error] = workdir.errors(site(mount, f'path = "{inner}", body_max = "1GiB"'))

    assert re.match(f"to use those, {advice}; to confirm", error.hint)


def test_a_copy_with_the_methods_of_the_outer_route_resolves_the_error(workdir):
    text = site(f'method = ["POST", "PUT"], {OTHER}', UPLOAD)
    assert "add a copy of this route" in workdir.errors(text)[0].hint

    copy = f'route.copy = {{ {UPLOAD}, method = ["PUT", "POST"], upstream = "s.outer" }}'
    assert not warnings_of(workdir, text + copy)


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        (f'header.x-tenant = "b", {OTHER}', UPLOAD),
        (f'cookie.beta = "1", {OTHER}', f'path = "/admin/", {OFFICE}'),
        (f'query.v = "2", {OTHER}', UPLOAD),
        (f'client = "10.0.0.0/8", {OTHER}', UPLOAD),
        ('path = "/api/", files = "other"', UPLOAD),
        ('path = "/api/", backends = "127.0.0.1:9001"', UPLOAD),
        (f'path = "/api/", {OTHER}', 'path = "/api/a/", cache_control = "no-store"'),
    ],
)
def test_doubtful_cases_get_a_warning(workdir, outer, inner):
    for name in "www/a", "other/a":
        workdir.write("", name)
    [warning] = warnings_of(workdir, site(outer, inner, 'files = "www"'))
    assert warning.startswith("site.s.route.inner: ")
    assert LEAVES in warning


@pytest.mark.parametrize(
    ("outer", "inner", "more"),
    [
        ('path = "/api/"', 'path = "/api/upload"', ""),
        ("path = '~[.]css$'", UPLOAD, ""),
        ('method = "POST"', f'{UPLOAD}, method = "PUT"', ""),
        ('header.x-tenant = "a"', f'{UPLOAD}, header.x-tenant = "b"', ""),
        ('client = "10.0.0.0/8"', f'{UPLOAD}, client = "192.0.2.0/24"', ""),
        ('method = "POST"', UPLOAD, 'route.between = { path = "/api/", upstream = "s" }'),
    ],
)
def test_other_routes_are_silent(workdir, outer, inner, more):
    assert not warnings_of(workdir, site(f"{outer}, {OTHER}", inner, more))


def test_a_login_needs_a_destination_on_a_site_without_one(workdir):
    text = site(f'path = "/api/", {OTHER}', f'path = "/api/a/", {OFFICE}')
    assert LEAVES in workdir.messages(text.replace('backends = "127.0.0.1:9001"', ""))[0]
