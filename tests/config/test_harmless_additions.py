"""Adding something that restricts nobody never hides a mistake in a config, and never opens a request."""

import json
import random
from collections import Counter
from contextlib import suppress

import pytest

from config.guarded_site import GuardedSite
from lb.config.load import ConfigErrors
from lb.errors import ClientError
from lb.http.routes.match import missing_checks
from lb.traits.restriction import Restriction, restriction_of

OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
STRIP = '{ use = "rewrite", strip_prefix = "/v1" }'
HARMLESS = [
    '{ use = "cors", origins = "https://app.test" }',
    '"compress"',
    '{ use = "headers", response.set.X-Frame-Options = "DENY" }',
    '{ use = "redirect", match = "^/old$", to = "/new" }',
    '{ use = "ip_filter", deny = "192.0.2.1" }',
]
MOVED = ("path = '~^/old/', respond = { status = 301, location = '/new/' }", [])
SITES = ['upstream = "a"', 'upstream = "a"\nfiles = "www"', 'upstream = "a"\ndeny = "/api/secret/"']
# The keys of a route, and its plugins.
ROUTES = {
    "backups": ("path = '~[.]bak$', respond.status = 403", []),
    "dumps": ("path = '~[.]sql$', respond.status = 404", []),
    "scripts": ("path = '~^/api/.*[.]php$', respond.status = 444", []),
    "private": ('path = "/private/", respond.status = 403', []),
    "placeholder": ('path = "/users/:id", respond.status = 403', []),
    "gone": ('path = "/feed/{id}", respond.status = 410', []),
    "no_delete": ('method = "DELETE", respond.status = 405', []),
    "read_only": ('method = ["POST", "PUT"], respond.status = 403', []),
    "admin": ('path = "/admin"', [OFFICE]),
    "api_admin": ('path = "/api/admin/"', [OFFICE]),
    "put": ('path = "/orders/", method = "PUT"', [OFFICE]),
    "staff": ('path = "/staff/", client = "10.0.0.0/8"', [OFFICE]),
    "office": ('path = "/office/", client = "10.0.0.0/8"', []),
    "public": ('path = "/admin/public/"', []),
    "tuned": ('path = "/api/", body_max = "5MiB"', []),
    "upload": ('path = "/api/upload", body_max = "1GiB"', []),
    "reads": ('path = "/api/", method = "GET", upstream = "b"', []),
    "tenant": ('header.x-tenant = "b", upstream = "b"', []),
    "user": ('header.remote-user = "ann", upstream = "b"', []),
    "strip": ('path = "/v1/", upstream = "a"', [STRIP]),
    "mirror": ('path = "/mirror/", files = "www"', []),
    "internal": ('path = "/protected/", internal = true, files = "www"', []),
}
# Routes that meet in one rule each. Random choices would seldom combine them.
PAIRS = [
    *("backups tuned", "dumps tuned", "scripts tuned", "read_only tuned", "no_delete strip", "private strip"),
    *("admin public", "admin strip", "put placeholder", "admin gone", "staff tenant", "office tuned"),
    *("reads upload", "tenant upload", "user public", "mirror internal"),
]
PATHS = ["/a.bak", "/a.sql", "/api/a.php", "/api/secret/a", "/private/a", "/admin/a", "/api/admin/a", "/a"]
REQUESTS = [
    (prefix + path, method)
    for prefix in ("", "/v1", "/mirror")
    for path in PATHS
    for method in ("GET", "POST", "DELETE")
]
DISK = {path[1:]: path[1:] for path in PATHS}


def config(site, routes, added="", place=""):
    """Return a config with the plugin `added` in `place`: "global", "listener", "site" or a route's name."""

    def plugins(where, own=()):
        return f"[{', '.join([*own, *[added] * (where == place)])}]"

    nested = (
        f"route.{name} = {{ {keys}, plugins = {plugins(name, own)} }}" for name, (keys, own) in routes.items()
    )
    return "\n".join(
        [
            f"plugins.use = {plugins('global')}",
            f'listener.web = {{ address = ":8080", plugins = {plugins("listener")} }}',
            'upstream = { a.backends = "10.0.0.1:80", b.backends = "10.0.0.2:80" }',
            f'[site.shop]\nhost = "shop.test"\ntls = false\nplugins = {plugins("site")}\n{site}',
            *nested,
        ]
    ).replace(", plugins = [] }", " }")


def judge(workdir, text):
    """Return how many warnings each table gets and which requests a stranger has answered, or else None."""
    try:
        site = GuardedSite(workdir, text, DISK)
    except ConfigErrors:
        return None
    subjects = Counter(each.split()[0] for each in site.warnings)
    return subjects, {each for each in REQUESTS if is_answered(site, *each)}


def is_answered(site, url, method):
    with suppress(ClientError):
        outcome = site.request(url, method)
        checks = missing_checks(outcome.route, None)
        admits = all(restriction_of(name, json.loads(each)) < Restriction.UNKNOWN for name, each in checks)
        return admits and outcome.refusal is None and outcome.route.respond is None
    return False


def may_be_its_purpose(keys, own):
    """Whether a plugin gives a route a meaning: as the reason for its 404, or as what its clients get."""
    return "404" in keys or ("client" in keys and not own)


def check(workdir, site, names, places):
    workdir.write("", "www/index.html")
    routes = {name: ROUTES[name] for name in names}
    places = [each for each in places if each not in routes or not may_be_its_purpose(*routes[each])]
    before = judge(workdir, config(site, routes))
    changed = [config(site, routes, added, place) for added in HARMLESS for place in places]

    for text in *changed, config(site, routes | {"moved": MOVED}):
        if after := judge(workdir, text):
            assert before, text
            assert before[0] <= after[0], text
            assert after[1] <= before[1], text


@pytest.mark.parametrize("pair", PAIRS)
def test_an_addition_hides_no_rule(workdir, pair):
    check(workdir, SITES[0], pair.split(), ["site", *pair.split()])


@pytest.mark.parametrize("seed", range(10))
def test_an_addition_hides_nothing_in_a_random_site(workdir, seed):
    rng = random.Random(seed)
    names = rng.sample(list(ROUTES), 3)
    check(workdir, rng.choice(SITES), names, [rng.choice(["global", "listener", "site", *names])])
