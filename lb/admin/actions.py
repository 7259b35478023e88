"""Admin API actions on this instance: reload, sync, explain, force, stop and upgrade."""

from __future__ import annotations

import asyncio
import logging
from operator import itemgetter
from typing import Final

from aiohttp import web

from lb.admin.access import who_of
from lb.admin.controller_api import Instance, aside
from lb.admin.explain import (
    Serving,
    as_plugins_see_it,
    asked_of_cache,
    explain,
    question_in,
    serving_of,
    uses_in,
    with_plugins,
)
from lb.admin.explain_static import with_files
from lb.admin.middleware import flag, only, read_object, respond, seconds_in
from lb.admin.operations import BACKEND, Need, Operation
from lb.admin.plugin_dry_run import try_plugins
from lb.admin.problems import ApiProblem
from lb.admin.reads import entry_of, known_key, known_upstream
from lb.admin.writes import by_of
from lb.health.overrides import WORDS

log = logging.getLogger("lb.audit")

WAITING_MAX: Final = 8  # Maximum number of explain requests running or queued to run plugins.


class Actions:
    """Handlers for POST operations other than ordinary registry writes."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._serving: tuple[int, Serving] | None = None  # Cached by snapshot number.
        self._trials = asyncio.Lock()  # Allows one plugin subprocess at a time.
        self._waiting = 0  # Requests that hold or wait for `_trials`.

    @Operation("POST", "/v1/config/reload", Need.ADMIN, "Reload", takes="dry_run undo force note")
    async def reload(self, request: web.Request) -> web.Response:
        """Reload the config file."""
        await read_object(request)
        by = by_of(request, self._instance)
        reply = await self._instance.reload(
            by,
            dry_run=flag(request, "dry_run"),
            force=flag(request, "force"),
            undo=flag(request, "undo"),
        )
        return respond(dict(reply))

    @Operation("POST", "/v1/config/sync", Need.ADMIN, "Reload", takes="dry_run note")
    async def sync(self, request: web.Request) -> web.Response:
        """Reset the registry's last-applied config to this instance's config file."""
        await read_object(request)
        by = by_of(request, self._instance)
        reply = await self._instance.sync(by, dry_run=flag(request, "dry_run"))
        return respond(dict(reply))

    @Operation("POST", "/v1/explain", Need.READ, body="ExplainRequest")
    async def explain(self, request: web.Request) -> web.Response:
        """Explain how a request would be routed, without sending it."""
        question = question_in(await read_object(request))
        serving = await self._newest()
        stopping = self._instance.standing().stopping
        # `explain` builds a router from every route, so run it in a thread.
        plain = await aside(lambda: explain(question, serving, stopping=stopping))
        plain = await with_files(plain, serving.plans, question.headers)
        if uses := uses_in(plain, serving.plans):
            code = self._instance.config.plugins.code
            if self._waiting >= WAITING_MAX:
                said = f"{WAITING_MAX} explain requests are already waiting to run plugins"
                raise ApiProblem("busy", said, "try again later")
            self._waiting += 1
            try:
                async with self._trials:
                    tried = await try_plugins(uses, code, as_plugins_see_it(question, plain))
            finally:
                self._waiting -= 1
            plain = with_plugins(plain, tried)
        if target := asked_of_cache(plain, question, serving.plans):
            about = {"route": plain["route"], "host": plain["host"], "target": target}
            told = await self._instance.ask_workers("kept", **about)
            plain["cache"] = sorted(told, key=itemgetter("worker"))
        return respond(plain)

    @Operation("POST", BACKEND + "/force", Need.WRITE, body="Force", takes="note")
    async def force(self, request: web.Request) -> web.Response:
        """Force a backend up or down on this instance only; works without a quorum."""
        upstream = known_upstream(self._instance, request.match_info["upstream"])
        key = known_key(upstream, entry_of(self._instance, upstream), request.match_info["backend"])
        to = only(await read_object(request), "to").get("to")
        if to not in WORDS:
            raise ApiProblem(
                "bad-request",
                f'the field "to" in the request body must be one of {", ".join(WORDS)}',
            )
        by = by_of(request, self._instance)
        who = f" (by {by.token or by.source}{f': {by.note}' if by.note else ''})"
        self._instance.force(upstream, key, to, who)
        plain = {"upstream": upstream, "backend": key, "forced": to, "member": self._instance.name}
        return respond(plain)

    @Operation("POST", "/v1/stop", Need.ADMIN, body="Stop", body_required=False, statuses="202")
    async def stop(self, request: web.Request) -> web.Response:
        """Shut down this instance gracefully."""
        drain = seconds_in(only(await read_object(request), "drain").get("drain"), "drain")
        standing, node = self._instance.standing(), self._instance.config.node
        self._note("shutdown", request)
        await self._instance.stop(drain)
        plain = {
            "stopping": True,
            "pid": standing.pid,
            "grace_s": node.shutdown_delay,
            "drain_s": node.drain_timeout if drain is None else drain,
        }
        return respond(plain, 202)

    @Operation("POST", "/v1/upgrade", Need.ADMIN, statuses="202")
    async def upgrade(self, request: web.Request) -> web.Response:
        """
        Upgrade this instance to the installed version without downtime.

        The response is sent when the new workers are serving. This controller then exits, and the
        admin API is unavailable until the new controller has started.
        """
        only(await read_object(request))
        self._note("upgrade", request)
        pid = await self._instance.upgrade()
        return respond({"upgrading": True, "pid": pid}, 202)

    def _note(self, what: str, request: web.Request) -> None:
        """Write an audit log line, because the replicated log does not record this action."""
        who = who_of(request) or "a local user"
        log.info("audit: %s of %s requested by %s", what, self._instance.name, who)

    async def _newest(self) -> Serving:
        edition, known = self._instance.edition, self._serving
        if known is None or known[0] != edition.number:
            # Decoding is slow with thousands of upstreams.
            known = self._serving = edition.number, await aside(lambda: serving_of(edition))
        return known[1]
