"""
In generated sites, a request reaches a target only if it has passed the checks of all URLs of that target.

The oracle shares no code with Accord. It has its own router and rewrites, and it finds the URLs of each
target by trying every short URL.
"""

import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import product
from random import Random

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from lb.config.load import ConfigErrors
from lb.errors import ClientError

NAMES = ("a", "b", "v1", "5-x.css")
URLS = ["/" + "/".join(each) for count in (1, 2, 3) for each in product(NAMES, repeat=count)]
PATHS = ("/a/", "/b/", "/v1/", "/a/b/", "/v1/a/", "=/b/a", "~[.]css$")
CHECKS = {
    "ip_filter": '{ use = "ip_filter", allow = "192.0.2.1" }',
    "basic_auth": f'{{ use = "basic_auth", users.alice = "$2b$04${"a" * 53}" }}',
}
# The settings of each rewrite, with an equivalent expression and replacement for Python's `re`.
REWRITES = {
    'strip_prefix = "/v1"': ("^/v1(/.*|$)", r"\1"),
    'strip_prefix = "/a"': ("^/a(/.*|$)", r"\1"),
    'add_prefix = "/b"': ("(.*)", r"/b\1"),
    'strip_prefix = "/v1", add_prefix = "/a"': ("^(?:/v1(?=/|$))?(.*)", r"/a\1"),
} | {
    f"match = '{match}', to = '{to}'": (match, to)
    for match, to in [
        ("^/v1/(.*)", r"/a/\1"),
        ("^/b/([^/]+)$", r"/a/\1/b"),
        ("^/a/b$", "/b/a"),
        ("^/(a|b)/(.*)", r"/\2"),
        ("^/[^/]+/(.*)", r"/b/\1"),
        ("^/a/([^/]+)/([^/]+)$", r"/\2/\1"),
        ("^(/a/.*)/[0-9]+-.*$", r"\1"),
        ("/v1/(.*)", r"/\1"),
        ("^/b/", "/v1"),
        ("^/v1(/|$)(.*)", r"/\2"),
        ("^/a/?(.*)", r"/b/\1"),
        ("^/v1/(a|b)/(.*)", r"/\1/\2"),
        ("^/(.+)-x[.](css|js)$", r"/\1.\2"),
    ]
}


def matches(pattern: str, path: str) -> bool:
    if pattern[0] == "~":
        return re.search(pattern[1:], path) is not None
    return path == pattern[1:] if pattern[0] == "=" else (path + "/").startswith(pattern)


@dataclass
class Handler:
    """A site or one of its routes, without what it inherits."""

    path: str
    upstream: str
    checks: list[str]
    rewrites: list[str]
    exposes: list[str]
    skip: list[str] = field(default_factory=list)

    def rank(self) -> tuple[bool, bool, bool, int]:
        return self.path != "/", self.path[0] == "=", self.path[0] == "/", len(self.path)

    def toml(self) -> str:
        plugins = [CHECKS[each] for each in self.checks]
        plugins += [f'{{ use = "rewrite", {each} }}' for each in self.rewrites]
        upstream = f'upstream = "{self.upstream}"\n' if self.upstream else ""
        return f"{upstream}exposes = {self.exposes}\nplugins = [{', '.join(plugins)}]\n"


class Site:
    """A random site, and the oracle for it. Without `upstreams`, all its routes serve one directory."""

    def __init__(self, rng: Random, upstreams: list[str]) -> None:
        def some(choices: list[str], *chances: float) -> list[str]:
            return [rng.choice(choices) for chance in chances if rng.random() < chance]

        def handler(path: str, check: str) -> Handler:
            upstream, rewrites = rng.choice(upstreams or [""]), some([*REWRITES], 0.5, 0.1)
            return Handler(
                path,
                upstream,
                some([check], 0.4),
                rewrites,
                some(["/"] * 7 + [*PATHS], 0.35 if rewrites else 0.1),
            )

        self.own = handler("/", "ip_filter")
        self.routes = [handler(path, "basic_auth") for path in rng.sample(PATHS, rng.randint(1, 3))]
        self.deny = some(["/a/v1/", "/v1/b/", "=/b/b"], 0.3)
        for route in self.routes:
            route.skip = some(self.own.checks, 0.5) if self.own.checks else []
            outer = [each for each in self.routes if each.checks and each.rank() < route.rank()]
            if not route.checks and any(
                matches(route.path, url) and matches(each.path, url) for each in outer for url in URLS
            ):
                route.skip.append("basic_auth")

    def toml(self) -> str:
        text = '[upstream.one]\n[upstream.two]\n[site.shop]\nhost = "shop.test"\ntls = false\n'
        text += f"deny = {self.deny}\n{self.own.toml()}" + ("" if self.own.upstream else 'files = "www"\n')
        for number, route in enumerate(self.routes):
            text += f"[site.shop.route.r{number}]\npath = '{route.path}'\nskip = {route.skip}\n{route.toml()}"
        return text

    def handler_of(self, url: str) -> Handler:
        return max((each for each in (self.own, *self.routes) if matches(each.path, url)), key=Handler.rank)

    def checks_of(self, url: str) -> set[str]:
        if any(matches(each, url) for each in self.deny):
            return {"deny"}
        handler = self.handler_of(url)
        return {*self.own.checks, *handler.checks} - set(handler.skip)

    def target_of(self, url: str) -> tuple[str, str]:
        handler = self.handler_of(url)
        for rewrite in self.own.rewrites + ([] if handler is self.own else handler.rewrites):
            match, to = REWRITES[rewrite]
            if found := re.search(match, url):
                url = found.expand(to) or "/"
        return handler.upstream, url


@pytest.mark.heavy
@pytest.mark.slow
@pytest.mark.parametrize("upstreams", [["one", "one", "two"], []], ids=["upstreams", "directory"])
def test_a_request_passes_every_check_of_its_target(workdir: ConfigDir, upstreams: list[str]) -> None:
    workdir.write("", "www/a")
    seen: Counter[str] = Counter()
    for seed in range(150):
        site = Site(Random(seed), upstreams)
        try:
            guarded = GuardedSite(workdir, site.toml(), allow_closed=True)
        except ConfigErrors:
            continue
        required: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        for url in URLS:
            required[site.target_of(url)] |= site.checks_of(url)
        for url in (each for each in URLS if "deny" not in site.checks_of(each)):
            target = _, path = site.target_of(url)
            try:
                outcome = guarded.request(url + "?/v1/a")
            except ClientError:
                continue  # Routing has rejected it as ambiguous.
            if (outcome.route.path or "/") != site.handler_of(url).path:
                assert "css/" in url  # A protected route for a file also takes that file's path info.
                continue
            missing = required[target] - site.checks_of(url)
            if site.target_of(path) == target:  # A route without a rewrite needs only `skip`.
                missing -= set(site.handler_of(path).skip)
            is_named = any(matches(each, path) for each in site.handler_of(url).exposes)

            received = outcome.route.upstream or "", outcome.target.removesuffix("?/v1/a")
            assert received == target, f"{url}:\n{site.toml()}"
            assert outcome.refusal or is_named or not missing, f"{url} reaches {target}:\n{site.toml()}"
            seen["refused" if outcome.refusal else "exposed" if missing else "served"] += 1

    assert min(seen["refused"], seen["exposed"]) > 5
    assert seen["served"] > 5 * seen["refused"]
