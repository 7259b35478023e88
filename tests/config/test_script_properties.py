"""
In generated PHP sites, a request runs a script or gets a page only if it has passed their checks.

The oracle shares no code with Accord. It has its own router, rewrites and choice of the script, and it models
a framework whose `index.php` selects the page by the path info, or else by the path.
"""

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from config.test_target_properties import CHECKS, matches
from lb.config.load import ConfigErrors
from lb.errors import ClientError

pytestmark = pytest.mark.slow

SITES = 100
FRONT = "/index.php"
# The path of each script, and its path without symlinks.
SCRIPTS = {each: each for each in (FRONT, "/hook.php", "/a/index.php", "/a/tool.php")} | {
    "/b/link.php": "/a/tool.php",
    "/b/front.php": FRONT,
}
DISK = {name[1:]: real[1:] for name, real in SCRIPTS.items()} | {"a/": "a/", "b/": "b/"}
PAGES = ("/x", "/a/x", "/b/x")
WITH_INFO = (*[FRONT + each for each in PAGES], "/a/tool.php/x", "/hook.php/a/x", "/b/front.php/a/x")
ENDS = (*SCRIPTS, *PAGES, *WITH_INFO, "/", "/a/")
URLS = [start + end for start in ("", "/v1") for end in ENDS]
PATHS = ("/a/", "/b/", "/v1/", "=/x", "=/hook.php", "=/a/tool.php")
REWRITES = (
    ("^/v1/(.*)", r"/\1"),
    ("^/v1/(.*)", r"/index.php/\1"),
    ("^/b/(.*)", r"/a/\1"),
    ("^/b/x$", "/a/tool.php"),
    ("^/x$", "/hook.php"),
    ("^/a/x$", "/b/x"),
)


class Call(NamedTuple):
    """What PHP receives. `path` is the rewritten path within the application."""

    script: str
    info: str
    path: str

    def targets(self) -> list[str]:
        """Return the file that runs, and the page if that is the framework."""
        file, page = SCRIPTS[self.script], self.info or self.path
        return [file, page] if file == FRONT and page != self.script else [file]


@dataclass
class Handler:
    """A site or one of its routes. A route with a `mount` serves the whole directory below that prefix."""

    path: str
    checks: list[str]
    rewrites: list[tuple[str, str]]
    fallback: str = FRONT
    mount: str = ""
    skip: list[str] = field(default_factory=list)
    exposes: list[str] = field(default_factory=list)

    def toml(self) -> str:
        plugins = [CHECKS[each] for each in self.checks]
        plugins += [f"{{ use = 'rewrite', match = '{match}', to = '{to}' }}" for match, to in self.rewrites]
        text = f"plugins = [{', '.join(plugins)}]\nexposes = {self.exposes}\n"
        if self.fallback != FRONT:
            text += f'fallback = "{self.fallback}"\n' if self.fallback else "fallback = false\n"
        return text + ('files = "www"\nupstream = "shop"\n' if self.mount else "")

    def names(self, target: str) -> bool:
        return any(matches(each, start + target) for each in self.exposes for start in ("", self.mount))

    def waived(self, target: str) -> set[str]:
        """Return the checks of a script or page that the handler has given up by name."""
        if self.names(target):
            return {"deny", *CHECKS}
        # `skip` covers a fallback of the route's own, and the pages of an application that it mounts openly.
        is_own_script = target == self.fallback != FRONT
        is_own_page = self.mount and target not in SCRIPTS and self.names(FRONT)
        return set(self.skip) if is_own_script or is_own_page else set()


