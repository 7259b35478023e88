"""A guard that checks only one of several stripped prefixes decides as if it had checked all of them."""

import random

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from lb.config.source.diagnostics import ConfigErrors
from lb.errors import ClientError
from lb.http.access.rewrite_guards import RewriteGuard, RewriteGuardFactory
from lb.http.work_budget import WorkBudget

SHOP = '[site.shop]\nhost = "shop.test"\ntls = false\nbackends = "127.0.0.1:8000"\n'
OFFICE = '{ use = "ip_filter", allow = "10.0.0.0/8" }'
SIGNED = "/0123456789abcdefghijklmnopq=/300x200/filters:format(webp)/https%3A%2F%2Fa.test%2Fb%2520c%2Fd.e.jpg"
ENCODED_TWICE = "/https%3A%2F%2Fa.test" + "%2Fsummer%2520sale" * 9 + ".jpg%3Fwidth%3D1200"
PREFIXES = ["/a", "/b", "/c", "/admin", "/api/v1", "/Old", "/x.sql"]
DENIED = [
    "~[.](sql|bak)$",
    r"~/\.(?!well-known/)",
    "~^.*[.]sql$",
    "~^/.+[.]sql$",
    "~^(.*)/[.]",
    "~^/.*b/tmp",
    "~^.+?/tmp",
    "~(?i)/ADMIN/",
    "~^/(admin|tmp)/",
    "~^/b/tmp",
    "~b/tmp",
    "~old/t",
    "~(^|/)tmp/",
    "~[.]bak$|^/c/t",
    "/B/tmp/",
    "/index.php/b/tmp/",
    "~/index[.]php/c/",
    "=/c/tmp",
    "/api/",
    "/tmp/",
]
OTHER_ROUTES = [
    f'path = "/b/tmp/", plugins = {OFFICE}',
    f'path = "/api/", plugins = {OFFICE}',
    'path = "=/a/X.SQL"',
    'path = "/c/tmp/", backends = "127.0.0.1:1"',
    """path = "/to/", plugins = { use = "rewrite", match = '^/to/(.*)$', to = '/\\1.sql' }""",
    """path = "/up/", plugins = { use = "rewrite", match = '^/up/(.*)$', to = '/\\1/X.SQL' }""",
    'path = "/in/", plugins = { use = "rewrite", strip_prefix = "/in", add_prefix = "/.git" }',
]
SEGMENTS = ["x", "tmp", "TMP", "admin", "x.sql", "X.SQL", "x%2Esql", ".git", "index.php", "a;b", "b%2Fc", ""]


def mount(name: str, prefix: str, more: str = "", login: str = "") -> str:
    plugins = f'[{login}{{ use = "rewrite", strip_prefix = "{prefix}" }}]'
    return f'route.{name} = {{ path = "{prefix}/", {more}plugins = {plugins} }}\n'


def generate_site(rng: random.Random) -> str:
    # With other backends for the site, only the URLs below the prefixes lead to their targets.
    backends = rng.choice(["", 'backends = "127.0.0.1:2", '])
    text = f"{SHOP}deny = {rng.sample(DENIED, rng.randint(1, 2))}\n".replace("\\\\", "\\")
    for number, prefix in enumerate(rng.sample(PREFIXES, 4)):
        condition = rng.choice([""] * 9 + ['method = "POST", '])
        text += mount(f"m{number}", prefix, backends + condition, rng.choice([""] * 9 + [OFFICE + ", "]))
    for number, route in enumerate(rng.sample(OTHER_ROUTES, rng.randint(0, 2))):
        text += f"route.o{number} = {{ {backends if 'rewrite' in route else ''}{route} }}\n"
    return text


def generate_url(rng: random.Random) -> str:
    start = rng.choice([*PREFIXES, "", "/to", "/up", "/in"])
    return "/".join([start, *rng.choices(SEGMENTS, k=rng.randint(1, 3))])


class ExhaustiveGuards:
    """Creates guards that check every entrance."""

    def __init__(self, factory: RewriteGuardFactory) -> None:
        self._factory = factory
        self.plugins_of = factory.plugins_of

    def for_route(self, *arguments: object, on_disk: bool) -> RewriteGuard | None:
        guard = self._factory.for_route(*arguments, on_disk=on_disk)
        if guard is not None:
            guard.distinct = guard.stricter
        return guard


def outcome_of(site: GuardedSite, url: str) -> object:
    try:
        outcome = site.request(url)
    except ClientError as error:
        return error.status
    return outcome.route.name, outcome.refusal is None


@pytest.mark.parametrize("seed", range(4))
def test_generated_sites(workdir: ConfigDir, seed: int) -> None:
    rng, shortened = random.Random(seed), 0
    for _ in range(40):
        text = generate_site(rng)
        try:
            site = GuardedSite(workdir, text, allow_closed=True)
        except ConfigErrors:  # `lb check` refuses some combinations.
            continue
        urls = [generate_url(rng) for _ in range(40)]
        route = next(each for each in site.config.routes if each.name.endswith("m0"))
        guard = site.rewrite_guards.for_route(site.listener, route, on_disk=False)
        shortened += guard is not None and len(guard.distinct) < len(guard.stricter)

        outcomes = {url: outcome_of(site, url) for url in urls}

        site.rewrite_guards = ExhaustiveGuards(site.rewrite_guards)
        assert outcomes == {url: outcome_of(site, url) for url in urls}, text
    assert shortened


@pytest.mark.parametrize("deny", ["[.](sql|bak)$", r"/\.(?!well-known/)", "^/(admin|tmp)/", r"^/.*\.sql$"])
@pytest.mark.parametrize("url", [SIGNED, ENCODED_TWICE], ids=["signed", "encoded"])
def test_a_signed_url_stays_within_the_budget(workdir: ConfigDir, deny: str, url: str) -> None:
    mounts = "".join(mount(f"m{number}", f"/s{number}") for number in range(50))
    site = GuardedSite(workdir, f"{SHOP}deny = '~{deny}'\n{mounts}")

    with WorkBudget():
        assert site.request("/s7" + url).refusal is None
        assert site.request(url).refusal is None
