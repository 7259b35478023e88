"""Changes and warnings name the keys of a site, and not the tables that it generates."""

import pytest
import trustme

from config.harness import ConfigDir
from lb.config.display.diff import diff
from lb.config.sections.schema import Config
from lb.config.values.secrets import ALLOW_REDACTED
from lb.model import route_key_path

SHOP = """
[site.shop]
host = "shop.example.com"
backends = "127.0.0.1:8000"
route.api.path = "/api/"
"""
BLOG = '[site.blog]\nhost = "blog.example.com"\nrespond.status = 200\ndeny = "/.git"\n'


def changes(workdir: ConfigDir, before: str, after: str) -> list[str]:
    """Return what a reload reports, and check that `lb config diff` would report the same."""
    old, new = (workdir.load(text).config for text in (before, after))
    dumped = (
        Config.model_validate(each.model_dump(mode="json"), context=ALLOW_REDACTED) for each in (old, new)
    )
    # Only the running instance knows which plugin code it has loaded.
    found = [line for line in diff(old, new).changed if not line.startswith("plugin ")]

    assert diff(*dumped).changed == found
    return found


@pytest.mark.parametrize(
    ("added", "expected"),
    [
        ("", []),
        (BLOG, ["listener.https.tls + blog.example.com (ACME)", "site.blog added"]),
        ('deny = "/.git"', ['site.shop.deny [] -> ["/.git"]']),
        ('body_max = "1MiB"', ['site.shop.body_max set to "1MiB"']),
        ('route.api.body_max = "1MiB"', ['site.shop.route.api.body_max set to "1MiB"']),
        ('route.api.skip = "maintenance"', ['site.shop.route.api.skip [] -> ["maintenance"]']),
        ('route.docs.path = "/docs/"', ["site.shop.route.docs added"]),
        ("https_redirect = false", ["site.shop no longer redirects to HTTPS"]),
        (
            'plugins = "request_id"\nroute.api.plugins = "compress"',
            [
                'site.shop.plugins [] -> [{ use = "request_id", on_error = "closed" }]',
                'site.shop.route.api.plugins [] -> [{ use = "compress", on_error = "closed" }]',
            ],
        ),
        (
            'redirect_from = "www.example.com"',
            [
                "listener.https.tls + www.example.com (ACME)",
                'site.shop.redirect_from [] -> ["www.example.com"]',
            ],
        ),
    ],
)
def test_change_names_the_key_that_was_edited(workdir: ConfigDir, added: str, expected: list[str]) -> None:
    assert changes(workdir, SHOP, SHOP + added) == expected
    assert len(changes(workdir, SHOP + added, SHOP)) == len(expected)


def test_runtime_hosts_show_no_placeholders(workdir: ConfigDir) -> None:
    certificates, rules = changes(workdir, SHOP, SHOP + 'runtime_hosts.allow = "*"')

    assert certificates == "listener.https.tls + runtime host names (ACME)"
    assert rules.startswith('site.shop.runtime_hosts set to { allow = ["*"]')


def test_sites_that_swap_their_certificates_differ(workdir: ConfigDir) -> None:
    for name in "ab":
        issued = trustme.CA().issue_cert("*.example.com")
        workdir.write(issued.private_key_and_cert_chain_pem.bytes(), f"{name}.pem")
    text = SHOP + 'tls = {{ cert = "{0}", key = "{0}" }}\n' + BLOG
    text += 'tls = {{ cert = "{1}", key = "{1}" }}'

    found = changes(workdir, text.format("a.pem", "b.pem"), text.format("b.pem", "a.pem"))

    assert [line.split()[1] for line in found] == ["-", "-", "+", "+"]


@pytest.mark.parametrize(
    ("added", "start"),
    [
        ("cache = true\n[cache]\nmemory = '0B'", "site.shop.cache is not used"),
        ('route.api.header = { x-real-ip = "10.0.0.1" }', "site.shop.route.api matches the header"),
        ('route.x = { path = "/x/", files = "x", internal = true }', "site.shop.route.x is internal"),
    ],
)
def test_warning_names_the_site(workdir: ConfigDir, added: str, start: str) -> None:
    (workdir.path / "x").mkdir()

    [warning] = workdir.load(SHOP + added).warnings

    assert warning.startswith(start)


def test_each_generated_route_maps_to_what_was_written(workdir: ConfigDir) -> None:
    text = SHOP + 'deny = "/.git"\nredirect_from = "www.example.com"\n[route.other]\nrespond.status = 404'
    routes = workdir.load(text).config.route

    assert {route_key_path(name, route.site) for name, route in routes.items() if name != "_https"} == {
        "site.shop",
        "site.shop.route.api",
        "site.shop.deny",
        "site.shop.redirect_from",
        "route.other",
    }