class Site:
    """A random PHP site, and the oracle for it."""

    def __init__(self, rng: Random) -> None:
        def chance(probability: float) -> bool:
            return rng.random() < probability

        self.own = Handler("/", ["ip_filter"] * chance(0.5), rng.sample(REWRITES, chance(0.3)))
        self.deny = rng.sample(["/a/", "=/a/x", "=/a/tool.php", "=/hook.php"], chance(0.4))
        self.routes = []
        for path in rng.sample(PATHS, rng.randint(1, 3)):
            route = Handler(path, ["basic_auth"] * chance(0.4), [])
            route.fallback = rng.choice([FRONT, FRONT, FRONT, "/hook.php", ""])
            route.skip = self.own.checks * chance(0.6)
            fitting = [each for each in REWRITES if matches(path, each[0].strip("^$"))]
            if path == "/v1/" and not self.own.rewrites and chance(0.6):
                route.mount = "/v1"
            elif fitting and chance(0.5):
                route.rewrites = [rng.choice(fitting)]
            if route.skip and route.fallback == FRONT and chance(0.9):
                route.exposes.append("=" + FRONT)
            route.exposes += rng.sample(["/", *PATHS], chance(0.25))
            self.routes.append(route)

    def toml(self) -> str:
        text = '[site.shop]\nhost = "shop.test"\ntls = false\nfiles = "www"\nprotocol = "fastcgi"\n'
        text += f'backends = "127.0.0.1:9000"\ndeny = {self.deny}\n{self.own.toml()}'
        for number, route in enumerate(self.routes):
            text += f"[site.shop.route.r{number}]\npath = '{route.path}'\nskip = {route.skip}\n{route.toml()}"
        return text

    def handler_of(self, url: str) -> Handler:
        found = [each for each in (self.own, *self.routes) if matches(each.path, url)]
        return max(found, key=lambda each: len(each.path))

    def checks_on(self, handler: Handler) -> set[str]:
        return {*self.own.checks, *handler.checks} - set(handler.skip)

    def checks_of(self, url: str) -> set[str]:
        is_denied = any(matches(each, url) for each in self.deny)
        return {"deny"} if is_denied else self.checks_on(self.handler_of(url))

    def rewritten(self, url: str, handler: Handler) -> str:
        for match, to in self.own.rewrites + ([] if handler is self.own else handler.rewrites):
            url = re.sub(match, to, url)
        return url

    def call_of(self, url: str, handler: Handler) -> Call | None:
        path = self.rewritten(url, handler).removeprefix(handler.mount)
        for script in SCRIPTS:
            if (path + "/").startswith(script + "/") or path + "index.php" == script:
                return Call(script, path[len(script) :], path)
        return Call(handler.fallback, "", path) if handler.fallback else None

    def protection(self) -> dict[str, set[str]]:
        """Map each script and page to the checks of its own URL, and of the URLs that are rewritten to it."""
        required = {each: self.checks_of(each) for each in SCRIPTS.values()}
        for url in URLS:
            handler = self.handler_of(url)
            call, target = self.call_of(url, handler), self.rewritten(url, handler)
            if target != url and target.removeprefix(FRONT) in PAGES:
                target = target.removeprefix(FRONT)
            if call and target in call.targets():
                skipped = self.handler_of(target).skip  # A route makes its own paths public with `skip`.
                required.setdefault(target, set()).update(self.checks_of(url).difference(skipped))
        return required

    def judge(self, guarded: GuardedSite) -> Iterator[tuple[str, str]]:
        """Yield what happens to each URL that leads to a script, with the URL."""
        required = self.protection()
        for url in URLS:
            try:
                outcome = guarded.request(url)
            except ClientError:
                continue  # Routing has rejected it as ambiguous.
            if outcome.script is None:
                continue
            # A protected route may take the request, whose checks then run.
            [handler] = [
                each for each in (self.own, *self.routes) if each.path == (outcome.route.path or "/")
            ]
            call = self.call_of(url, handler)
            assert call is not None
            assert ("/" + outcome.script.name, outcome.script.path_info.decode()) == call[:2], url
            avoided = {each: required.get(each, set()) - self.checks_on(handler) for each in call.targets()}
            if outcome.refusal:
                yield "refused", url
            elif all(checks <= handler.waived(target) for target, checks in avoided.items()):
                yield "exposed" if any(avoided.values()) else "served", url
            else:
                yield "leaked", url


def results(workdir: ConfigDir) -> Iterator[tuple[str, str]]:
    """Yield what happens to each request for each valid site, with the URL and the config."""
    for name in SCRIPTS:
        workdir.write("", "www" + name)
    for seed in range(SITES):
        site = Site(Random(seed))
        text = site.toml()
        try:
            guarded = GuardedSite(workdir, text, DISK, allow_closed=True)
        except ConfigErrors:
            continue
        for result, url in site.judge(guarded):
            yield result, f"{url} in site {seed}:\n{text}"


def test_a_request_passes_every_check_of_its_script_and_page(workdir: ConfigDir) -> None:
    seen: Counter[str] = Counter()
    for result, request in results(workdir):
        assert result != "leaked", request
        seen[result] += 1

    assert min(seen["refused"], seen["exposed"]) > 20
    assert seen["served"] > 5 * seen["refused"]


@pytest.mark.pure_only("replaces a method of a compiled class")
@pytest.mark.parametrize(
    "guard",
    [
        "file_guards.FileAccessChecker._check_page",
        "file_guards.FileAccessChecker._check_script_urls",
        "file_guards.FileAccessChecker._check_script_owners",
        "rewrite_guards._Search._check_entrance",
    ],
)
def test_the_oracle_notices_a_disabled_guard(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch, guard: str
) -> None:
    monkeypatch.setattr(f"lb.http.access.{guard}", lambda *_, **__: None)

    assert any(result == "leaked" for result, _ in results(workdir))
