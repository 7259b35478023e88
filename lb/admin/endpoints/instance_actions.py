"""Admin API actions on this instance: reload, explain, override, stop, upgrade and secret replacement."""

import asyncio
import logging
from functools import partial
from operator import itemgetter
from typing import Any, Final, cast

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.auth.access import caller_name, caller_source
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.explain.disk import LocalDisk
from lb.admin.explain.explain import (
    DecodedSnapshot,
    add_plugin_results,
    build_worker_cache_queries,
    decode_snapshot,
    describe_inheritance,
    explain_request,
    parse_explain_request,
    plugin_uses_in_explanation,
    to_plugin_request,
    with_current_primaries,
)
from lb.admin.explain.explain_target import TargetExplainer
from lb.admin.explain.plugin_dry_run import dry_run_plugins
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import (
    JsonResponse,
    parse_seconds,
    query_flag,
    respond,
)
from lb.admin.framework.operation_decorator import BACKEND, Operation, Permission
from lb.admin.stats.backend_status import add_candidate_roles
from lb.admin.stats.recent_stats import RecentStats, TrafficStats
from lb.admin.views import confirmation_dict, require_backend_key, require_upstream, upstream_entry
from lb.admin.writes import request_actor
from lb.config.files.list_files import list_files
from lb.http.decision import Routed
from lb.http.routes.routing_rules import RoutingRules
from lb.model import WorkerConfig

log = logging.getLogger("lb.audit")

WAITING_MAX: Final = 8  # Maximum number of explain requests running or queued to run plugins.
LOOKUP_TIMEOUT_S: Final = 2.0  # For finding the file or script of an explained request.


async def _add_target_explanation(
    result: dict[str, Any], routed: Routed, rules: RoutingRules, config: WorkerConfig
) -> dict[str, Any]:
    disk = LocalDisk(config.private)
    targets = await run_in_thread(partial(TargetExplainer, config, config.routes, rules.router, disk))
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            return await asyncio.to_thread(targets.explain, result, routed)
    except TimeoutError:
        return result | {"reason": f"{result['reason']}; the disk did not respond in time"}


