"""Works out whether a loaded draft serves a request, with the code of the workers and of `lb explain`."""

from dataclasses import replace
from typing import Any

from lb.admin.explain.explain import ExplainRequest, explain_match, to_plugin_request
from lb.admin.explain.explain_target import TargetExplainer
from lb.admin.explain.plugin_dry_run import call_request_hooks, dry_run_job
from lb.config.sections.schema import Config
from lb.errors import ClientError
from lb.fastcgi.scripts import Locate
from lb.http.decision import Reason, Routed, decide_request, plugins_for
from lb.http.files.static_paths import HTML_SUFFIX, INDEX
from lb.http.routes.routing_rules import build_routing_rules
from lb.http.routes.runtime_hosts import RuntimeHosts
from lb.ipc.snapshots.worker_config import (
    NO_CERTIFICATES,
    build_config_without_tables,
    build_route,
    route_inputs,
)
from lb.model import Files, Listener, Route, Upstream, WorkerConfig


class _ImaginedDisk:
    """A `Disk` that has every file and script that is looked up, or none."""

    def __init__(self, *, is_full: bool) -> None:
        self._is_full = is_full

    def find_file(self, files: Files, name: str) -> tuple[str, str]:
        is_behind_script = name.endswith((f".php/{INDEX}", f".php{HTML_SUFFIX}"))  # No real site has these.
        return name, "" if self._is_full and not is_behind_script else "no such file"

    def script_directory(self, files: Files) -> tuple[str, Locate]:
        return files.directory, lambda name: name if self._is_full and name.endswith(".php") else ""

    def reason_to_close(self, files: Files, name: str, real: str, roots: tuple[str, ...]) -> str:
        return ""


class DraftModel:
    """The listeners and the rules of a loaded draft."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._workers = _worker_config(config)
        self._rules = build_routing_rules(self._workers, RuntimeHosts())
        self.listeners = {address: each for each in self._workers.listeners for address in each.addresses}
        self._site_routes: dict[str, list[Route]] = {}
        for route in self._workers.routes:
            self._site_routes.setdefault(route.site, []).append(route)
        self._targets: dict[str, list[TargetExplainer]] = {}

    def route(self, listener: Listener, request: ExplainRequest) -> Routed | None:
        """Return the decision about a request, or None if it is rejected before it has a route."""
        try:
            head = request.parse_on(listener)
            decision = decide_request(self._rules, listener, request.peer_on(listener), head)
        except ClientError:
            return None
        return decision if isinstance(decision, Routed) and decision.reason is Reason.ROUTE else None

    def serves(self, request: ExplainRequest, routed: Routed, *, can_log_in: bool) -> bool:
        """Whether a request may get a backend's response, a file or a fixed page. A redirect is none."""
        route, listener = routed.match.route, routed.listener
        result = explain_match(routed.match, listener) | {
            "listener": listener.name,
            "host": routed.host,
            "path": routed.path,
            "method": request.method,
            "upstream": routed.upstream,
        }
        if not _is_success(result) or self._plugin_responds(request, routed, result, can_log_in=can_log_in):
            return False
        targets = self._targets_of(route.site if route else "")
        return any(_is_success(each.explain(result, routed)) for each in targets)

    def _plugin_responds(
        self, request: ExplainRequest, routed: Routed, result: dict[str, Any], *, can_log_in: bool
    ) -> bool:
        uses = plugins_for(self._rules, routed.listener, routed.match.route)
        if can_log_in:
            uses = tuple(each for each in uses if each.traits.access != "login")
        if any(each.traits.asks_service for each in uses):
            return True  # A dry run cannot query the service, which nginx relies on too.
        job = dry_run_job(uses, self._config, to_plugin_request(request, result), routed.listener)
        return any(each["status"] for each in call_request_hooks(job).plugins)

    def _targets_of(self, site: str) -> list[TargetExplainer]:
        """Return the guards of one site, for each disk. Those of all sites would take quadratic time."""
        if site not in self._targets:
            routes, router = self._site_routes.get(site, []), self._rules.router
            disks = _ImaginedDisk(is_full=True), _ImaginedDisk(is_full=False)
            self._targets[site] = [TargetExplainer(self._workers, routes, router, each) for each in disks]
        return self._targets[site]


def _is_success(result: dict[str, Any]) -> bool:
    return bool(result["action"] == "forward" or result["status"] < 300)


def _worker_config(config: Config) -> WorkerConfig:
    """Build what the workers would route by. Certificates, error pages and backends play no part in that."""
    routes = {name: each.model_copy(update={"error_pages": {}}) for name, each in config.route.items()}
    inputs = route_inputs(config.model_copy(update={"route": routes}), {})
    return replace(
        build_config_without_tables(config, "", "lb", NO_CERTIFICATES, 1, isolated=False),
        routes=tuple(route for each in inputs for route in build_route(*each)),
        upstreams=tuple(map(Upstream, config.upstream)),
    )
