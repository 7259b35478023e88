"""Takes a request through a config's routing, rewrites and guards as a worker does, but without any I/O."""

from collections.abc import Mapping
from dataclasses import dataclass, field

import pytest

from config.harness import ConfigDir
from harness.worker_config import build_worker_config
from lb.config.checks import exposed_targets
from lb.fastcgi.scripts import ScriptFinder
from lb.http.access.ambiguity import route_request
from lb.http.access.exposes import TargetRefusal, Verdict
from lb.http.access.file_guards import FileGuardFactory, RoutingInputs
from lb.http.access.rewrite_guards import RewriteGuardFactory
from lb.http.files.script_call import ScriptCall
from lb.http.files.static_mounts import Mount
from lb.http.paths import normalise_path
from lb.http.rewriting import path_rewrite_rules, rewritten_target
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import Files, Route
from lb.registry.splits import Split

HOST = "shop.test"


@dataclass
class Outcome:
    """What happens to a request that passes its own route's plugins. `target` is what a backend would get."""

    route: Route
    target: str
    refusal: TargetRefusal | None = None
    rate_limits: list[str] = field(default_factory=list)  # The config paths of other routes' limits.
    script: ScriptCall | None = None

    def add(self, verdict: Verdict) -> None:
        self.refusal = self.refusal or verdict.refusal
        self.rate_limits += [each.config_path for each in verdict.rate_limits]


class GuardedSite:
    """
    A config with one listener. `disk` maps the name of each file to its name without symlinks.

    With `allow_closed`, it may have a route whose every request is refused. `lb check` rejects such a route
    if it can predict that, but the workers' guards must not rely on the prediction.
    """

    def __init__(
        self,
        workdir: ConfigDir,
        text: str,
        disk: Mapping[str, str] | None = None,
        splits: Mapping[str, Split] | None = None,
        *,
        allow_closed: bool = False,
    ) -> None:
        with pytest.MonkeyPatch.context() as patch:
            if allow_closed:
                patch.setattr(exposed_targets, "_closes_route", lambda *_: False)
            loaded = workdir.load(text)
        self.warnings = loaded.warnings
        self.config = config = build_worker_config(loaded.config, "a", "lb", splits=splits)
        [self.listener] = config.listeners
        self._disk = disk or {}
        self._router = Router(config.routes, config.listeners, ())
        self._file_guards = FileGuardFactory(config.routes, config, config.listeners)
        self.rewrite_guards = RewriteGuardFactory(self._router, config.routes, config.plugins)

    def request(self, url: str, method: str = "GET") -> Outcome:
        """Return the outcome of a request for `HOST`. Raises ClientError if it would get 400."""
        path = normalise_path(url.partition("?")[0])
        route = route_request(self._router, self.listener.name, HOST, path, method, _values(url)).route
        assert route is not None
        plugins = self.rewrite_guards.plugins_of(self.listener, route)
        outcome = Outcome(route, rewritten_target(path_rewrite_rules(plugins), url))
        for on_disk in True, False:
            if guard := self.rewrite_guards.for_route(self.listener, route, on_disk=on_disk):
                outcome.add(guard.check(HOST, method, url, outcome.target, _values(outcome.target)))
        mount, values = Mount(route.mount_path, route.files or Files(""), plugins), _values(url)
        request = RoutingInputs(HOST, path, method, values.get)
        received, target = url.partition("?")[0].encode(), outcome.target.partition("?")[0].encode()
        if route.fastcgi is not None:
            finder = ScriptFinder(route.fastcgi, route.files, mount)
            outcome.script = script = finder.find(
                *finder.split_target(received, target), "/", lambda name: self._disk.get(name, "")
            ).script
            if script and (checker := self._file_guards.for_scripts(self.listener.name, route)):
                outcome.add(
                    checker.check_script(request, values, script, b"" if target == received else target)
                )
        elif route.files and (checker := self._file_guards.for_route(self.listener.name, route)):
            name = mount.file_name(received, target) or ""
            suffix = next((each for each in ("", ".html", "index.html") if name + each in self._disk), None)
            file = route.files.fallback or name if suffix is None else name + suffix
            refusal = checker.check_file(request, file, self._disk.get(file, file), suffix or "")
            assert refusal is None or not checker.is_only_route(request.host), "a worker would skip the check"
            outcome.refusal = outcome.refusal or refusal
        return outcome


def _values(target: str) -> HeaderCookieQueryLookup:
    return HeaderCookieQueryLookup(b"\r\n", target.encode())