class ActionHandlers:
    """Handlers for POST operations other than ordinary registry writes."""

    def __init__(self, instance: ControllerApi, recent: RecentStats) -> None:
        self._instance = instance
        self._recent = recent
        self._decoded: tuple[int, DecodedSnapshot] | None = None  # Cached by snapshot number.
        self._plugin_lock = asyncio.Lock()  # Allows one plugin subprocess at a time.
        self._waiting = 0  # Requests that hold or wait for `_plugin_lock`.

    @Operation("POST", "/v1/config/reload", Permission.ADMIN, params="dry_run undo reapply force_reload note")
    async def reload(self, request: web.Request) -> JsonResponse[api.Reload]:
        """Reload the config file."""
        by = request_actor(request, self._instance)
        reply = await self._instance.reload(
            by,
            dry_run=query_flag(request, "dry_run"),
            force=query_flag(request, "force"),
            undo=query_flag(request, "undo"),
            reapply=query_flag(request, "reapply"),
        )
        # Name the members that are out of contact, because the file's backends apply to all members.
        is_write = reply["changed"] and not reply.get("dry_run")
        return respond({**reply, **confirmation_dict(self._instance)} if is_write else reply)

    @Operation("POST", "/v1/explain", Permission.READ, body="ExplainRequest")
    async def explain(self, request: web.Request) -> JsonResponse[api.Explanation]:
        """Explain how a request would be routed, without sending it."""
        query = parse_explain_request(await read_body(request, request_bodies.ExplainRequest))
        decoded = await self._latest_decoded_snapshot()
        stopping = self._instance.status().stopping
        # `explain` builds a router from every route, so run it in a thread.
        result, rules, routed = await run_in_thread(
            lambda: explain_request(query, decoded, stopping=stopping)
        )
        listener = rules.listeners[result["listener"]]
        if routed is not None:
            result = await _add_target_explanation(result, routed, rules, decoded.config)
        result |= describe_inheritance(result["route"], self._instance.config)
        if result.get("candidates"):
            upstream = result.get("failover") or result["upstream"]
            add_candidate_roles(self._instance, upstream, result["candidates"])
            add_traffic = partial(self._add_recent_traffic, upstream, result["candidates"])
            await self._recent.upstream_stats(upstream, add_traffic)
        changes = None
        if uses := plugin_uses_in_explanation(result, decoded.config):
            config = self._instance.config
            copies = tuple(
                each.copy_for_workers(config) for each in list_files(config) if not each.lists_proxies
            )
            if self._waiting >= WAITING_MAX:
                detail = f"{WAITING_MAX} explain requests are already waiting to run plugins"
                raise ApiProblem("busy", detail, "try again later")
            self._waiting += 1
            try:
                async with self._plugin_lock:
                    tried = await dry_run_plugins(
                        uses, config, to_plugin_request(query, result), listener, copies
                    )
            finally:
                self._waiting -= 1
            changes = tried.changes
            result = add_plugin_results(result, tried.plugins)
        for cache_query in build_worker_cache_queries(result, query, decoded.config, changes):
            entries = await self._instance.query_workers(cache_query)
            result.setdefault("cache", []).extend(sorted(entries, key=itemgetter("worker")))
        return respond(cast("api.Explanation", result))

    def _add_recent_traffic(
        self, upstream: str, candidates: list[api.Candidate], stats: TrafficStats
    ) -> None:
        shares = stats.shares(self._instance).of(upstream)
        for each in candidates:
            each["share"] = shares.get(each["backend"])
            if each["eligible"] and (problem := stats.problem_backends().get((upstream, each["backend"]))):
                each["reason"] += f", but {problem}"

    @Operation("POST", BACKEND + "/override", Permission.WRITE, body="Force", params="note")
    async def force(self, request: web.Request) -> JsonResponse[api.ForceResult]:
        """Force a backend up or down on this instance only; works without a quorum."""
        upstream = require_upstream(self._instance, request.match_info["upstream"])
        key = require_backend_key(
            upstream, upstream_entry(self._instance, upstream), request.match_info["backend"]
        )
        to = (await read_body(request, request_bodies.Force))["to"]
        by = request_actor(request, self._instance)
        who = f" (by {by.token or by.source}{f': {by.note}' if by.note else ''})"
        self._instance.force(upstream, key, to, who)
        return respond({"upstream": upstream, "backend": key, "forced": to, "member": self._instance.name})

    @Operation("POST", "/v1/cluster/replace-cookie-secret", Permission.ADMIN)
    async def replace_cookie_secret(self, request: web.Request) -> JsonResponse[api.Confirmation]:
        """Replace the generated cookie secret on all instances, which ends its `oidc` sessions."""
        if not self._instance.cookie_secret.is_used:
            raise ApiProblem(
                "missing-prerequisite",
                "no oidc plugin of this instance uses the generated cookie secret, so no session would end",
                "if the config sets cookie_secret, change that value and reload",
            )
        self._log_audit("replacement of the cookie secret", request)
        # The replacement must reach the other members even if the caller disconnects.
        answers = await asyncio.shield(self._instance.cookie_secret.replace())
        return respond(confirmation_dict(self._instance, answers))

    @Operation("POST", "/v1/stop", Permission.ADMIN, body="Stop", body_required=False, statuses="202")
    async def stop(self, request: web.Request) -> JsonResponse[api.Stopping]:
        """Shut down this instance gracefully."""
        body = await read_body(request, request_bodies.Stop)
        drain = parse_seconds(body.get("drain_timeout"), "drain_timeout")
        status, settings = self._instance.status(), self._instance.config.instance
        self._log_audit("shutdown", request)
        await self._instance.stop(drain)
        result: api.Stopping = {
            "stopping": True,
            "pid": status.pid,
            "grace_s": settings.shutdown_delay,
            "drain_s": settings.drain_timeout if drain is None else drain,
        }
        return respond(result, 202)

    @Operation("POST", "/v1/upgrade", Permission.ADMIN, statuses="202")
    async def upgrade(self, request: web.Request) -> JsonResponse[api.Upgrading]:
        """
        Upgrade this instance to the installed version without downtime.

        The response is sent when the new version accepts the config. This controller then exits, and the
        admin API is unavailable until the new controller has started.
        """
        self._log_audit("upgrade", request)
        pid = await self._instance.upgrade()
        return respond({"upgrading": True, "pid": pid}, 202)

    def _log_audit(self, what: str, request: web.Request) -> None:
        """Write an audit log line, because the replicated log does not record this action."""
        who, source = caller_name(request), caller_source(request)
        if source != "api":
            who = f"{who} ({source})" if who else source
        log.info("audit: %s of %s requested by %s", what, self._instance.name, who or "a local user")

    async def _latest_decoded_snapshot(self) -> DecodedSnapshot:
        snapshot, known = self._instance.snapshot, self._decoded
        if known is None or known[0] != snapshot.number:
            # Decoding is slow with thousands of upstreams.
            known = self._decoded = (snapshot.number, await run_in_thread(lambda: decode_snapshot(snapshot)))
        return with_current_primaries(known[1], self._instance.primaries())
